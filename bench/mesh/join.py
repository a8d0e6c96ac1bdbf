"""A benchmark of the CPU time that real nodes in a full mesh spend when a peer joins and leaves.

Nodes have default options. The result is the CPU time of the control and router processes, minus
what they use when idle.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Final

import anyio

from bench.figures import Figures
from bench.system import usage
from weftnet.base.errors import WeftError
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.mesh.gossip.gossip import GOSSIP_INTERVAL_S

NODES: Final = 50
ROUNDS: Final = 3
#: Nodes that start together while the mesh grows. More would overload two cores.
_BATCH: Final = 4
#: A change is over when the average node has used less than this share of a core for so long.
_QUIET_SHARE: Final = 0.025
_QUIET_S: Final = 4.0
_TIMEOUT_S: Final = 180.0


class _Bystanders:
    """The processes of the nodes that stay while others join and leave."""

    def __init__(self) -> None:
        self._pids: list[int] = []
        self._nodes = 0
        self._idle_share = 0.0

    def add(self, host: Host) -> None:
        """Count a running node from now on."""
        self._pids += (*host.pids("control"), *host.pids("router"))
        self._nodes += 1

    def _cpu_s(self) -> float:
        return usage.usage(self._pids).cpu_ns / 1e9 / self._nodes

    async def _share(self, seconds: float) -> float:
        before, began = self._cpu_s(), anyio.current_time()
        await anyio.sleep(seconds)
        return (self._cpu_s() - before) / (anyio.current_time() - began)

    async def settle(self) -> None:
        """Wait until the nodes are quiet. Raises WeftError if they stay busy."""
        for _ in range(int(_TIMEOUT_S / _QUIET_S)):
            if await self._share(_QUIET_S) < _QUIET_SHARE:
                return
        raise WeftError(f"{self._nodes} nodes keep this machine busy")

    async def measure_idle(self) -> float:
        """Return the share of a core that the average node uses when idle."""
        await self.settle()
        self._idle_share = await self._share(GOSSIP_INTERVAL_S)
        return self._idle_share

    async def cost_ms(self, change: Awaitable[object]) -> float:
        """Return what a change and all that follows it cost the average node."""
        before, began = self._cpu_s(), anyio.current_time()
        await change
        await anyio.sleep(_QUIET_S)
        await self.settle()
        idle_s = self._idle_share * (anyio.current_time() - began)
        return round(1000 * (self._cpu_s() - before - idle_s), 2)


def _pin_neighbours(hosts: Sequence[Host]) -> None:
    """Make ARP entries permanent: all namespaces share one limit of 1,024 learned ones."""
    macs = {host.address: host.read(f"/sys/class/net/{host.uplink}/address") for host in hosts}
    for host in hosts:
        host.ip(*(f"neigh replace {ip} lladdr {mac} dev {host.uplink}" for ip, mac in macs.items()))


async def _join(lab: Lab, *hosts: Host) -> None:
    """Start the next hosts, and wait until they are connected to all that run."""
    for host in hosts:
        await host.start_weft(peers=lab.targets(host), ready_timeout_s=_TIMEOUT_S)
    for host in hosts:
        await host.wait_established(hosts[-1].index - 1, _TIMEOUT_S)


async def run(nodes: int = NODES) -> Figures:
    """Measure the last joins of a mesh that grows to ``nodes``, and the leaves of the same nodes.

    Raises:
        WeftError: the lab does not work, or the machine cannot run so many nodes.
    """
    async with Lab(nodes, containers=0) as lab:
        _pin_neighbours(lab.hosts)
        (first, *staying), changing = lab.hosts[:-ROUNDS], lab.hosts[-ROUNDS:]
        bystanders = _Bystanders()
        await _join(lab, first)
        await first.ask_weft("prime")
        bystanders.add(first)
        for start in range(0, len(staying), _BATCH):
            batch = staying[start : start + _BATCH]
            await _join(lab, *batch)
            for host in batch:
                bystanders.add(host)
            await bystanders.settle()
        idle = await bystanders.measure_idle()
        joins = [await bystanders.cost_ms(_join(lab, host)) for host in changing]
        await lab.converged(timeout_s=_TIMEOUT_S)  # work that was left undone is no saving
        leaves = [await bystanders.cost_ms(host.stop_weft()) for host in changing]
    figures = Figures(details={"idle_percent": 100 * idle})
    text = f"CPU time of a node for a join in a full mesh of {nodes}"
    figures.median("join_cpu_ms", joins, text, form="0 ms")
    figures.median("leave_cpu_ms", leaves, "the same when a peer leaves", form="0 ms")
    return figures
