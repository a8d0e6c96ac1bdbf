"""The addresses that containers have had on this host, each with its last container's name.

Clients on other hosts keep running while a container restarts, and many resolve its name only once.
So a container gets its own former address back, and any other container gets that address last.

The list is stored with the commit that frees the address. It is only a hint, so a rollback does not
undo its changes.

Ref: docs/protocol/addresses.md#former-addresses.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from weftnet.ipam.address import Range
from weftnet.ipam.rangeset import RangeSet
from weftnet.ipam.store import LastUse

#: Maximum number of addresses that are remembered: four times the ports of a Linux bridge.
FORMER_MAX: Final = 4096


class FormerAddresses:
    """The last use of each former address. An entry stays while its address is in use again."""

    def __init__(self, stored: Mapping[int, LastUse]) -> None:
        #: The entries by address, the oldest first.
        self.by_age = dict(sorted(stored.items(), key=lambda entry: entry[1]))
        self.ranges = RangeSet(Range(addr, addr + 1) for addr in stored)
        #: The entries that have changed since the last commit; None stands for a removal.
        self.unstored: dict[int, LastUse | None] = {}

    def add(self, addr: int, name: str) -> None:
        """Record the end of a use. If ``name`` is "", the address keeps the name that it has."""
        newest = next(reversed(self.by_age.values()), LastUse())
        before = self.by_age.pop(addr, LastUse())
        self.by_age[addr] = self.unstored[addr] = LastUse(newest.serial + 1, name or before.name)
        self.ranges.add(addr, addr + 1)
        if len(self.by_age) > FORMER_MAX:
            del self.by_age[oldest := next(iter(self.by_age))]
            self.ranges.remove(oldest, oldest + 1)
            self.unstored[oldest] = None

    def of(self, name: str) -> list[int]:
        """List the addresses that a container of this name had last, the newest first."""
        return [addr for addr, use in reversed(self.by_age.items()) if use.name == name]
