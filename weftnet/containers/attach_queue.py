"""The order of concurrent attaches: the oldest first, and only a few at a time.

An attach has several steps, each of which waits for a worker thread or the kernel. If all attaches
took turns step by step, all would finish last; on a node that is short of CPU time, after their
timeouts. So an attach needs one of a few slots, which go to the oldest that waits. It holds none
while it waits for something that takes no CPU time: for an address from a peer, or for the disk,
whose flushes the waiting attaches share.
"""

from __future__ import annotations

import heapq
import itertools
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

import anyio

from weftnet.base.errors import RequestCancelledError

#: Enough for calls of the kernel to overlap with other work.
SLOTS: Final = 4
#: The caller needs time after the last slot, too: for its record, and for a pod's policies.
_MARGIN: Final = 8.0


class AttachQueue:
    """The slots of one node. ``clock`` is that of the callers' cancel scopes."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.clock = clock
        #: How long the last attach has held its last slot.
        self.last_duration_s = 0.0
        self._free = SLOTS
        self._numbers = itertools.count()
        self._waiting: list[tuple[float, int, anyio.Event]] = []

    def ticket(self, arrived_at: float | None = None) -> Ticket:
        """Return the place of an attach that was requested at this time, by default now."""
        return Ticket(self, self.clock() if arrived_at is None else arrived_at)

    async def acquire(self, arrived_at: float) -> bool:
        """Take a slot, before all that arrived later; return whether none was free."""
        if self._free:
            self._free -= 1
            return False
        granted = anyio.Event()
        heapq.heappush(self._waiting, (arrived_at, next(self._numbers), granted))
        try:
            await granted.wait()
        except BaseException:
            if granted.is_set():
                self.release()
            granted.set()  # so release() skips it
            raise
        return True

    def release(self) -> None:
        """Pass a slot on to the oldest attach that waits."""
        while self._waiting:
            *_, granted = heapq.heappop(self._waiting)
            if not granted.is_set():
                granted.set()
                return
        self._free += 1


class Ticket:
    """The place of one attach in the queue."""

    def __init__(self, queue: AttachQueue, arrived_at: float) -> None:
        self._queue = queue
        self._arrived_at = arrived_at
        self._waited_s = 0.0

    @asynccontextmanager
    async def slot(self, *, is_last: bool = False) -> AsyncIterator[None]:
        """Hold a slot for some steps; those of the last one create the interface.

        Raises:
            RequestCancelledError: the waits for slots took most of the caller's time, and the rest
                is too short. Work and undo would only take the time of those that can still finish.
        """
        queue = self._queue
        asked_at = queue.clock()
        has_waited = await queue.acquire(self._arrived_at)
        try:
            begun_at = queue.clock()
            self._waited_s += begun_at - asked_at
            left_s = anyio.current_effective_deadline() - begun_at
            if has_waited and left_s < min(self._waited_s, _MARGIN * queue.last_duration_s):
                raise RequestCancelledError(
                    "the node is too busy with earlier containers; try again, or give it more CPU"
                )
            yield
            if is_last:
                queue.last_duration_s = queue.clock() - begun_at
        finally:
            queue.release()
