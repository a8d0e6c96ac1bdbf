"""Adapter that runs a real allocator on a host of the simulated mesh."""

from __future__ import annotations

import random
from typing import Any

from tests.ipam.memory_store import MemoryStore
from tests.sim.mesh.net import SimulatedMeshHost
from weftnet.ipam.address import Cidr
from weftnet.ipam.allocator.allocator import Allocator
from weftnet.ipam.allocator.lookups import NO_LOOKUPS
from weftnet.ipam.channel import MeshChannel, reads_deltas
from weftnet.ipam.events import AnnounceOutside, Broadcast, Request, SendUnicast
from weftnet.ipam.options import AllocatorOptions

UNIVERSE = Cidr.parse("10.32.0.0/24")


class Shell:
    """One host: its allocator, the gossip channel, the store, and the mesh's node."""

    def __init__(
        self, host: SimulatedMeshHost, store: MemoryStore | None = None, **options: object
    ) -> None:
        self.host, self.core = host, host.core
        self.store = store or MemoryStore()
        made = AllocatorOptions(
            host.name,
            f"host{host.number}",
            host.core.options.uid,
            UNIVERSE,
            expected=3,
            **options,  # type: ignore[arg-type]
        )
        lookups = NO_LOOKUPS._replace(reads_deltas=lambda peer: reads_deltas(host.mesh, peer))
        self.allocator = Allocator(made, self.now(), random.Random(host.number), lookups)
        self.allocator.restore(self.store.load(), (), self.now())
        self.results: list[Request[Any]] = []
        #: While set, the disk is busy, so nothing goes out.
        self.held = False
        self._due: float | None = None
        self.channel = MeshChannel(host.mesh, self.allocator, self.wake)

    def now(self) -> float:
        return self.host.net.now

    def wake(self) -> None:
        """Commit and release what the input caused, after the input has returned."""
        self.host.net.later(0.0, self.settle)

    def settle(self) -> None:
        if self.held or not self.host.alive:
            return
        if (change := self.allocator.take_change()) is not None:
            self.store.commit(change)
            self.allocator.committed()
        for event in self.allocator.take_events():
            match event:
                case SendUnicast(peer, data):
                    self.channel.send(peer, data)
                case Broadcast(source, delta):
                    self.channel.broadcast(source, delta)
                case AnnounceOutside():
                    self.channel.announce_outside()
                case Request():
                    self.results.append(event)
        deadline = self.allocator.next_deadline()
        if deadline is not None and deadline != self._due:
            self._due = deadline
            self.host.net.later(max(0.0, deadline - self.now()), self._timeout, deadline)

    def _timeout(self, deadline: float) -> None:
        if deadline == self._due:
            self._due = None
            self.allocator.timeout(self.now())
            self.settle()
