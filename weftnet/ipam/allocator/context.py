"""The objects that the parts of the allocator share."""

from __future__ import annotations

import random
from collections.abc import Callable

import msgspec

from weftnet.ipam.allocator.contest import FIRST_S, Contest
from weftnet.ipam.allocator.outbox import Outbox
from weftnet.ipam.allocator.outside import Outside
from weftnet.ipam.allocator.peers import PeerBook
from weftnet.ipam.allocator.state import LocalState
from weftnet.ipam.options import AllocatorOptions, Mode
from weftnet.ipam.ring.election import Election


class Context(msgspec.Struct):
    """The state, peers, election, outbox and other shared parts of one allocator.

    ``gossip_changed`` is called when our gossip has news other than the ring. ``stopped`` is true
    once this node has begun to leave.
    """

    options: AllocatorOptions
    rng: random.Random
    state: LocalState
    peers: PeerBook
    election: Election
    out: Outbox
    outside: Outside
    contest: Contest
    gossip_changed: Callable[[], None]
    stopped: bool = False

    def establish(self, now: float) -> bool:
        """Start the first division when a ring is needed; return whether there is a new ring."""
        if self.state.ring or self.stopped:
            return False
        if self.options.mode is Mode.SEED and self.options.seeds:
            self._divide(tuple(sorted({int(name) for name in self.options.seeds})), now)
            return True
        if self.election.establish(now):
            self.gossip_changed()
            self.out.broadcast()
        return self.divide_if_decided(now)

    def contest_first(self, now: float) -> None:
        """Let other hosts ask for what they use before we give out our part of a first division."""
        if self.options.stale_s and self.peers.known:
            owned = self.state.ring.owned_joined(self.state.peer)
            self.contest.begin(owned, now + FIRST_S)

    def divide_if_decided(self, now: float) -> bool:
        """Create the ring if enough voters agree; return whether it was created."""
        seeds = self.election.seeds()
        if seeds is None or self.state.ring:
            return False
        self._divide(seeds, now)
        return True

    def divide_alone(self, now: float) -> bool:
        """Create the ring with this node as its only owner; return whether it was created.

        It is not created if there is one already, or if this node is leaving.
        """
        if self.state.ring or self.stopped:
            return False
        self._divide((self.state.peer,), now)
        return True

    def _divide(self, seeds: tuple[int, ...], now: float) -> None:
        self.state.divide(seeds)
        self.contest_first(now)
        self.election.over()
        self.out.broadcast()
