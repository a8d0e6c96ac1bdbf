"""A limit on the time that control spends on a page which anybody may request."""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable
from typing import Final

import anyio

#: The pause after making the page, as a multiple of the CPU time that it took.
_PAUSE_FACTOR: Final = 9
_PAUSE_MAX_S: Final = 3.0


class PacedPage:
    """A page that takes a tenth of the CPU time at most, and is never older than its request.

    All requests that arrive during a pause get the same page.
    """

    def __init__(self, make: Callable[[], Awaitable[bytes]]) -> None:
        self._make = make
        self._lock = anyio.Lock()
        self._page = b""
        self._begun_at = self._next_at = -math.inf

    async def get(self) -> bytes:
        """Return the page."""
        asked_at = time.monotonic()
        async with self._lock:
            if self._begun_at <= asked_at:
                await anyio.sleep(max(0.0, self._next_at - time.monotonic()))
                begun_at, cpu_s = time.monotonic(), time.thread_time()
                self._page = await self._make()
                pause_s = min(_PAUSE_FACTOR * (time.thread_time() - cpu_s), _PAUSE_MAX_S)
                self._begun_at, self._next_at = begun_at, time.monotonic() + pause_s
            return self._page
