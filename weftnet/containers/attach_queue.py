"""The queue that lets a few attaches and detaches at a time work on interfaces, oldest first.

That work has several steps, each of which waits for a worker thread or the kernel. If all attaches
took turns step by step, every one of them would finish late, and no thread would be left for other
requests. An attach therefore needs one of a few slots, and a free slot goes to the oldest attach.

An attach holds no slot during waits that take no CPU time: for an address from a peer, or for the
disk, whose flushes the waiting attaches share. The queue refuses no request. A caller that wants to
stop waiting cancels its task.
"""

from __future__ import annotations

import heapq
import itertools
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import anyio

#: The number of slots. It is large enough for kernel calls to overlap with other work.
SLOTS: Final = 4


class AttachQueue:
    """The slots of one node."""

    def __init__(self) -> None:
        self._free = SLOTS
        self._sequence = itertools.count()
        self._waiting: list[tuple[float, int, anyio.Event]] = []
        self._busy_s = 0.0
        self._busy_since = 0.0

    def busy_s(self) -> float:
        """Return the total time during which at least one slot was taken."""
        return self._busy_s + (time.monotonic() - self._busy_since if self._free < SLOTS else 0)

    @asynccontextmanager
    async def slot(self, arrived_at: float) -> AsyncIterator[None]:
        """Hold a slot for a request that has arrived at this monotonic time."""
        await self.acquire(arrived_at)
        try:
            yield
        finally:
            self.release()

    async def acquire(self, arrived_at: float) -> None:
        """Wait for a slot. This request gets one before any request that arrived later."""
        if self._free == SLOTS:
            self._busy_since = time.monotonic()
        if self._free:
            self._free -= 1
            return
        granted = anyio.Event()
        heapq.heappush(self._waiting, (arrived_at, next(self._sequence), granted))
        try:
            await granted.wait()
        except BaseException:
            if granted.is_set():
                self.release()
            granted.set()  # so release() skips it
            raise

    def release(self) -> None:
        """Pass a slot on to the oldest attach that waits."""
        while self._waiting:
            *_, granted = heapq.heappop(self._waiting)
            if not granted.is_set():
                granted.set()
                return
        if self._free + 1 == SLOTS:
            self._busy_s = self.busy_s()
        self._free += 1
