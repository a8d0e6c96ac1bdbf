"""Helper that lets a test count and delay the flushes of a state file."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import anyio

from weftnet.state.store import StateStore


class Flushes:
    """Counts the transactions that SQLite commits from now on; each has one flush."""

    def __init__(self, state: StateStore) -> None:
        self.count = 0
        self._released = threading.Event()
        self._released.set()
        state._connection.set_trace_callback(self._trace)

    def _trace(self, statement: str) -> None:
        if statement == "COMMIT":
            self.count += 1
            self._released.wait(30)

    @contextmanager
    def held(self) -> Iterator[None]:
        """Let a flush hang until the end of the block."""
        self._released.clear()
        try:
            yield
        finally:
            self._released.set()


async def until(is_reached: Callable[[], object]) -> None:
    with anyio.fail_after(30):
        while not is_reached():  # noqa: ASYNC110
            await anyio.sleep(0.005)
