"""A freed address may have a cooldown, during which it is allocated and donated last.

On Kubernetes that applies to every address, because other nodes may still attribute it to the pod
that had it. Elsewhere it applies to the addresses of containers, whose clients may still use them.

The quarantine of :mod:`weftnet.ipam.allocator.space` is not enough for these cases, because it
neither survives a restart nor prevents a donation to another peer. The cooldown is only a hint, so
it is not restored when the allocator rolls back a failed commit.

Ref: docs/protocol/addresses.md#cooldown.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

from weftnet.ipam.address import Range
from weftnet.ipam.rangeset import RangeSet

#: The cooldown on Kubernetes.
COOLDOWN_S: Final = 30.0
#: The cooldown on any other host. It covers the time that a host takes to start its containers.
HOST_COOLDOWN_S: Final = 600.0


class Cooldown:
    """The ranges that are in their cooldown.

    ``is_stored`` is false if the ranges have changed since they were last written to the store.
    """

    def __init__(self, *, in_cluster: bool) -> None:
        self._in_cluster = in_cluster
        self._queue: deque[tuple[float, Range]] = deque()
        #: The ranges as of the last call of :meth:`add` or :meth:`at`; some may have expired.
        self.ranges = RangeSet()
        self.is_stored = True

    def begin(self, ranges: Iterable[Range], now: float) -> None:
        """On Kubernetes, start the cooldown of ``ranges``, whoever has used them."""
        self.add(ranges if self._in_cluster else (), now)

    def add(self, ranges: Iterable[Range], now: float) -> None:
        """Start the cooldown of ``ranges``."""
        until = now + (COOLDOWN_S if self._in_cluster else HOST_COOLDOWN_S)
        for run in ranges:
            self.at(now).add(*run)
            self._queue.append((until, run))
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
