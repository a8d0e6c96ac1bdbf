"""The addresses whose last use on this host began with a claim: their containers may come back.

They are allocated and donated last. The list is a hint, so a rollback does not undo its changes.

Source of truth: docs/protocol/addresses.md#fixed-addresses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from weftnet.ipam.address import Range
from weftnet.ipam.rangeset import RangeSet

#: Twice the number of ports that a bridge can have.
FIXED_MAX: Final = 2048


class FixedAddresses:
    """The fixed addresses, in use or not. ``is_stored`` is false after a change."""

    def __init__(self, stored: Iterable[int] = ()) -> None:
        #: Address → the ident that claimed it, or "" after a restart; the oldest claim comes first.
        self.by_age = dict.fromkeys(list(stored)[-FIXED_MAX:], "")
        self.ranges = RangeSet(Range(addr, addr + 1) for addr in self.by_age)
        self.is_stored = True

    def add(self, addr: int, ident: str, is_used: Callable[[int], bool]) -> None:
        """Record a claim; at the limit, forget the oldest address, if possible an unused one."""
        if addr not in self.by_age:
            if len(self.by_age) == FIXED_MAX:
                unused = (one for one in self.by_age if not is_used(one))
                self.discard(next(unused, next(iter(self.by_age))))
            self.ranges.add(addr, addr + 1)
            self.is_stored = False
        self.by_age.pop(addr, None)
        self.by_age[addr] = ident

    def discard(self, addr: int) -> None:
        """Forget an address, if it is a fixed one."""
        if addr in self.by_age:
            del self.by_age[addr]
            self.ranges.remove(addr, addr + 1)
            self.is_stored = False
