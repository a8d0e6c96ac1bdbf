"""Locks by key, which serialise the asynchronous work on one object without blocking other work."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio


class KeyedLocks:
    """Locks by key: calls for the same key run one after the other, in order of arrival.

    Calls for different keys run concurrently. A lock exists only while its key is in use.
    """

    def __init__(self) -> None:
        self._held: dict[str, tuple[anyio.Lock, int]] = {}

    def is_held(self, key: str) -> bool:
        """Return whether a task holds the lock of ``key`` or waits for it."""
        return key in self._held

    @asynccontextmanager
    async def hold(self, key: str) -> AsyncIterator[None]:
        """Hold the lock of ``key`` for the length of the block."""
        lock, users = self._held.get(key, (None, 0))
        if lock is None:
            lock = anyio.Lock()
        self._held[key] = (lock, users + 1)
        try:
            async with lock:
                yield
        finally:
            _, users = self._held[key]
            if users == 1:
                del self._held[key]
            else:
                self._held[key] = (lock, users - 1)
