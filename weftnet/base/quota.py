"""A limited resource that several clients share, so that none can use it up. Sans-IO."""

from __future__ import annotations

from collections import Counter


class Quota:
    """``total`` units, of which a client may hold no more than stay free.

    One greedy client gets half, and n greedy ones leave 1/(n + 1) for all others. So the shares
    need no number of clients, and an idle system still gives much to one.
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
