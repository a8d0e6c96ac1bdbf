"""A benchmark of the CPU time and memory of a real node in a large mesh.

The node is ``weft launch`` with a password in a lab. :mod:`bench.mesh.crowd` simulates its
neighbours, and explains ``part`` and ``complete``. Both mean a full mesh of 100 peers without
discovery. A number means a thin mesh of that size, with default options. CPU time is the
scheduler's run time of all threads of a process.

The nodes of one run mostly sleep, so they are measured at the same time, each in its own lab.
"""

from __future__ import annotations

import signal
import statistics
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final

import anyio

from bench.figures import Figures, at_most
from bench.mesh.prepared import PreparedMesh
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
_IDLE: Final = "mesh-idle"
_MEMORY: Final = "mesh-memory"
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


async def _measure_full(figures: Figures, gossip: str) -> None:
    """Measure an idle node in a full mesh.

    Raises:
        WeftError: not all neighbours connect, or the node does not learn of all peers.
    """
    async with _node(FULL_PEERS, gossip, "--no-discovery") as node:
        control, router = await node.idle_percent()
        peak_mb = usage.rss_peak_mb(node.control)
    figures.details[f"router_cpu_percent_100_{gossip}"] = router
    if gossip == "complete":
        figures.median("control_cpu_percent_100_complete", control)
        figures.put("control_rss_mb_100_complete", peak_mb)
        return
    text = f"CPU of control among {FULL_PEERS} peers, of one core"
    figures.under(_IDLE).median("control_cpu_percent_100", control, text, at_most(2), "0.00 %")
    text = f"highest resident memory of control among {FULL_PEERS} peers"
    figures.under(_MEMORY).put("control_rss_mb_100", peak_mb, text, at_most(120), "0.0 MB")


async def _measure_thin(figures: Figures, peers: int) -> None:
    """Measure a node in a thin mesh: while it is idle, and then for each changed record.

    Raises:
        WeftError: as :func:`_measure_full`; or the changes do not reach the router.
    """
    async with _node(peers, "thin") as node:
        before, began = node.received_bytes(), anyio.current_time()
        control, router = await node.idle_percent()
        kb_per_s = (node.received_bytes() - before) / (anyio.current_time() - began) / 1000
        idle, among = figures.under(_IDLE), f"among {peers:,} peers"
        # These are means, since periodic work falls unevenly on the intervals.
        idle.put(
            f"idle_{peers}_cpu_percent",
            statistics.mean(control),
            f"CPU of an idle control {among}, of one core",
            at_most(1 if peers < 1000 else 0.5),
            "0.00 %",
            rounds=control,
        )
        text = f"CPU of an idle router {among}, of one core"
        idle.put(f"idle_{peers}_router_cpu_percent", statistics.mean(router), text, form="0.00 %")
        text = f"received by an idle node {among}"
        target = {1000: at_most(80), 5000: at_most(20)}.get(peers)
        idle.put(f"idle_{peers}_kb_per_s", kb_per_s, text, target, "0.0 kB/s")
        figures.under(_MEMORY).put(
            f"topology_{peers}_mb",
            usage.rss_mb(node.control) - node.alone_mb[0],
            f"memory that control needs for {peers:,} peers",
            at_most(60) if peers == 5000 else None,
            "0.0 MB",
        )
        figures.put(f"topology_{peers}_router_mb", usage.rss_mb(node.router) - node.alone_mb[1])
        await _measure_changes(figures, node, peers)


async def _measure_changes(figures: Figures, node: _RealNodeInCrowd, peers: int) -> None:
    applied = await node.states_applied()
    await node.spend(CHANGE_S, 1, steps=True)  # the crowd's first step sends the names
    control, router = await node.spend(CHANGE_S, CHANGES, steps=True)
    before, _ = node.cpu_ms()
    await node.check()
    figures.put(f"status_{peers}_ms", node.cpu_ms()[0] - before)
    if await node.states_applied() < applied + CHANGES:
        raise WeftError("a changed record has not changed the router's routes")
    text = f"CPU of control for one changed record among {peers:,} peers"
    target = {1000: at_most(50), 5000: at_most(400, aim=250)}.get(peers)
    figures.median(f"change_{peers}_ms", control, text, target, "0 ms")
    figures.median(f"change_{peers}_router_ms", router)


async def run(kinds: Sequence[str] = KINDS) -> Figures:
    """Measure one node for each of ``kinds``.

    Raises:
        WeftError: a lab or a measurement has failed.
    """
    found = {kind: Figures() for kind in kinds}  # so that the order of rows does not vary
    failures: list[WeftError] = []

    async def measure(kind: str) -> None:
        try:
            if kind.isdigit():
                await _measure_thin(found[kind], int(kind))
            else:
                await _measure_full(found[kind], kind)
        except WeftError as err:
            failures.append(err)
            tasks.cancel_scope.cancel()

    async with anyio.create_task_group() as tasks:
        for kind in kinds:
            tasks.start_soon(measure, kind)
    if failures:
        raise failures[0]
    figures = Figures()
    for each in found.values():
        figures.by_key.update(each.by_key)
        figures.details.update(each.details)
    return figures
