"""A RangeSet stores a set of IPv4 addresses as a sorted list of range boundaries.

The list is ``[start0, end0, start1, end1, …]``, and adjacent ranges are always joined. Therefore an
address x is in the set if the number of boundaries ``<= x`` is odd. A boundary takes four bytes.
An operation finds its place by binary search, however many addresses the set has.

Ref: docs/protocol/addresses.md#free-and-used-addresses; vectors ``ipam_space.json``.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator

from weftnet.ipam.address import Range


class RangeSet:
    """A set of addresses. The initial ``ranges`` may be unsorted, and may overlap."""

    __slots__ = ("_bounds",)

    def __init__(self, ranges: Iterable[Range] = ()) -> None:
        self._bounds = array("I")
        for run in ranges:
            self.add(run.start, run.end)

    def __bool__(self) -> bool:
        return bool(self._bounds)

    def __contains__(self, addr: int) -> bool:
        return bool(bisect_right(self._bounds, addr) & 1)

    def __iter__(self) -> Iterator[Range]:
        bounds = self._bounds
        return (Range(bounds[i], bounds[i + 1]) for i in range(0, len(bounds), 2))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, RangeSet) and self._bounds == other._bounds

    __hash__ = None  # type: ignore[assignment]

    @property
    def boundaries(self) -> list[int]:
        """Sorted list of boundaries."""
        return list(self._bounds)

    def add(self, start: int, end: int) -> None:
        """Add ``[start, end)``; some of these addresses may be in the set already."""
        if start >= end:
            return
        bounds = self._bounds
        low, high = bisect_left(bounds, start), bisect_right(bounds, end)
        new = array("I")
        if not low & 1:
            new.append(start)
        if not high & 1:
            new.append(end)
        bounds[low:high] = new

    def remove(self, start: int, end: int) -> None:
        """Remove ``[start, end)``; some of these addresses may be missing from the set."""
        if start >= end:
            return
        bounds = self._bounds
        low, high = bisect_left(bounds, start), bisect_right(bounds, end)
        new = array("I")
        if low & 1:
            new.append(start)
        if high & 1:
            new.append(end)
        bounds[low:high] = new

    def joined(self, ranges: Iterable[Range]) -> RangeSet:
        """Return a copy that also has ``ranges``."""
        copy = RangeSet()
        copy._bounds = self._bounds[:]
        for run in ranges:
            copy.add(*run)
        return copy

    def first_in(self, where: Range) -> int | None:
        """Return the lowest address inside ``where``; None if there is none."""
        bounds = self._bounds
        index = bisect_right(bounds, where.start)
        if index & 1:
            return where.start if where.start < where.end else None
        if index < len(bounds) and bounds[index] < where.end:
            return bounds[index]
        return None

    def first_except(self, where: Range, others: RangeSet) -> int | None:
        """Return the lowest address inside ``where`` that is not in ``others``, or None."""
        addr = self.first_in(where)
        while addr is not None and addr in others:
            start = others._bounds[bisect_right(others._bounds, addr)]
            addr = self.first_in(Range(start, where.end))
        return addr

    def clipped_except(self, where: Range, others: RangeSet) -> Iterator[Range]:
        """Yield the ranges inside ``where``, without the addresses in ``others``, in order."""
        for run in self.clipped(where):
            start = run.start
            for other in others.clipped(run):
                if start < other.start:
                    yield Range(start, other.start)
                start = other.end
            if start < run.end:
                yield Range(start, run.end)

    def clipped(self, where: Range) -> Iterator[Range]:
        """Yield the ranges inside ``where``, in order."""
        start, end = where
        if start >= end:
            return
        bounds = self._bounds
        index = bisect_right(bounds, start)
        if index & 1:
            yield Range(start, min(end, bounds[index]))
            index += 1
        while index < len(bounds) and bounds[index] < end:
            yield Range(bounds[index], min(end, bounds[index + 1]))
            index += 2

    def count_in(self, where: Range) -> int:
        """Count the addresses inside ``where``."""
        start, end = where
        if start >= end:
            return 0
        bounds = self._bounds
        low, high = bisect_right(bounds, start), bisect_left(bounds, end)
        inside = bounds[low:high]
        if low & 1:
            inside.insert(0, start)
        if high & 1:
            inside.append(end)
        return sum(inside[1::2]) - sum(inside[::2])

    def covers(self, where: Range) -> bool:
        """Return whether all addresses of ``where`` are in the set."""
        index = bisect_right(self._bounds, where.start)
        return where.start >= where.end or (bool(index & 1) and self._bounds[index] >= where.end)
