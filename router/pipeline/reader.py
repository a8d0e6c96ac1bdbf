"""Reads sources on the event loop, and records who owns each source.

A source has one :class:`Owner` at a time, so its frames stay in order without a lock. The loop's
sources stay registered with it, which is much cheaper than a new wait for each batch. Without
traffic nothing runs.

After an error on its descriptor a source pauses. The code that repairs the descriptor calls
:meth:`Reader.rewatch`.
"""

from __future__ import annotations

import asyncio
import enum
import time
from collections.abc import Sequence
from functools import partial
from typing import Final

from weftnet.base.readiness import Readiness
from weftnet.router.pipeline.intake import Intake, Turn

#: Turns before the event loop gets a look at its other work.
TURNS_MAX: Final = 64
#: An intake that is readable again within this time is busy and reads whole batches.
BUSY_S: Final = 100e-6
#: Pause of an intake after an error, unless its descriptor is repaired earlier.
REST_S: Final = 1.0


class Owner(enum.Enum):
    """Who reads a source."""

    #: Frames queue in the kernel: before the start, after the stop, and after a thread's error.
    NOBODY = enum.auto()
    EVENT_LOOP = enum.auto()
    DIRECT_PATH = enum.auto()


class Reader:
    """Reads the sources that the event loop owns, as long as their pools have a free batch."""

    def __init__(self, intakes: Sequence[Intake]) -> None:
        self._loop = asyncio.get_running_loop()
        self._owners = dict.fromkeys(intakes, Owner.NOBODY)
        self._watched: dict[Intake, Readiness] = {}
        self._last_s = 0.0

    def start(self) -> None:
        """Give all sources without an owner to the event loop."""
        for intake, owner in self._owners.items():
            if owner is Owner.NOBODY:
                self.assign(intake, Owner.EVENT_LOOP)

    def stop(self) -> None:
        """Leave all sources without an owner."""
        for intake in self._owners:
            self.assign(intake, Owner.NOBODY)

    def assign(self, intake: Intake, owner: Owner) -> None:
        """Give a source to ``owner``. The previous owner must not be reading it."""
        self._owners[intake] = owner
        if owner is Owner.EVENT_LOOP:
            self._watch(intake)
        else:
            self._unwatch(intake)

    def rewatch(self) -> None:
        """Watch the sources' current descriptors, after some were replaced or repaired."""
        for intake in self._owners:
            self._unwatch(intake)
            self._watch(intake)

    def _watch(self, intake: Intake) -> None:
        if self._owners[intake] is not Owner.EVENT_LOOP or intake in self._watched:
            return
        if not intake.pool.free:  # back-pressure: frames queue in the kernel meanwhile
            intake.pool.when_free(1, partial(self._watch, intake))
        elif (fd := intake.fileno()) >= 0:
            readiness = self._watched[intake] = Readiness(fd)
            self._loop.add_reader(readiness.fileno(), self._on_readable, intake)

    def _unwatch(self, intake: Intake) -> None:
        if (readiness := self._watched.pop(intake, None)) is not None:
            self._loop.remove_reader(readiness.fileno())
            readiness.close()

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
        self._last_s = time.monotonic()
        if turn is Turn.FAILED:
            self._unwatch(intake)
            self._loop.call_later(REST_S, self._watch, intake)
        elif not intake.pool.free:
            self._unwatch(intake)
            self._watch(intake)  # waits for a free batch
