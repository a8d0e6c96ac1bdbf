"""Clocks that are passed as arguments, so that tests can set the time.

They give monotonic time only; wall-clock time belongs to reports and logs.
"""

from __future__ import annotations

import time
from typing import Protocol


class Clock(Protocol):
    """A source of monotonic time."""

    def now(self) -> float:
        """Return the seconds since an arbitrary, fixed moment; they never decrease."""
        ...


class MonotonicClock:
    """The machine's CLOCK_MONOTONIC."""

    def now(self) -> float:
        """Return the seconds since the machine started, without the time it was suspended."""
        return time.monotonic()


class FakeClock:
    """A clock for tests that moves only when :meth:`advance` is called."""

    def __init__(self, start_s: float = 1000.0) -> None:
        self._now_s = start_s

    def now(self) -> float:
        """Return the current time of this clock."""
        return self._now_s

    def advance(self, seconds: float) -> None:
        """Move the clock forward. Raises ValueError for a negative step."""
        if seconds < 0:
            raise ValueError("time does not go back")
        self._now_s += seconds
