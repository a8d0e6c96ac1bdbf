"""Addresses that rest, because other nodes may still attribute them to the pods that had them.

They are allocated and donated last. Unlike the quarantine of :mod:`weftnet.ipam.allocator.space`,
this holds across peers and restarts. It is a hint, so a rollback does not undo its changes.

Source of truth: docs/protocol/addresses.md#resting-addresses.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

from weftnet.ipam.address import Range
from weftnet.ipam.rangeset import RangeSet

REST_S: Final = 30.0


class Resting:
    """The ranges that rest; none unless ``is_enabled``. ``is_stored`` is false after a change."""

    def __init__(self, *, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self._queue: deque[tuple[float, Range]] = deque()
        #: The ranges as of the last call of a method.
        self.ranges = RangeSet()
        self.is_stored = True

    def begin(self, ranges: Iterable[Range], now: float) -> None:
        """Let ranges rest from now on."""
        for one in ranges if self._is_enabled else ():
            self.at(now).add(*one)
            self._queue.append((now + REST_S, one))
            self.is_stored = False

    def at(self, now: float) -> RangeSet:
        """Return the ranges that still rest."""
        queue, count = self._queue, len(self._queue)
        while queue and queue[0][0] <= now:
            queue.popleft()
        if len(queue) != count:
            self.ranges = RangeSet(one for _, one in queue)
            self.is_stored = False
        return self.ranges
