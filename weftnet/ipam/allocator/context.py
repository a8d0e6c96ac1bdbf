"""Context holds the objects that the parts of IPAM's allocator share, and seeds the ring."""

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
    """What a node knows about one address.

    - ``piece`` is the address's piece of the ring; ``owner`` and ``nick`` identify its owner.
    - ``user`` is the nickname of a reachable peer that uses the address without owning it.
    - ``used`` are the addresses of the same /24 that this node has allocated.
    - ``cooling_down`` are those of the same /24 that this node freed recently (:mod:`.cooldown`).
    """

    piece: Range
    owner: int
    nick: str
    user: str | None
    is_held_down: bool
    used: list[int]
    cooling_down: list[int]


class Context(msgspec.Struct):
    """The state, peers, election, event buffer and other shared parts of one allocator.

    ``gossip_changed`` is called when a part of our gossip other than the ring has changed.
    ``stopped`` is true once this node has begun to leave.

    An address is *contested* if the host uses it as its own in an isolated network, and a container
    needs it. ``contested`` maps each such address to the peers that wait for it.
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
        """Mark an address as contested, so that the host gives it up.

        Return False if the address is not the host's own address in an isolated network.
        """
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
            next(
                piece
                for piece in state.ring.pieces(state.ring.index_of(addr))
                if piece.contains(addr)
            ),
            owner,
            peers.nick(owner),
            next(map(peers.nick, filter(peers.reachable, self.outside.users(addr))), None),
            self.hold_down.covers(Range(addr, addr + 1)),
            state.space.used_in(near),
            [cooling for run in state.cooldown.at(now).clipped(near) for cooling in range(*run)],
        )

    def excluded_from(self, subnet: Range) -> RangeSet:
        """Return the addresses of a subnet that are never allocated.

        They are the first and last address, gateways, and the subnets of other isolated networks.
        """
        edges = Range(subnet.start, subnet.start + 1), Range(subnet.end - 1, subnet.end)
        return self.subnets.others_in(subnet).joined(
            (*edges, *self.subnets.gateways.clipped(subnet))
        )

    def usable_in(self, subnet: Range) -> int:
        """Count this node's free addresses in a subnet that it can allocate without restriction.

        These do not count: addresses that :meth:`excluded_from` returns, reserved addresses,
        addresses whose last use began with a claim, and recently freed ones (:mod:`.cooldown`).
        """
        avoided = self.excluded_from(subnet).joined(self.state.fixed.ranges.clipped(subnet))
        avoided = avoided.joined(
            (*self.state.cooldown.ranges, *self.reservations.skipped_in(subnet))
        )
        free_in = self.state.space.free_in
        return free_in(subnet) - sum(map(free_in, avoided.clipped(subnet)))

    def free_of_peers(self, subnet: Range) -> dict[int, int]:
        """Count the addresses that each other peer can allocate in a subnet.

        The ring has only one free count for each piece. If a piece extends beyond the subnet, the
        result is therefore an upper limit.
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
                # The free count includes gateways and the subnet's first and last address. It may
                # lack the addresses of other networks, so add those before subtracting `unusable`.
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
        """Delay allocation from our part of a new ring, so that hosts can claim what they use."""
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
