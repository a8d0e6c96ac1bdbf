"""A fake clock whose time the test sets."""

from __future__ import annotations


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
