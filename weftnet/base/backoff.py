"""Exponential back-off between attempts. Sans-IO: the caller does the waiting."""

from __future__ import annotations

import random


class Backoff:
    """Delays that double from ``first_s`` to ``max_s``.

    With ``rng`` each delay is shortened by up to half at random, so that many nodes do not retry at
    the same moment.
    """

    def __init__(self, first_s: float, max_s: float, rng: random.Random | None = None) -> None:
        self._first_s = self._next_s = first_s
        self._max_s = max_s
        self._rng = rng

    def next_delay(self) -> float:
        """Return the seconds to wait before the next attempt."""
        delay_s, self._next_s = self._next_s, min(2 * self._next_s, self._max_s)
        return delay_s if self._rng is None else delay_s * self._rng.uniform(0.5, 1.0)

    def reset(self) -> None:
        """Start again with the shortest delay."""
        self._next_s = self._first_s
