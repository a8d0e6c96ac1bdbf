"""A benchmark of the CPU time and memory of a real node in a large mesh.

    python -m bench.mesh.node_cost [part|complete|PEERS]...      one JSON object for each

The node is ``weft launch`` with a password in a lab. :mod:`bench.mesh.crowd` simulates its
neighbours, and explains ``part`` and ``complete``. Both mean a full mesh of 100 peers without
discovery. A number means a thin mesh of that size, with default options. CPU time is the
scheduler's run time of all threads of a process.

The nodes of one run mostly sleep, so they are measured at the same time, each in its own lab.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Final

import anyio
import msgspec

from bench.mesh.prepared import PreparedMesh
from bench.mesh.result import Changes, NodeCost, ThinCost
from bench.system import usage
from weftnet.base.errors import WeftError
from weftnet.base.names import PeerName
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.process import Process
from weftnet.mesh.gossip.gossip import GOSSIP_INTERVAL_S

FULL_PEERS: Final = 100
KINDS: Final = ("part", "complete", "300", "1000", "5000")
SETTLE_S: Final = 8.0
#: Among 5,000 peers, two rings arrive in this many gossip intervals.
INTERVALS: Final = 3
CHANGES: Final = 8
#: Time for all that follows a change: routes, their pause, and the collection of peers.
CHANGE_S: Final = 2.0
_JOIN_TIMEOUT_S: Final = 60.0
_PASSWORD: Final = "a benchmark's password"


class _RealNodeInCrowd:
    """A running node, and the crowd around it."""

    def __init__(self, host: Host, mesh: PreparedMesh, kind: str) -> None:
        self.host = host
        (self.control,), (self.router,) = host.pids("control"), host.pids("router")
        self.alone_mb = usage.rss_mb(self.control), usage.rss_mb(self.router)
        self._peers, self._neighbours = len(mesh.names), len(mesh.neighbours(0))
        arguments = (host.peer_name, host.address, str(self._peers), host.write_password(_PASSWORD))
        self.crowd: Process = host.spawn(sys.executable, "-m", "bench.mesh.crowd", *arguments, kind)

    async def settle(self) -> None:
        """Wait until the node knows the mesh."""
        with anyio.move_on_after(_JOIN_TIMEOUT_S):
            while "ready" not in self.crowd.stderr():
                if self.crowd.returncode is not None:
                    break
                await anyio.sleep(0.1)
        await anyio.sleep(SETTLE_S)
        await self.check()

    async def check(self) -> None:
        """Raise WeftError unless the node has all peers and neighbours, and dials no others."""
        if self.crowd.returncode is not None:
            raise WeftError(self.crowd.describe())
        status = await self.host.weft_status()
        wanted = (f"Peers: {self._peers} ", f"({self._neighbours} established)")
        if not all(each in status for each in wanted):
            raise WeftError(f"not {self._neighbours} neighbours among {self._peers}: {status}")

    def cpu_ms(self) -> tuple[float, float]:
        """Return the CPU time of control and of the router so far."""
        return usage.usage([self.control]).cpu_ns / 1e6, usage.usage([self.router]).cpu_ns / 1e6

    async def spend(self, seconds: float, times: int, *, steps: bool = False) -> list[list[float]]:
        """Return the CPU time of control and of the router in each of several periods."""
        spent: list[list[float]] = [[], []]
        for _ in range(times):
            before = self.cpu_ms()
            if steps:
                self.crowd.kill(signal.SIGUSR1)
            await anyio.sleep(seconds)
            for each, first, last in zip(spent, before, self.cpu_ms(), strict=True):
                each.append(round(last - first, 2))
        return spent

    async def idle_percent(self) -> list[list[float]]:
        """Return the share of a core that control and the router use in each gossip interval."""
        spent = await self.spend(GOSSIP_INTERVAL_S, INTERVALS)
        return [[round(ms / GOSSIP_INTERVAL_S / 10, 3) for ms in each] for each in spent]

    def received_bytes(self) -> int:
        """Return the bytes that the crowd has sent so far."""
        return int(self.crowd.stdout().split()[-1])

    async def states_applied(self) -> int:
        """Return the number of the last state that the router has applied."""
        report = await self.host.report()
        return int(report["Sequence"]["Router"])


@asynccontextmanager
async def _node(peers: int, kind: str, *options: str) -> AsyncIterator[_RealNodeInCrowd]:
    async with Lab(nodes=1) as lab:
        host = lab.hosts[0]
        name = PeerName.parse(host.peer_name)
        mesh = PreparedMesh(peers, name, host.address, is_thin=kind == "thin")
        host.ip(*(f"addr add {mesh.addresses[each]}/32 dev lo" for each in mesh.neighbours(0)))
        await host.start_weft(*options, peers=[], password=_PASSWORD)
        await anyio.sleep(2)  # the node's own start is not part of any figure
        node = _RealNodeInCrowd(host, mesh, kind)
        await node.settle()
        yield node
        await node.check()


async def measure_full(gossip: str) -> NodeCost:
    """Measure an idle node in a full mesh.

    Raises:
        WeftError: not all neighbours connect, or the node does not learn of all peers.
    """
    async with _node(FULL_PEERS, gossip, "--no-discovery") as node:
        control, router = await node.idle_percent()
        return NodeCost(FULL_PEERS, gossip, control, router, usage.rss_peak_mb(node.control))


async def measure_thin(peers: int) -> ThinCost:
    """Measure a node in a thin mesh: while it is idle, and then for each changed record.

    Raises:
        WeftError: as :func:`measure_full`; or the changes do not reach the router.
    """
    async with _node(peers, "thin") as node:
        before, began = node.received_bytes(), anyio.current_time()
        control, router = await node.idle_percent()
        kb_per_s = (node.received_bytes() - before) / (anyio.current_time() - began) / 1000
        control_mb = usage.rss_mb(node.control) - node.alone_mb[0]
        router_mb = usage.rss_mb(node.router) - node.alone_mb[1]
        changes = await _measure_changes(node)
        return ThinCost(peers, control, router, kb_per_s, control_mb, router_mb, changes)


async def _measure_changes(node: _RealNodeInCrowd) -> Changes:
    applied = await node.states_applied()
    await node.spend(CHANGE_S, 1, steps=True)  # the crowd's first step sends the names
    control, router = await node.spend(CHANGE_S, CHANGES, steps=True)
    before, _ = node.cpu_ms()
    await node.check()
    status_ms = node.cpu_ms()[0] - before
    if await node.states_applied() < applied + CHANGES:
        raise WeftError("a changed record has not changed the router's routes")
    return Changes(control, router, status_ms)


async def measure(kinds: Iterable[str] = KINDS) -> tuple[list[NodeCost], list[ThinCost]]:
    """Measure one node for each of ``kinds``.

    Raises:
        WeftError: a lab or a measurement has failed.
    """
    full: list[NodeCost] = []
    thin: list[ThinCost] = []
    failures: list[WeftError] = []

    async def run(kind: str) -> None:
        try:
            if kind.isdigit():
                thin.append(await measure_thin(int(kind)))
            else:
                full.append(await measure_full(kind))
        except WeftError as err:
            failures.append(err)
            tasks.cancel_scope.cancel()

    async with anyio.create_task_group() as tasks:
        for kind in kinds:
            tasks.start_soon(run, kind)
    if failures:
        raise failures[0]
    return sorted(full, key=lambda each: each.gossip), sorted(thin, key=lambda each: each.peers)


if __name__ == "__main__":
    _full, _thin = anyio.run(measure, sys.argv[1:] or KINDS)
    for _cost in (*_full, *_thin):
        sys.stdout.write(f"{msgspec.json.encode(_cost).decode()}\n")
