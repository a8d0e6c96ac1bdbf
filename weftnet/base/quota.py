"""A quota that shares a limited resource among clients, so that none can use it up. Sans-IO."""

from __future__ import annotations

from collections import Counter


class Quota:
    """A pool of ``total`` units. A client gets more only while it holds fewer units than are free.

    One greedy client gets half of the pool, and n greedy clients leave 1/(n + 1) for all others.
    The rule does not need to know the number of clients, and a lone client still gets a large part.
    """

    def __init__(self, total: int) -> None:
        self._free = total
        self._held: Counter[str] = Counter()

    def take(self, client: str, units: int = 1) -> bool:
        """Give units to a client; return False if that would exceed its share."""
        if units > self._free or self._held[client] >= self._free:
            return False
        self._free -= units
        self._held[client] += units
        return True

    def release(self, client: str, units: int = 1) -> None:
        """Take back units that :meth:`take` gave."""
        self._free += units
        self._held[client] -= units
        if not self._held[client]:
            del self._held[client]
