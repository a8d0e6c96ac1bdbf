"""The choice of a subnet for a name.

It depends only on what all nodes know, so two that create one name at once agree without a message.

Source of truth: docs/protocol/networks.md#choice-of-a-subnet.
"""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Collection, Iterator
from ipaddress import IPv4Network
from typing import Final, NamedTuple

from weftnet.base.custom_subnets import may_be_custom
from weftnet.ipam.address import Cidr, Range, merge_adjacent
from weftnet.ipam.rangeset import RangeSet
from weftnet.ipam.ring.ring import Ring

PREFIX_LEN: Final = 22
#: A custom subnet gets a slot of its own size, but at most this one.
_SLOT_PREFIX_LEN: Final = 20
#: A small range has 16 subnets, but none smaller than a /29.
_SLOT_BITS: Final = 4
_PREFIX_LEN_MAX: Final = 29
#: Isolated networks leave one in so many addresses of the default subnet to the default network.
DEFAULT_SHARE: Final = 8


class Space(NamedTuple):
    """The address range, and the default subnet."""

    universe: Cidr
    default: Cidr

    def is_own(self, subnet: Cidr) -> bool:
        """Return whether a network can have a subnet to itself."""
        where = subnet.range
        return self.universe.range.covers(where) and not where.covers(self.default.range)

    def is_custom(self, subnet: Cidr) -> bool:
        """Return whether a network can have a subnet by means of a slot."""
        return may_be_custom(IPv4Network(subnet)) and not subnet.range.overlaps(self.universe.range)

    def prefix_len(self, wanted: int = PREFIX_LEN) -> int:
        """Return the prefix length of chosen subnets, which is longer in a small range."""
        return min(max(wanted, self.universe.prefix_len + _SLOT_BITS), _PREFIX_LEN_MAX)

    def slot_lens(self, subnet: Cidr) -> range:
        """Return the prefix lengths that the slot of a custom subnet may have, the best first."""
        first, last = (self.prefix_len(each) for each in (_SLOT_PREFIX_LEN, PREFIX_LEN))
        return range(max(first, subnet.prefix_len), max(last, subnet.prefix_len) + 1)

    def spare(self, taken: RangeSet) -> int:
        """Count the addresses of the default subnet that further networks may take."""
        size = self.default.size
        return size - size // DEFAULT_SHARE - taken.count_in(self.default.range)


def subnet_of(addr: int, prefix_len: int) -> Cidr:
    """Return the subnet of an address."""
    return Cidr(addr & -(1 << 32 - prefix_len), prefix_len)


def owned_by(ring: Ring, peers: Collection[int]) -> RangeSet:
    """Return the addresses that these peers own."""
    indexes = (index for index, entry in enumerate(ring.entries) if entry.peer in peers)
    return RangeSet(piece for index in indexes for piece in ring.pieces(index))


def choose(
    name: str,
    length: int,
    space: Space,
    taken: RangeSet,
    unnamed: Collection[Cidr],
    ring: Ring,
    reachable: Collection[int],
    earlier: Collection[int],
) -> Cidr | None:
    """Return the best free subnet, and of equally good ones the first from the name's hash on.

    ``taken`` are the addresses of other networks, and ``unnamed`` the subnets in use without one.
    """
    size, usual, default = 1 << 32 - length, 1 << 32 - space.prefix_len(), space.default.range
    small = RangeSet(each.range for each in unnamed if each.size <= usual)
    available, of_earlier = owned_by(ring, reachable), owned_by(ring, earlier)
    busy = RangeSet((*(each.range for each in unnamed), *_first_allocations(ring, default, usual)))
    has_spare = space.spare(taken) >= size

    def is_free(slot: Cidr) -> bool:
        where = slot.range
        if taken.count_in(where) or small.count_in(where) or not space.is_own(slot):
            return False
        return has_spare or not default.overlaps(where)

    def drawbacks(slot: Cidr) -> tuple[bool, ...]:
        where = slot.range
        return (
            bool(ring) and available.count_in(where) < size // 2,
            space.default != space.universe and default.overlaps(where),
            # an earlier node allocates there for other networks, and reports no foreign addresses
            of_earlier.count_in(where) > 0,
            busy.count_in(where) > 0,
        )

    best: tuple[tuple[bool, ...], Cidr] | None = None
    for slot in filter(is_free, _slots(name, space.universe, length)):
        if not any(found := drawbacks(slot)):
            return slot
        if best is None or found < best[0]:
            best = found, slot
    return None if best is None else best[1]


def _slots(name: str, universe: Cidr, length: int) -> Iterator[Cidr]:
    starts = range(*universe.range, 1 << 32 - length)
    first = int.from_bytes(hashlib.sha256(name.encode()).digest()) % len(starts)
    return (Cidr(start, length) for start in itertools.chain(starts[first:], starts[:first]))


def _first_allocations(ring: Ring, default: Range, size: int) -> Iterator[Range]:
    """Yield where each peer allocates for the default network: at the start of its first range.

    Small ranges are shares of networks. They do not count, or the share of the host that is first
    to create a name would drive the second one to another subnet.
    """
    yield Range(default.start, default.start + 1)
    pieces: dict[int, list[Range]] = {}
    for entry, piece in ring.all_pieces():
        if piece.overlaps(default):
            pieces.setdefault(entry.peer, []).append(piece)
    for owned in pieces.values():
        large = (each for each in merge_adjacent(sorted(owned)) if each.size > size)
        if (first := next(large, None)) is not None:
            yield Range(first.start, first.start + size // 4)
