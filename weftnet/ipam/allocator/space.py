"""The addresses that this node owns: those handed out (*ours*) and the *free* ones, disjoint.

A freed address rests: it counts as free and can be given to other peers, but is handed out here
only if there is no other free address. The one that has rested longest comes first. Weave Net hands
it out at once, so hosts that still have the former holder in a cache talk to the new one.

Some free addresses are *withheld*: they are not given out, here or to other peers, because another
host may use them (:mod:`ipam.allocator.contest`). They still count as free.

Source of truth: docs/protocol/addresses.md#free-and-used-addresses; vectors ``ipam_space.json``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator

from weftnet.base.errors import LocalProtocolError
from weftnet.ipam.address import Range, biggest_aligned, format_address, merge_adjacent
from weftnet.ipam.allocator.journal import Journal
from weftnet.ipam.rangeset import RangeSet


class Space:
    """The addresses that this node owns. Every step is noted in ``journal``."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._ours = RangeSet()
        self._free = RangeSet()
        self._fresh = RangeSet()
        # the time until which an address rests; the line may hold addresses that no longer rest
        self._resting: dict[int, float] = {}
        self._line: deque[tuple[float, int]] = deque()
        #: Addresses that are not given out, whether free or not.
        self.withheld = RangeSet()
        #: Number of addresses handed out.
        self.ours_total = 0

    @property
    def ours_boundaries(self) -> list[int]:
        """Boundaries of the addresses handed out."""
        return self._ours.boundaries

    @property
    def free_boundaries(self) -> list[int]:
        """Boundaries of the free addresses."""
        return self._free.boundaries

    def is_ours(self, addr: int) -> bool:
        """Return whether an address is handed out."""
        return addr in self._ours

    def is_free(self, addr: int) -> bool:
        """Return whether this node owns an address and has not handed it out."""
        return addr in self._free

    def free_in(self, where: Range) -> int:
        """Count the free addresses inside ``where``."""
        return self._free.count_in(where)

    def first_used(self, ranges: Iterable[Range]) -> int | None:
        """Return the lowest address handed out inside the first of ``ranges`` that has any."""
        for one in ranges:
            if (found := self._ours.first_in(one)) is not None:
                return found
        return None

    def used_in(self, where: Range) -> list[int]:
        """List the addresses handed out inside ``where``."""
        return [addr for run in self._ours.clipped(where) for addr in range(*run)]

    def owned_ranges(self) -> list[Range]:
        """List the ranges of all owned addresses, adjacent ones joined."""
        return merge_adjacent(sorted([*self._ours, *self._free]))

    # --- one address -----------------------------------------------------------------------------

    def allocate(self, where: Range, now: float) -> int | None:
        """Hand out the lowest free address inside ``where`` that does not rest.

        If all free addresses rest, hand out the one that has rested longest. Return None if none is
        free.
        """
        self._wake(now)
        addr = self._fresh.first_except(where, self.withheld)
        if addr is None:
            addr = self._longest_resting(where)
        if addr is not None:
            self._take(addr)
        return addr

    def claim(self, addr: int) -> None:
        """Hand out a certain address. Raises LocalProtocolError if it is not free."""
        if addr not in self._free:
            raise LocalProtocolError(f"Address {format_address(addr)} is not free to claim")
        self._take(addr)

    def free(self, addr: int, rest_until: float, now: float) -> None:
        """Take an address back, to rest. Raises LocalProtocolError if it is not handed out."""
        if addr not in self._ours:
            raise LocalProtocolError(f"Address {format_address(addr)} is not ours")
        self._wake(now)
        self._journal.note(self._raw_take, addr)
        self._raw_free(addr)
        if rest_until > now:
            self._fresh.remove(addr, addr + 1)
            self._resting[addr] = rest_until
            self._line.append((rest_until, addr))

    def _take(self, addr: int) -> None:
        self._journal.note(self._raw_free, addr)
        self._raw_take(addr)

    def _raw_take(self, addr: int) -> None:
        self._free.remove(addr, addr + 1)
        if self._resting.pop(addr, None) is None:
            self._fresh.remove(addr, addr + 1)
        self._ours.add(addr, addr + 1)
        self.ours_total += 1

    def _raw_free(self, addr: int) -> None:
        self._ours.remove(addr, addr + 1)
        self._free.add(addr, addr + 1)
        self._fresh.add(addr, addr + 1)
        self.ours_total -= 1

    def _wake(self, now: float) -> None:
        line = self._line
        while line and (line[0][0] <= now or self._resting.get(line[0][1]) != line[0][0]):
            until, addr = line.popleft()
            if self._resting.get(addr) == until:
                del self._resting[addr]
                self._fresh.add(addr, addr + 1)

    def _longest_resting(self, where: Range) -> int | None:
        return next(
            (
                addr
                for until, addr in self._line
                if where.contains(addr)
                and self._resting.get(addr) == until
                and addr not in self.withheld
            ),
            None,
        )

    # --- ranges ----------------------------------------------------------------------------------

    def add(self, gained: Range) -> None:
        """Add a range of free addresses, which must not be owned already."""
        self._journal.note(self._raw_drop, gained)
        self._raw_add(gained)

    def drop(self, lost: Range) -> None:
        """Remove a range that is no longer owned. Raises LocalProtocolError if it is not free."""
        if not self._free.covers(lost):
            raise LocalProtocolError(f"{lost} is not free to drop")
        self._journal.note(self._raw_add, lost)
        self._raw_drop(lost)

    def _raw_add(self, gained: Range) -> None:
        self._free.add(*gained)
        self._fresh.add(*gained)

    def _raw_drop(self, lost: Range) -> None:
        self._free.remove(*lost)
        self._fresh.remove(*lost)
        for addr in [one for one in self._resting if lost.contains(one)]:
            del self._resting[addr]

    def biggest_to_give(self, where: Range) -> Range | None:
        """Return the block to give to a peer that asks for ``where``; None if nothing is free.

        The block is free and aligned, holds at most half of the free addresses there (rounded up),
        and is taken from the upper side.
        """
        best: Range | None = None
        count = 0
        for run in self._free.clipped_except(where, self.withheld):
            count += run.size
            if best is None or run.size >= best.size:
                block = biggest_aligned(run)
                if best is None or block.size >= best.size:
                    best = block
        if best is None:
            return None
        if best.size > count // 2:
            return Range(best.start + best.size // 2, best.end)
        return best

    def blocks(self, where: Range, size: int) -> Iterator[Range]:
        """Yield free, aligned blocks of ``size``, a power of two, inside ``where``.

        They are the first and the last block of each free run.
        """
        for start, end in self._free.clipped_except(where, self.withheld):
            first = (start + size - 1) // size * size
            last = (end - size) // size * size
            if start <= first <= last:
                yield Range(first, first + size)
                if last != first:
                    yield Range(last, last + size)
