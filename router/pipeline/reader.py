"""Polls the sources of the pipelines from the event loop, when their descriptors are readable.

The descriptors stay registered with the event loop, which is much cheaper than a new wait for each
batch. Without traffic, nothing runs.

A source pauses after an error on its descriptor. The code that repairs the descriptor calls
:meth:`Reader.rewatch` to end the pause.
"""

from __future__ import annotations

import asyncio
import select
import time
from collections.abc import Sequence
from functools import partial
from typing import Final

from weftnet.base.readiness import readiness_of
from weftnet.router.pipeline.sources import Poll, Source

#: Maximum number of polls in a row, before the event loop gets to do its other work.
POLLS_MAX: Final = 64
#: A source that is readable again within this time is busy and reads whole batches.
BUSY_S: Final = 100e-6
#: Pause of a source after an error, unless its descriptor is repaired earlier.
ERROR_PAUSE_S: Final = 1.0


class Reader:
    """Reads a set of sources. Each source is read only while its pool has a free batch."""

    def __init__(self, sources: Sequence[Source]) -> None:
        self._loop = asyncio.get_running_loop()
        self._sources = list(sources)
        self._is_running = False
        self._watched: dict[Source, select.epoll] = {}
        self._last_s = 0.0

    def add(self, source: Source) -> None:
        """Add a source to the set."""
        self._sources.append(source)
        self._watch(source)

    def start(self) -> None:
        """Begin to read."""
        self._is_running = True
        self.rewatch()

    def stop(self) -> None:
        """Stop reading. Frames then queue in the kernel."""
        self._is_running = False
        self.rewatch()

    def rewatch(self) -> None:
        """Register the sources' descriptors again, after some were replaced or repaired."""
        for source in self._sources:
            self._unwatch(source)
            self._watch(source)

    def _watch(self, source: Source) -> None:
        if not self._is_running or source in self._watched:
            return
        if not source.pool.free:  # Back-pressure: frames queue in the kernel meanwhile.
            source.pool.when_free(partial(self._watch, source))
        elif (fd := source.fileno()) >= 0:
            readiness = self._watched[source] = readiness_of(fd)
            self._loop.add_reader(readiness.fileno(), self._on_readable, source)

    def _unwatch(self, source: Source) -> None:
        if (readiness := self._watched.pop(source, None)) is not None:
            self._loop.remove_reader(readiness.fileno())
            readiness.close()

    def _on_readable(self, source: Source) -> None:
        """Poll a readable source.

        When traffic is light, one frame is read and forwarded, and no second read is tried. That
        system call would delay the receiving application if it runs on the same CPU. A source that
        is readable again within BUSY_S counts as busy, and reads whole batches.
        """
        burst = time.monotonic() - self._last_s < BUSY_S
        poll = Poll.EMPTY
        for _ in range(POLLS_MAX):
            poll = source.poll(burst=burst)
            if poll is not Poll.MORE or not burst:
                break
        self._last_s = time.monotonic()
        if poll is Poll.FAILED:
            self._unwatch(source)
            self._loop.call_later(ERROR_PAUSE_S, self._watch, source)
        elif not source.pool.free:
            self._unwatch(source)
            self._watch(source)  # This waits for a free batch.
