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
