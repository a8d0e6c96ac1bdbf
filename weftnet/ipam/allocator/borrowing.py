"""The choice of an address in the share of an unreachable peer, for an isolated network.

A borrowed address is unconfirmed (:mod:`weftnet.ipam.allocator.state`): it is announced to all
reachable peers, and claimed from its owner when that returns. The owner may still run behind a
partition, and so may other borrowers. So the choice keeps as far from theirs as it can.

Source of truth: docs/protocol/addresses.md#borrowed-addresses.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain
from typing import Final

from weftnet.ipam.address import Cidr, Range
from weftnet.ipam.allocator.context import Context
from weftnet.ipam.allocator.subnets import is_popular, subnet_of, unlikely_fixed
from weftnet.ipam.rangeset import RangeSet

#: Of a larger piece only the end is searched.
_RUN_MAX: Final = 4096
#: The smallest block that a borrower has to itself.
_BLOCK_MIN: Final = 8


def borrowable(
    context: Context, pool: Cidr, skipped: RangeSet, is_lost: Callable[[int], bool]
) -> list[int]:
    """List the addresses that this node may borrow, the safest first; only networks have any."""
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
    """Yield the addresses of ``pool`` that ``lenders`` own and should not use, the safest first."""
    ring = context.state.ring
    borrowers = sorted({ring.peer, *ring.peers(), *context.peers.known}.difference(lenders))
    runs = []
    for entry, piece in ring.all_pieces():
        if entry.peer in lenders and entry.free and piece.overlaps(pool):
            run = Range(max(piece.start, pool.start), min(piece.end, pool.end))
            used = max(piece.size - entry.free, 0)
            # the count of a piece that is larger than the subnet includes other networks
            runs.append((run, used if subnet.covers(piece) else min(used, run.size // 3)))
    for run, used in sorted(runs, key=lambda one: one[1] - one[0].size):
        # the owner allocates from an IP range in order
        order = [*dict.fromkeys(chain(unlikely_fixed([run], subnet), range(*run)))]
        theirs = order if pool == subnet else sorted(order)
        taken = set(theirs[: used + (run.size - used) // 4])
        for part in _downwards(run, borrowers, ring.peer):
            yield from sorted((one for one in part if one not in taken), key=is_popular)


def _downwards(run: Range, borrowers: list[int], peer: int) -> list[Iterable[int]]:
    """Return this peer's block in the upper half of a run, and then the rest, from their ends.

    Hosts get aligned blocks and allocate from their beginnings, so the end of any is used last.
    """
    start = max(run.start, run.end - _RUN_MAX)
    half = max((run.end - start) // 2, 1)
    size = max(half >> (len(borrowers) - 1).bit_length(), _BLOCK_MIN)
    top = run.end - borrowers.index(peer) * size % half
    bottom = max(top - size, start)
    return [reversed(range(bottom, top)), reversed([*range(top, run.end), *range(start, bottom)])]
