"""Reservations keep ranges of addresses out of automatic allocation, on Kubernetes.

A reserved address is neither allocated nor donated as part of a block, but it can be claimed.
Reservations are not gossiped: each node gets them from its cluster's API server.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from weftnet.ipam.address import Range
from weftnet.ipam.rangeset import RangeSet

_SUBNETS_MAX: Final = 64


class Reservations:
    """A set of reserved ranges, which may overlap.

    Unless the reservations are ``exclusive``, a request for a subnet that lies inside a reserved
    range is still served from that range. A node that does not use Kubernetes Leases makes such a
    request to give a pod one of the addresses that are reserved for the pod's namespace.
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
                reserved
                for reserved in self._ranges
                if reserved.overlaps(subnet) and (self._exclusive or not reserved.covers(subnet))
            )
        return found
