"""Timers: a table of deadlines by key, a task that waits for them, and rounding to common ticks."""

from __future__ import annotations

import heapq
import itertools
import math
import time
from collections.abc import Callable, Hashable, Iterator
from typing import Final

from weftnet.base.reconciler import keep_running
from weftnet.base.trigger import Trigger

#: The initial and the maximum delay before a failed timer task is restarted. With longer delays,
#: connections to peers would time out.
TIMERS_RETRY_S: Final = (0.1, 1.0)


def last_tick(when: float, tick_s: float, origin: float = 0.0) -> float:
    """Round ``when`` down to a tick. Ticks are ``tick_s`` apart, and one is at ``origin``.

    Waking the process costs more than sending a heartbeat. Rounding lets the heartbeats of many
    connections share one wake-up.
    """
    # Without the margin, floating-point error could move a time on a tick to the previous tick.
    return origin + math.floor((when - origin) / tick_s + 1e-4) * tick_s


def wall_clock_origin() -> float:
    """Return the monotonic time at which the wall clock was 0, as an origin that hosts share."""
    return time.monotonic() - time.time()


class Timers[Key: Hashable]:
    """Deadlines by key. Setting a key again replaces its deadline."""

    def __init__(self) -> None:
        self._when: dict[Key, float] = {}
        self._heap: list[tuple[float, int, Key]] = []
        self._count = itertools.count()

    def __contains__(self, key: Key) -> bool:
        return key in self._when

    def set(self, key: Key, when: float) -> None:
        """Set the deadline of ``key``."""
        self._when[key] = when
        heapq.heappush(self._heap, (when, next(self._count), key))

    def set_by(self, key: Key, when: float) -> None:
        """Set the deadline of ``key`` unless the key has an earlier one already.

        Use this for deadlines that are often postponed. Waking up too early costs less than adding
        a heap entry for every postponement.
        """
        armed = self._when.get(key)
        if armed is None or armed > when:
            self.set(key, when)

    def cancel(self, key: Key) -> None:
        """Remove the deadline of ``key``, if there is one."""
        self._when.pop(key, None)

    def next_deadline(self) -> float | None:
        """Return the earliest deadline; None if there is none."""
        while self._heap and self._when.get(self._heap[0][2]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def due(self, now: float) -> Iterator[Key]:
        """Remove and yield the keys whose deadline has passed, earliest first."""
        while (when := self.next_deadline()) is not None and when <= now:
            key = heapq.heappop(self._heap)[2]
            del self._when[key]
            yield key


class TimerTask[Key: Hashable]:
    """A task that calls ``on_due`` with a key and the current time when the key's deadline passes.

    A new deadline wakes the task only if it is earlier than all others. A key's deadline is never
    moved to a later time, so ``on_due`` may be called early, and must then set the deadline again.
    ``name`` names the task for :func:`~weftnet.base.reconciler.keep_running`.
    """

    def __init__(self, on_due: Callable[[Key, float], None], name: str) -> None:
        self._name = name
        self._on_due = on_due
        self._timers = Timers[Key]()
        self._rearm = Trigger()
        self._wakes_at = math.inf

    def set_by(self, key: Key, when: float) -> None:
        """Schedule a call of ``on_due`` for ``key`` at the monotonic time ``when``, or earlier."""
        self._timers.set_by(key, when)
        if when < self._wakes_at:
            self._rearm.set()

    async def run(self) -> None:
        """Call ``on_due`` for each due key until cancelled. A call that fails is repeated."""
        await keep_running(self._name, self._make_calls, retry_s=TIMERS_RETRY_S)

    async def _make_calls(self) -> None:
        while True:
            self._rearm.clear()
            deadline = self._timers.next_deadline()
            self._wakes_at = math.inf if deadline is None else deadline
            await self._rearm.wait(max(0.0, self._wakes_at - time.monotonic()))
            now = time.monotonic()
            errors = []
            for key in list(self._timers.due(now)):
                try:
                    self._on_due(key, now)
                except Exception as err:  # noqa: BLE001  the other due keys still need their calls
                    self._timers.set_by(key, now)
                    errors.append(err)
            if errors:
                raise errors[0]
