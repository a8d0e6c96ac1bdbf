"""Delays between attempts to reach an API server that fails. Sans-IO."""

from __future__ import annotations

import random
from typing import Final

FIRST_S: Final = 0.5
MAX_S: Final = 30.0
#: The longest delay that a server may ask for.
_ASKED_MAX_S: Final = 120.0


class Backoff:
    """Random delays that double from 0.5 s to 30 s.

    Each is shortened by up to half at random, so that a thousand nodes do not ask at once.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._next_s = FIRST_S

    def failed(self, asked_s: float = 0.0) -> float:
        """Return the seconds to wait after a failure; ``asked_s`` is what the server asked for."""
        delay_s, self._next_s = self._next_s, min(2 * self._next_s, MAX_S)
        return max(delay_s * self._rng.uniform(0.5, 1.0), min(asked_s, _ASKED_MAX_S))

    def succeeded(self) -> None:
        """Start again with the shortest delay."""
        self._next_s = FIRST_S
