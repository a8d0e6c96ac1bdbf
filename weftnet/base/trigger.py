"""Wake-ups between tasks, for loops that reconcile when something has changed.

An :class:`anyio.Event` cannot be cleared. A loop must replace the event instead, and loses a
wake-up if it does so at the wrong moment. The two classes here implement the correct order.
"""

from __future__ import annotations

import asyncio
import math
from typing import Final

import anyio
import anyio.lowlevel

#: The resolution of uvloop's timers, which is added to each time-out. Otherwise a task could wake
#: just before its deadline, and would spin until the deadline.
_RESOLUTION_S: Final = 0.001


class Trigger:
    """A flag by which other code requests another round (iteration) of one task's loop.

    A request is kept until the task waits, and many requests result in one round. A request during
    a round causes a further round, because the running round may have read the old state.

    Nearly every message and timer goes through a trigger, so the class uses asyncio's futures
    directly. An anyio event and a cancel scope for each round would cost more than most rounds.
    """

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: list[asyncio.Future[None]] = []

    def set(self) -> None:
        """Request a round."""
        self._is_set = True
        for waiter in self._waiters:
            _wake(waiter)

    def is_set(self) -> bool:
        """Return whether a round is requested."""
        return self._is_set

    def clear(self) -> None:
        """Drop a pending request; the caller is about to read the state anyway."""
        self._is_set = False

    async def wait(self, timeout_s: float | None = None, *, debounce_s: float = 0.0) -> bool:
        """Wait for a request and clear it; return False if none came within ``timeout_s``.

        ``debounce_s`` delays the return after a request, so that further requests share the round.
        """
        if self._is_set or (timeout_s is not None and timeout_s <= 0):
            await anyio.lowlevel.checkpoint()
        else:
            await self._sleep(math.inf if timeout_s is None else timeout_s)
        if not self._is_set:
            return False
        if debounce_s:
            await anyio.sleep(debounce_s)
        self.clear()
        return True

    async def _sleep(self, seconds: float) -> None:
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        self._waiters.append(waiter)
        timer = None
        if seconds < math.inf:
            timer = loop.call_later(seconds + _RESOLUTION_S, _wake, waiter)
        try:
            await waiter
        finally:
            self._waiters.remove(waiter)
            if timer is not None:
                timer.cancel()


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


class Notification:
    """A broadcast that wakes all tasks that are waiting. It is not kept for tasks that wait later.

    Waiters test their condition in a loop, as with a condition variable.
    """

    def __init__(self) -> None:
        self._event: anyio.Event | None = None

    def notify_all(self) -> None:
        """Wake the tasks that wait."""
        if self._event is not None:
            self._event.set()
            self._event = None

    async def wait(self) -> None:
        """Wait for the next notification."""
        if self._event is None:
            self._event = anyio.Event()
        await self._event.wait()
