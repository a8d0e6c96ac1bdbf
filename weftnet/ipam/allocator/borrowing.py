"""This module chooses which address to borrow from an unreachable peer, in an isolated network.

A host borrows an address if no responding peer has a free address in the network's subnet. The
unreachable owner is the *lender*. The borrowed address is *unconfirmed*
(:mod:`weftnet.ipam.allocator.state`): it is announced to all reachable peers, and is claimed from
the lender when the lender returns.

The lender and other borrowers may still be running behind a partition. So this module prefers the
addresses that those hosts are least likely to choose.

Ref: docs/protocol/addresses.md#borrowed-addresses.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain
from typing import Final

from weftnet.ipam.address import Cidr, Range
from weftnet.ipam.allocator.context import Context
from weftnet.ipam.allocator.subnets import is_popular, subnet_of, unlikely_fixed
from weftnet.ipam.rangeset import RangeSet

#: Maximum number of addresses that are searched in a piece. They are taken from the piece's end.
_RUN_MAX: Final = 4096
#: Minimum number of addresses in the block that each borrower searches first.
_BLOCK_MIN: Final = 8


def borrowable(
    context: Context, pool: Cidr, skipped: RangeSet, is_lost: Callable[[int], bool]
) -> list[int]:
    """List the addresses of ``pool`` that this node may borrow, the safest first.

    The list is empty unless ``pool`` lies in an isolated network.
    """
    state, network = context.state, context.subnets.around(pool.range)
    if network is None or context.hold_down.has_duplicate_name:
        return []
    lenders = set(filter(is_lost, context.free_of_peers(pool.range)))
    return [
        addr
        for addr in _of_lenders(context, pool.range, subnet_of(network).range, lenders)
        if pool.host_range.contains(addr)
        and not (addr in skipped or addr in state.unconfirmed or addr in state.fixed.ranges)
        and not context.outside.users(addr)
    ]


def _of_lenders(
    context: Context, pool: Range, subnet: Range, lenders: Collection[int]
) -> Iterator[int]:
    """Yield the addresses of ``pool`` that ``lenders`` own but probably do not use."""
    ring = context.state.ring
    borrowers = sorted({ring.peer, *ring.peers(), *context.peers.known}.difference(lenders))
    runs = []
    for entry, piece in ring.all_pieces():
        if entry.peer in lenders and entry.free and piece.overlaps(pool):
            run = Range(max(piece.start, pool.start), min(piece.end, pool.end))
            used = max(piece.size - entry.free, 0)
            # If the piece extends beyond the subnet, `used` also counts other networks' addresses.
            runs.append((run, used if subnet.covers(piece) else min(used, run.size // 3)))
    for run, used in sorted(runs, key=lambda one: one[1] - one[0].size):
        # Predict the order in which the owner allocates. In an `ip_range` that order is ascending.
        order = [*dict.fromkeys(chain(unlikely_fixed([run], subnet), range(*run)))]
        theirs = order if pool == subnet else sorted(order)
        taken = set(theirs[: used + (run.size - used) // 4])
        for part in _search_order(run, borrowers, ring.peer):
            yield from sorted((one for one in part if one not in taken), key=is_popular)


def _search_order(run: Range, borrowers: list[int], peer: int) -> list[Iterable[int]]:
    """Return two descending sequences: this peer's block of ``run``, then the remaining addresses.

    Each borrower gets a block in the upper half of the run, by its rank in ``borrowers``. Counting
    down is safest, because hosts own aligned blocks and allocate upwards from their beginnings.
    """
    start = max(run.start, run.end - _RUN_MAX)
    half = max((run.end - start) // 2, 1)
    size = max(half >> (len(borrowers) - 1).bit_length(), _BLOCK_MIN)
    top = run.end - borrowers.index(peer) * size % half
    bottom = max(top - size, start)
    return [reversed(range(bottom, top)), reversed([*range(top, run.end), *range(start, bottom)])]
