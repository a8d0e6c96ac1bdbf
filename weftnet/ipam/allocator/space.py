"""Space tracks the addresses that this node owns in the ring, and which of them are allocated.

Each owned address is either allocated (in the code: *ours*) or *free*.

A freed address is *quarantined* for a while. It counts as free and can be donated, but this node
allocates it only if no other address is free, and then takes the oldest first. Weave Net reuses a
freed address at once, so hosts with a stale cache entry for the former container talk to the new
one. Free addresses that are not quarantined are *fresh*.

Some free addresses are *withheld*: they are neither allocated nor donated, because another host may
use them (:mod:`weftnet.ipam.allocator.hold_down`). They still count as free.

Ref: docs/protocol/addresses.md#free-and-used-addresses; vectors ``ipam_space.json``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator

from weftnet.base.errors import LocalProtocolError
from weftnet.ipam.address import Range, biggest_aligned, format_address
from weftnet.ipam.allocator.journal import Journal
from weftnet.ipam.rangeset import RangeSet


class Space:
    """The addresses that this node owns. Every step is recorded in ``journal``."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._ours = RangeSet()
        self._free = RangeSet()
        self._fresh = RangeSet()
        # The end of each address's quarantine. The queue may also contain stale entries.
        self._quarantined: dict[int, float] = {}
        self._queue: deque[tuple[float, int]] = deque()
        #: Addresses that are neither allocated nor donated, whether free or not.
        self.withheld = RangeSet()
        #: Number of allocated addresses.
        self.ours_total = 0

    def is_ours(self, addr: int) -> bool:
        """Return whether an address is allocated."""
        return addr in self._ours

    def is_free(self, addr: int) -> bool:
        """Return whether this node owns an address and has not allocated it."""
        return addr in self._free

    def free_in(self, where: Range) -> int:
        """Count the free addresses inside ``where``."""
        return self._free.count_in(where)

    def first_used(self, ranges: Iterable[Range]) -> int | None:
        """Return the lowest allocated address inside the first of ``ranges`` that has any."""
        for one in ranges:
            if (found := self._ours.first_in(one)) is not None:
                return found
        return None

    def used_in(self, where: Range) -> list[int]:
        """List the allocated addresses inside ``where``."""
        return [addr for run in self._ours.clipped(where) for addr in range(*run)]

    # --- one address -----------------------------------------------------------------------------

    def allocate(self, where: Range, now: float, skipped: RangeSet | None = None) -> int | None:
        """Allocate the lowest free address inside ``where`` that is not quarantined.

        If all free addresses are quarantined, allocate the one that was freed first. Return None if
        none is free. Addresses in ``skipped`` do not count.
        """
        self._end_quarantine(now)
        for run in self._fresh.clipped_except(where, skipped) if skipped else (where,):
            if (addr := self._fresh.first_except(run, self.withheld)) is not None:
                break
        else:
            addr = self._oldest_quarantined(where, skipped or RangeSet())
        if addr is not None:
            self._take(addr)
        return addr

    def fresh_runs(self, where: Range, now: float, skipped: RangeSet) -> list[Range]:
        """List the free runs in ``where`` that are not quarantined, withheld or ``skipped``."""
        self._end_quarantine(now)
        return list(self._fresh.clipped_except(where, skipped.joined(self.withheld.clipped(where))))

    def claim(self, addr: int) -> None:
        """Allocate a specific address. Raises LocalProtocolError if it is not free."""
        if addr not in self._free:
            raise LocalProtocolError(f"Address {format_address(addr)} is not free to claim")
        self._take(addr)

    def free(self, addr: int, quarantine_until: float, now: float) -> None:
        """Free and quarantine an address. Raises LocalProtocolError if it is not allocated."""
        if addr not in self._ours:
            raise LocalProtocolError(f"Address {format_address(addr)} is not ours")
        self._end_quarantine(now)
        self._journal.record(self._raw_take, addr)
        self._raw_free(addr)
        if quarantine_until > now:
            self._fresh.remove(addr, addr + 1)
            self._quarantined[addr] = quarantine_until
            self._queue.append((quarantine_until, addr))

    def _take(self, addr: int) -> None:
        self._journal.record(self._raw_free, addr)
        self._raw_take(addr)

    def _raw_take(self, addr: int) -> None:
        self._free.remove(addr, addr + 1)
        if self._quarantined.pop(addr, None) is None:
            self._fresh.remove(addr, addr + 1)
        self._ours.add(addr, addr + 1)
        self.ours_total += 1

    def _raw_free(self, addr: int) -> None:
        self._ours.remove(addr, addr + 1)
        self._free.add(addr, addr + 1)
        self._fresh.add(addr, addr + 1)
        self.ours_total -= 1

    def _end_quarantine(self, now: float) -> None:
        queue = self._queue
        while queue and (queue[0][0] <= now or self._quarantined.get(queue[0][1]) != queue[0][0]):
            until, addr = queue.popleft()
            if self._quarantined.get(addr) == until:
                del self._quarantined[addr]
                self._fresh.add(addr, addr + 1)

    def _oldest_quarantined(self, where: Range, skipped: RangeSet) -> int | None:
        return next(
            (
                addr
                for until, addr in self._queue
                if where.contains(addr)
                and self._quarantined.get(addr) == until
                and addr not in self.withheld
                and addr not in skipped
            ),
            None,
        )

    # --- ranges ----------------------------------------------------------------------------------

    def add(self, gained: Range) -> None:
        """Add a range of free addresses, which must not be owned already."""
        self._journal.record(self._raw_drop, gained)
        self._raw_add(gained)

    def drop(self, lost: Range) -> None:
        """Remove a range that is no longer owned. Raises LocalProtocolError if it is not free."""
        if not self._free.covers(lost):
            raise LocalProtocolError(f"{lost} is not free to drop")
        self._journal.record(self._raw_add, lost)
        self._raw_drop(lost)

    def _raw_add(self, gained: Range) -> None:
        self._free.add(*gained)
        self._fresh.add(*gained)

    def _raw_drop(self, lost: Range) -> None:
        self._free.remove(*lost)
        self._fresh.remove(*lost)
        for addr in [one for one in self._quarantined if lost.contains(one)]:
            del self._quarantined[addr]

    def spare_runs(self, where: Range, kept: RangeSet | None) -> Iterator[Range]:
        """Yield the free runs inside ``where`` that are neither withheld nor ``kept``."""
        withheld = kept.joined(self.withheld.clipped(where)) if kept else self.withheld
        return self._free.clipped_except(where, withheld)

    def biggest_to_donate(self, where: Range, kept: RangeSet | None = None) -> Range | None:
        """Return the block to donate to a peer that requests ``where``; None if nothing is free.

        The block is free and aligned, holds at most half of the free addresses there (rounded up),
        and is taken from the upper side.
        """
        best: Range | None = None
        count = 0
        for run in self.spare_runs(where, kept):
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

    def blocks(self, where: Range, size: int, kept: RangeSet | None = None) -> Iterator[Range]:
        """Yield free, aligned blocks of ``size``, a power of two, inside ``where``.

        Only the first and the last such block of each run of free addresses are yielded.
        """
        for start, end in self.spare_runs(where, kept):
            first = (start + size - 1) // size * size
            last = (end - size) // size * size
            if start <= first <= last:
                yield Range(first, first + size)
                if last != first:
                    yield Range(last, last + size)
