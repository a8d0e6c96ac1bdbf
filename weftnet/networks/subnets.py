"""The choice of a subnet for a new network. Sans-IO.

The choice depends only on the network's name and on state that all nodes share. So two nodes that
create a network of the same name at the same time choose the same subnet, without any message.

Ref: docs/protocol/networks.md#choice-of-a-subnet.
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
#: A *custom subnet* lies outside the address range, and a block of the range, its *slot*,
#: represents it in the IPAM ring. The slot is as large as the subnet, but at most a /20.
_SLOT_PREFIX_LEN: Final = 20
#: A small address range is divided into 16 subnets, but into none smaller than a /29.
_SLOT_BITS: Final = 4
_PREFIX_LEN_MAX: Final = 29
#: Isolated networks must leave 1 / DEFAULT_SHARE of the default subnet to the default network.
DEFAULT_SHARE: Final = 8


class Space(NamedTuple):
    """The address range (``universe``) and the default subnet."""

    universe: Cidr
    default: Cidr

    def is_own(self, subnet: Cidr) -> bool:
        """Return whether a subnet is in the address range and does not contain the default subnet.

        Only such a subnet can belong to one network alone.
        """
        where = subnet.range
        return self.universe.range.covers(where) and not where.covers(self.default.range)

    def is_custom(self, subnet: Cidr) -> bool:
        """Return whether a subnet can be a custom subnet: it is private, and outside the range."""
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
    """Return the subnet of this prefix length that contains an address."""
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
    unaware: Collection[int],
) -> Cidr | None:
    """Return the free subnet of this prefix length with the fewest drawbacks; None if none is free.

    The search begins at the hash of ``name``, and the first of equally good subnets wins. ``taken``
    are the addresses of other networks. ``unnamed`` are the subnets that are in use without a
    network. ``reachable`` and ``unaware`` are the reachable peers and those that know no networks.
    """
    size, usual, default = 1 << 32 - length, 1 << 32 - space.prefix_len(), space.default.range
    small = RangeSet(each.range for each in unnamed if each.size <= usual)
    available, of_unaware = owned_by(ring, reachable), owned_by(ring, unaware)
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
            # A node that knows no networks allocates addresses of the default network from its
            # ranges, and does not report them. So other nodes could not tell these addresses from
            # those of the new network's containers.
            of_unaware.count_in(where) > 0,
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
    """Yield the addresses that each peer allocates first for the default network.

    These are at the start of the peer's first large range. Small ranges are the peer's parts of
    named networks' subnets, and are skipped. Otherwise, once one host had created a network and got
    its part of the subnet, a second host would choose another subnet for the same name.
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
