"""Deadlines by key for the mesh core, and rate limits by source."""

from __future__ import annotations

import enum
import heapq
import itertools
from collections import OrderedDict
from collections.abc import Hashable, Iterator
from typing import Generic, TypeVar

_Key = TypeVar("_Key", bound=Hashable)


class Timers(Generic[_Key]):
    """Deadlines by key. Setting a key again replaces its deadline."""

    def __init__(self) -> None:
        self._when: dict[_Key, float] = {}
        self._heap: list[tuple[float, int, _Key]] = []
        self._count = itertools.count()

    def __contains__(self, key: _Key) -> bool:
        return key in self._when

    def set(self, key: _Key, when: float) -> None:
        """Set the deadline of ``key``."""
        self._when[key] = when
        heapq.heappush(self._heap, (when, next(self._count), key))

    def set_by(self, key: _Key, when: float) -> None:
        """Set the deadline of ``key`` unless the key has an earlier one already.

        Use this for deadlines that are often postponed: waking up too early costs less than a new
        entry each time.
        """
        armed = self._when.get(key)
        if armed is None or armed > when:
            self.set(key, when)

    def cancel(self, key: _Key) -> None:
        """Remove the deadline of ``key``, if there is one."""
        self._when.pop(key, None)

    def next_deadline(self) -> float | None:
        """Return the earliest deadline; None if there is none."""
        while self._heap and self._when.get(self._heap[0][2]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def due(self, now: float) -> Iterator[_Key]:
        """Remove and yield the keys whose deadline has passed, earliest first."""
        while (when := self.next_deadline()) is not None and when <= now:
            key = heapq.heappop(self._heap)[2]
            del self._when[key]
            yield key


class Due(enum.Enum):
    """The delayed and the periodic tasks of the mesh core."""

    GOSSIP = enum.auto()
    UPDATE = enum.auto()
    COLLECT = enum.auto()
    ROUTES = enum.auto()
    DIAL = enum.auto()
    LOOK_UP = enum.auto()
    DECIDE = enum.auto()


#: The core's deadlines: those of its tasks, and those of connections by their number.
CoreTimers = Timers[Due | int]


class RateLimits:
    """A rate limit for each source: ``burst`` actions at once, and one more every ``interval_s``.

    Beyond ``sources_max`` the source that was idle longest is evicted, and starts with a full
    burst when it comes back.
    """

    def __init__(self, burst: int, interval_s: float, sources_max: int) -> None:
        self._allowance_s = burst * interval_s
        self._interval_s = interval_s
        self._sources_max = sources_max
        self._full_at: OrderedDict[str, float] = OrderedDict()

    def allow(self, source: str, now: float) -> bool:
        """Count an action of ``source``; return False if it is over the limit."""
        full_at = max(self._full_at.get(source, now), now) + self._interval_s
        if full_at - now > self._allowance_s + self._interval_s / 2:
            return False
        self._full_at[source] = full_at
        self._full_at.move_to_end(source)
        if len(self._full_at) > self._sources_max:
            self._full_at.popitem(last=False)
        return True
