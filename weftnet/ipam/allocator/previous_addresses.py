"""Each ident's previous addresses, so that it gets the same one again if that is free.

Other hosts know a container by its address, and containers know the bridge's address as their
gateway. This history is only a hint and is not persisted: the ring and the allocations decide.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from weftnet.ipam.address import Range
from weftnet.ipam.store import Allocation

#: The number of idents tracked; the one that released an address longest ago is evicted first.
IDENTS_MAX: Final = 16_384
_ADDRS_MAX: Final = 8
#: Addresses released within this time count as released together.
_TOGETHER_S: Final = 5.0


class PreviousAddresses:
    """The released addresses of each ident."""

    def __init__(self) -> None:
        # with the time of the last release; the preferred address comes first
        self._known: OrderedDict[str, tuple[float, tuple[int, ...]]] = OrderedDict()

    def record(self, released: Allocation, now: float) -> None:
        """Record a released address.

        If several addresses are released together, the first one is preferred later, else the last
        one.
        """
        when, addrs = self._known.pop(released.ident, (now, ()))
        others = tuple(addr for addr in addrs if addr != released.addr)
        together = now - when < _TOGETHER_S
        addrs = (*others, released.addr) if together else (released.addr, *others)
        self._known[released.ident] = (now, addrs[:_ADDRS_MAX])
        if len(self._known) > IDENTS_MAX:
            self._known.popitem(last=False)

    def inside(self, ident: str, where: Range) -> list[int]:
        """List the addresses that ``ident`` had inside ``where``, the preferred one first."""
        known = self._known.get(ident)
        return [addr for addr in known[1] if where.contains(addr)] if known else []
