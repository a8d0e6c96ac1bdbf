"""The objects that the parts of the allocator share."""

from __future__ import annotations

import random
from collections.abc import Callable

import msgspec

from weftnet.ipam.allocator.election import Election
from weftnet.ipam.allocator.event_buffer import EventBuffer
from weftnet.ipam.allocator.hold_down import NEW_RING_S, HoldDown
from weftnet.ipam.allocator.outside import OutsideLists
from weftnet.ipam.allocator.peers import PeerRegistry
from weftnet.ipam.allocator.state import LocalState
from weftnet.ipam.options import AllocatorOptions, Mode


class Context(msgspec.Struct):
    """The state, peers, election, event buffer and other shared parts of one allocator.

    ``gossip_changed`` is called when a part of our gossip other than the ring has changed.
    ``stopped`` is true once this node has begun to leave.
    """

    options: AllocatorOptions
    rng: random.Random
    state: LocalState
    peers: PeerRegistry
    election: Election
    out: EventBuffer
    outside: OutsideLists
    hold_down: HoldDown
    gossip_changed: Callable[[], None]
    stopped: bool = False

    def establish(self, now: float) -> bool:
        """Start initialising the ring if there is none; return whether there is a new ring."""
        if self.state.ring or self.stopped:
            return False
        if self.options.mode is Mode.SEED and self.options.seeds:
            self._seed(tuple(sorted({int(name) for name in self.options.seeds})), now)
            return True
        if self.election.establish(now):
            self.gossip_changed()
            self.out.broadcast()
        return self.seed_if_decided(now)

    def hold_down_new_ring(self, now: float) -> None:
        """Hold down our part of a new ring, so that other hosts can claim what they use."""
        if self.options.stale_s and self.peers.known:
            owned = self.state.ring.owned_joined(self.state.peer)
            self.hold_down.begin(owned, now + NEW_RING_S)

    def seed_if_decided(self, now: float) -> bool:
        """Create the ring if enough voters agree; return whether it was created."""
        seeds = self.election.seeds()
        if seeds is None or self.state.ring:
            return False
        self._seed(seeds, now)
        return True

    def seed_alone(self, now: float) -> bool:
        """Create the ring with this node as its only owner; return whether it was created.

        It is not created if there is one already, or if this node is leaving.
        """
        if self.state.ring or self.stopped:
            return False
        self._seed((self.state.peer,), now)
        return True

    def _seed(self, seeds: tuple[int, ...], now: float) -> None:
        self.state.seed(seeds)
        self.hold_down_new_ring(now)
        self.election.over()
        self.out.broadcast()
