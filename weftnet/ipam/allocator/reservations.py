"""Reserved ranges, which are neither allocated nor donated in blocks, but can be claimed.

Reservations are not gossiped: each node gets them from its cluster.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from weftnet.ipam.address import Range
from weftnet.ipam.rangeset import RangeSet

_SUBNETS_MAX: Final = 64


class Reservations:
    """A set of reserved ranges, which may overlap.

    Unless they are ``exclusive``, a range serves the requests for a subnet inside it. That is how
    nodes without Leases get the addresses of a namespace.
    """

    def __init__(self, ranges: Iterable[Range] = (), *, exclusive: bool = False) -> None:
        self._ranges = list(ranges)
        self._exclusive = exclusive
        self._skipped: dict[Range, RangeSet] = {}

    def skipped_in(self, subnet: Range) -> RangeSet:
        """Return the addresses that a request for ``subnet`` must not get."""
        if (found := self._skipped.get(subnet)) is None:
            if len(self._skipped) >= _SUBNETS_MAX:
                self._skipped.clear()
            found = self._skipped[subnet] = RangeSet(
                one
                for one in self._ranges
                if one.overlaps(subnet) and (self._exclusive or not one.covers(subnet))
            )
        return found
