"""On Kubernetes, a freed address has a cooldown, during which it is allocated and donated last.

Other nodes may still attribute the address to the pod that had it. The quarantine of
:mod:`weftnet.ipam.allocator.space` is not enough for that case, because it neither survives a
restart nor prevents a donation to another peer. The cooldown is only a hint, so it is not restored
when the allocator rolls back a failed commit.

Ref: docs/protocol/addresses.md#cooldown.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

from weftnet.ipam.address import Range
from weftnet.ipam.rangeset import RangeSet

COOLDOWN_S: Final = 30.0


class Cooldown:
    """The ranges that are in their cooldown. There are none unless ``is_enabled``.

    ``is_stored`` is false if the ranges have changed since they were last written to the store.
    """

    def __init__(self, *, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self._queue: deque[tuple[float, Range]] = deque()
        #: The ranges as of the last call of :meth:`begin` or :meth:`at`; some may have expired.
        self.ranges = RangeSet()
        self.is_stored = True

    def begin(self, ranges: Iterable[Range], now: float) -> None:
        """Start the cooldown of ``ranges``."""
        for run in ranges if self._is_enabled else ():
            self.at(now).add(*run)
            self._queue.append((now + COOLDOWN_S, run))
            self.is_stored = False

    def at(self, now: float) -> RangeSet:
        """Return the ranges that are still in their cooldown at the time ``now``."""
        queue, count = self._queue, len(self._queue)
        while queue and queue[0][0] <= now:
            queue.popleft()
        if len(queue) != count:
            self.ranges = RangeSet(run for _, run in queue)
            self.is_stored = False
        return self.ranges
