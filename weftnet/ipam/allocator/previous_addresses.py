"""The addresses that holders had before, so that a holder gets the same one again if it is free.

Other hosts know a container by its address, and containers know the bridge's address as their
gateway. The memory is only a hint and not stored: the ring and the holdings decide.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from weftnet.ipam.address import Range
from weftnet.ipam.store import Holding

#: The number of holders remembered; the one that released an address longest ago is forgotten
#: first.
HOLDERS_MAX: Final = 16_384
_ADDRS_MAX: Final = 8
#: Addresses released within this time are given back together.
_TOGETHER_S: Final = 5.0


class PreviousAddresses:
    """The released addresses of each holder."""

    def __init__(self) -> None:
        # with the time of the last release; the address to give again first comes first
        self._known: OrderedDict[str, tuple[float, tuple[int, ...]]] = OrderedDict()

    def note(self, released: Holding, now: float) -> None:
        """Remember an address that its holder gives back.

        If several addresses are released together, the first one is preferred later, else the last
        one.
        """
        when, addrs = self._known.pop(released.ident, (now, ()))
        others = tuple(addr for addr in addrs if addr != released.addr)
        together = now - when < _TOGETHER_S
        addrs = (*others, released.addr) if together else (released.addr, *others)
        self._known[released.ident] = (now, addrs[:_ADDRS_MAX])
        if len(self._known) > HOLDERS_MAX:
            self._known.popitem(last=False)

    def inside(self, ident: str, where: Range) -> list[int]:
        """List the addresses that ``ident`` had inside ``where``, the preferred one first."""
        known = self._known.get(ident)
        return [addr for addr in known[1] if where.contains(addr)] if known else []
