"""The objects that the parts of the allocator share."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from weftnet.ipam.address import Range
from weftnet.ipam.allocator.election import Election
from weftnet.ipam.allocator.event_buffer import EventBuffer
from weftnet.ipam.allocator.hold_down import NEW_RING_S, HoldDown
from weftnet.ipam.allocator.outside import OutsideLists
from weftnet.ipam.allocator.peers import PeerRegistry
from weftnet.ipam.allocator.reservations import Reservations
from weftnet.ipam.allocator.state import LocalState
from weftnet.ipam.allocator.subnets import NamedSubnets
from weftnet.ipam.idents import NETWORK_IDENT
from weftnet.ipam.options import AllocatorOptions, Mode
from weftnet.ipam.rangeset import RangeSet


class AddressState(NamedTuple):
    """What a node knows of an address: its ``piece`` of the ring, with ``owner`` and ``nick``.

    ``user`` is the nickname of a reachable peer that uses the address without owning it. ``used``
    and ``resting`` are this node's such addresses in the same /24.
    """

    piece: Range
    owner: int
    nick: str
    user: str | None
    is_held_down: bool
    used: list[int]
    resting: list[int]


class Context(msgspec.Struct):
    """The state, peers, election, event buffer and other shared parts of one allocator.

    ``gossip_changed`` is called when a part of our gossip other than the ring has changed.
    ``stopped`` is true once this node has begun to leave. ``contested`` has the host's own
    addresses in isolated networks that containers need, each with the peers that wait for it.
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
    subnets: NamedSubnets = msgspec.field(default_factory=NamedSubnets)
    reservations: Reservations = msgspec.field(default_factory=Reservations)
    contested: dict[int, set[int]] = {}

    def contest(self, addr: int) -> bool:
        """Ask the host to give up an address; return False unless it is its own in a network."""
        held = self.state.allocations.at(addr)
        if held is None or held.ident != NETWORK_IDENT or self.stopped:
            return False
        if self.subnets.around(Range(addr, addr + 1)) is None:
            return False
        self.contested.setdefault(addr, set())
        return True

    def address_state(self, addr: int, now: float) -> AddressState:
        """Return the state of an address inside the range; the ring must not be empty."""
        state, peers, near = self.state, self.peers, Range(addr & ~0xFF, (addr | 0xFF) + 1)
        owner = state.ring.owner(addr)
        return AddressState(
            next(one for one in state.ring.pieces(state.ring.index_of(addr)) if one.contains(addr)),
            owner,
            peers.nick(owner),
            next(map(peers.nick, filter(peers.reachable, self.outside.users(addr))), None),
            self.hold_down.covers(Range(addr, addr + 1)),
            state.space.used_in(near),
            [each for run in state.resting.at(now).clipped(near) for each in range(*run)],
        )

    def excluded_from(self, subnet: Range) -> RangeSet:
        """Return what is never allocated in a subnet: edges, gateways and other networks."""
        edges = Range(subnet.start, subnet.start + 1), Range(subnet.end - 1, subnet.end)
        return self.subnets.others_in(subnet).joined(
            (*edges, *self.subnets.gateways.clipped(subnet))
        )

    def usable_in(self, subnet: Range) -> int:
        """Count this node's free addresses of a subnet that are not excluded, fixed or resting."""
        avoided = self.excluded_from(subnet).joined(self.state.fixed.ranges.clipped(subnet))
        avoided = avoided.joined(
            (*self.state.resting.ranges, *self.reservations.skipped_in(subnet))
        )
        free_in = self.state.space.free_in
        return free_in(subnet) - sum(map(free_in, avoided.clipped(subnet)))

    def free_of_peers(self, subnet: Range) -> dict[int, int]:
        """Count the addresses that each other peer can allocate in a subnet.

        The ring has one count for each piece, so for a part of a piece this is an upper limit.
        """
        ring = self.state.ring
        excluded = self.reservations.skipped_in(subnet).joined(self.excluded_from(subnet))
        others = self.subnets.others_in(subnet)
        found: dict[int, int] = {}
        for index in ring.touching(subnet):
            _, peer, _, free = ring.entries[index]
            for start, end in ring.pieces(index) if peer != ring.peer else ():
                part = Range(max(start, subnet.start), min(end, subnet.end))
                unusable = excluded.count_in(part)
                # edges and gateways count as free; addresses of other networks may be in use
                count = min(part.size, free + others.count_in(part)) - unusable
                if count > 0:
                    found[peer] = found.get(peer, 0) + count
        return found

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
