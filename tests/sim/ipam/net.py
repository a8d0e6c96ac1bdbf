"""Clusters of allocators with a simulated clock, network and disk, repeatable by a seed.

Messages may be lost, repeated or reordered; a partition loses those in flight. The nodes are in
:mod:`tests.sim.ipam.node`, those of Weave Net in :mod:`tests.sim.ipam.weave_peer`.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Callable
from typing import Any

from tests.sim.ipam.node import Faults, SimulatedIpamNode
from weftnet.base.names import PeerName
from weftnet.ipam.address import Cidr
from weftnet.ipam.options import KnownPeer


class SimulatedIpamNet:
    """The nodes, the messages in flight, the time, and the rules that always hold."""

    def __init__(
        self, seed: int, universe: str = "10.32.0.0/26", faults: Faults | None = None
    ) -> None:
        self.rng = random.Random(seed)
        self.universe = Cidr.parse(universe)
        self.faults = faults or Faults()
        self.now = 1000.0
        self.nodes: dict[int, SimulatedIpamNode] = {}
        self.by_name: dict[PeerName, SimulatedIpamNode] = {}
        self.messages = 0
        #: What was done to it, for a failure.
        self.story: list[str] = []
        self._parts: dict[int, int] = {}
        self._queue: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._count = itertools.count()

    def add(
        self,
        *numbers: int,
        kind: Callable[..., SimulatedIpamNode] = SimulatedIpamNode,
        **options: Any,
    ) -> list[SimulatedIpamNode]:
        """Add nodes without starting them."""
        for number in numbers:
            node = kind(self, number, **options)
            self.nodes[number] = self.by_name[node.name] = node
        return [self.nodes[number] for number in numbers]

    def start(self, *numbers: int) -> None:
        """Start the nodes with these numbers, or all."""
        for number in numbers or list(self.nodes):
            self.nodes[number].start()

    # --- topology --------------------------------------------------------------------------------

    def reachable(self, node: SimulatedIpamNode) -> list[SimulatedIpamNode]:
        part = self._parts.get(node.number, 0)
        return [
            other
            for other in self.nodes.values()
            if other is not node
            and other.allocator is not None
            and self._parts.get(other.number, 0) == part
        ]

    def topology_changed(self) -> None:
        for node in self.nodes.values():
            if node.allocator is not None:
                peers = [
                    KnownPeer(one.name, f"host{one.number}", one.uid)
                    for one in [node, *self.reachable(node)]
                ]
                node.allocator.set_topology(peers, node.now)
                self.later(0.0, node.step)

    def exchange(self, node: SimulatedIpamNode) -> None:
        """Exchange the states of a node and of all that it can reach, as over new connections."""
        for other in self.reachable(node):
            self.send(node, other, "gossip", node.state())
            self.send(other, node, "gossip", other.state())

    @property
    def parted(self) -> bool:
        """Whether the network is partitioned."""
        return bool(self._parts)

    def part(self, *groups: set[int]) -> None:
        """Partition the network: nodes of different groups no longer see each other."""
        self._parts = {number: index for index, group in enumerate(groups) for number in group}
        self.topology_changed()

    def heal(self) -> None:
        """End the partition, and exchange states over the new connections."""
        self._parts = {}
        self.topology_changed()
        for node in self.nodes.values():
            if node.allocator is not None:
                self.exchange(node)

    # --- time and messages -----------------------------------------------------------------------

    def later(self, delay_s: float, action: Callable[..., object], *arguments: Any) -> None:
        heapq.heappush(self._queue, (self.now + delay_s, next(self._count), action, arguments))

    def send(
        self, sender: SimulatedIpamNode, to: SimulatedIpamNode, kind: str, data: bytes
    ) -> None:
        """Send a message, which may be lost or arrive twice, after a random delay."""
        assert data
        copies = 1 + (self.rng.random() < self.faults.duplicate)
        for _ in range(copies):
            if self.rng.random() >= self.faults.loss:
                delay = self.rng.uniform(0.001, self.faults.delay_s)
                self.later(delay, self._deliver, sender, to, kind, data)

    def _deliver(
        self, sender: SimulatedIpamNode, to: SimulatedIpamNode, kind: str, data: bytes
    ) -> None:
        if self._parts.get(sender.number, 0) == self._parts.get(to.number, 0):
            self.messages += 1
            to.receive(sender.name, kind, data)

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self._queue and self._queue[0][0] <= end:
            self.now, _, action, arguments = heapq.heappop(self._queue)
            action(*arguments)
        self.now = end

    def run_until(self, done: Callable[[], bool], limit_s: float) -> bool:
        end = self.now + limit_s
        while self.now < end:
            if done():
                return True
            self.run(0.25)
        return done()

    # --- what must hold --------------------------------------------------------------------------

    def alive(self) -> list[SimulatedIpamNode]:
        return [node for node in self.nodes.values() if node.allocator is not None]

    def check(self) -> None:
        """Check that no address is promised to two containers, or stored for two."""
        idents: dict[int, tuple[int, str]] = {}
        for node in self.nodes.values():
            if node.gone:
                continue
            stored = node.stored()
            for ident, addr in node.promised.items():
                if node.wiped:
                    continue
                assert stored.get(addr) == ident, f"{ident} on {node.number} lost its address"
            for addr, ident in stored.items():
                other = idents.setdefault(addr, (node.number, ident))
                assert other == (node.number, ident), f"{addr:x} is allocated twice"

    def converged(self) -> bool:
        """Return True if all rings are equal, apart from the numbers of free addresses."""
        rings = [[entry[:3] for entry in node.entries()] for node in self.alive()]
        return bool(rings[0]) and all(ring == rings[0] for ring in rings)

    def settle(self, limit_s: float = 600.0) -> None:
        """Repair all faults, wait until all nodes agree, and check the result."""
        self.faults = Faults()
        for node in self.nodes.values():
            if node.allocator is None and not node.gone:
                node.start()
        self.heal()
        assert self.run_until(self.converged, limit_s), self.describe()
        for node in self.alive():
            node.withdraw()
            node.reconcile()
        assert self.run_until(self.converged, limit_s), self.describe()
        whole = self.run_until(lambda: self.clear() and self.converged(), limit_s)
        assert whole, self.describe()
        self.check()
        total = 0
        for node in self.alive():
            total += sum(run.size for run in node.owned_ranges())
            assert set(node.held()) == set(node.promised.values())
        owners = {node.name for node in self.alive()}
        if all(PeerName.from_int(entry.peer) in owners for entry in self.alive()[0].entries()):
            assert total == self.universe.size

    def clear(self) -> bool:
        """Return True if no node has addresses in use that another node owns."""
        return not any(node.unconfirmed() for node in self.alive())

    def describe(self) -> str:
        """Return all rings as text for the message of a failed test."""
        lines = []
        for node in self.alive():
            entries = [(hex(e.token), e.peer & 0xFF, e.version, e.free) for e in node.entries()]
            unconfirmed = list(map(hex, node.unconfirmed()))
            lines.append(f"{node.number}: {entries} {unconfirmed} {node.log[-2:]}")
        return "\n".join(lines)
