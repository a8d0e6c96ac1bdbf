"""The reader of all intakes of an event loop.

A :class:`Reader` keeps a reader per descriptor registered: that costs 0.7 µs per event on uvloop,
while a new wait for each batch costs 14-20 µs. An intake gets further turns while there is more to
read. Without traffic nothing runs.

An intake reads a descriptor's error like a frame, and then pauses. The code that repairs the
descriptor calls :meth:`Reader.rewatch`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import Final

from weftnet.base.readiness import Readiness
from weftnet.router.pipeline.intake import Intake, Turn

#: Turns before the event loop gets a look at its other work.
TURNS_MAX: Final = 64
#: An intake that is readable again within this time is busy and reads whole batches.
BUSY_S: Final = 100e-6
#: Pause of an intake after an error, unless its descriptor is repaired earlier.
REST_S: Final = 1.0


class Reader:
    """The reader of intakes on the event loop that calls :meth:`start`."""

    def __init__(self, intakes: Sequence[Intake]) -> None:
        self._intakes = tuple(intakes)
        self._paused: set[Intake] = set()
        self._watched: dict[Intake, Readiness] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._last_s = 0.0

    def start(self) -> None:
        """Begin to watch all descriptors that are not paused."""
        self._loop = asyncio.get_running_loop()
        for intake in self._intakes:
            intake.pool.on_refill = self._watch
        self._watch()

    def stop(self) -> None:
        """Stop watching all descriptors."""
        self._paused.update(self._intakes)
        self.rewatch()

    def rewatch(self) -> None:
        """Watch the intakes' present descriptors, after some were replaced or repaired."""
        for intake in list(self._watched):
            self._unwatch(intake)
        self._watch()

    def pause(self, intake: Intake) -> None:
        """Stop reading an intake until :meth:`resume`."""
        self._paused.add(intake)
        if intake in self._watched:
            self._unwatch(intake)

    def resume(self, intake: Intake) -> None:
        """Read a paused intake again."""
        self._paused.discard(intake)
        self._watch()

    def _watch(self) -> None:
        if self._loop is None:
            return
        for intake in self._intakes:
            fd = intake.fileno()
            if fd >= 0 and intake not in self._watched and self._open(intake):
                readiness = self._watched[intake] = Readiness(fd)
                self._loop.add_reader(readiness.fileno(), self._on_readable, intake)

    def _unwatch(self, intake: Intake) -> None:
        readiness = self._watched.pop(intake)
        if self._loop is not None:
            self._loop.remove_reader(readiness.fileno())
        readiness.close()

    def _rest(self, intake: Intake) -> None:
        if self._loop is not None and intake in self._watched:
            self._unwatch(intake)
            self._loop.call_later(REST_S, self._watch)

    def _open(self, intake: Intake) -> bool:
        return intake not in self._paused and intake.pool.free > 0

    def _on_readable(self, intake: Intake) -> None:
        """Give a readable intake its turns.

        A single frame is passed on before any further system call, which would delay the next hop
        if it shares this core. An intake that is readable again at once is busy, and then reads
        whole batches.
        """
        burst = time.monotonic() - self._last_s < BUSY_S
        turn = Turn.EMPTY
        for _ in range(TURNS_MAX):
            turn = intake.turn(burst=burst)
            if turn is not Turn.MORE or not burst:
                break
        if turn is Turn.FAILED:
            self._rest(intake)
        self._last_s = time.monotonic()
        if not intake.pool.free and intake in self._watched:
            self._unwatch(intake)  # back-pressure: the kernel's queue holds the rest
