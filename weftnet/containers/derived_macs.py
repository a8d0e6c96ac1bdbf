"""MAC addresses that are derived from addresses, so that a new container needs no announcement.

The first half of such a MAC address comes from the peer's name, the second from the address. So no
two addresses of a host share one, and none ever moves to another host, whose routers would have to
be told.

An announcement replaces what neighbours have cached. It is needless only if they can have nothing
but the derived MAC address: the address was never used, or its last holder had that one. Any
address about which this is not certain is announced. Without I/O.

Source of truth: docs/protocol/floods.md#mac-addresses.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Iterator
from typing import Annotated, Final

import msgspec

from weftnet.base.ip import Interface
from weftnet.base.names import PeerName
from weftnet.containers.records import Attachment
from weftnet.ipam.address import ADDRESS_MAX, Range
from weftnet.ipam.mapping import AddressMapping
from weftnet.ipam.rangeset import RangeSet
from weftnet.ipam.store import Change

#: A set of more ranges is emptied, since containers can fragment it by false claims.
RANGES_MAX: Final = 4096

_Bound = Annotated[int, msgspec.Meta(ge=0, le=ADDRESS_MAX)]


class History(msgspec.Struct, frozen=True):
    """The ranges that were never used, and those last used with their derived MAC addresses."""

    unused: tuple[tuple[_Bound, _Bound], ...] = ()
    derived: tuple[tuple[_Bound, _Bound], ...] = ()


class DerivedMacs:
    """The MAC addresses for a peer's own space on its own ``bridge``, and the history of that."""

    def __init__(self, name: PeerName, bridge: str, mapping: AddressMapping) -> None:
        digest = hashlib.sha256(name.octets).digest()
        #: The first half: unicast, and locally administered.
        self.prefix = bytes([digest[0] & 0xFC | 2]) + digest[1:3]
        #: While False, new containers get random MAC addresses and are announced.
        self.enabled = False
        self._bridge = bridge
        self._mapping = mapping
        self._owned = RangeSet()
        self._unused = RangeSet()
        self._derived = RangeSet()
        #: Numbers that have left these sets by their allocation, and are not attached yet.
        self._allocated: set[int] = set()

    # --- attachments -----------------------------------------------------------------------------

    def choose(
        self, bridge: str, addresses: Iterable[Interface], taken: Collection[str]
    ) -> str | None:
        """Return the MAC address for a new interface; None if the kernel is to choose one.

        ``taken`` are those of other interfaces, which may have given up the address since.
        """
        if bridge != self._bridge:
            return None
        macs = (self._mac(number) for _, number in self._numbers(addresses))
        return next((mac for mac in macs if mac not in taken), None)

    def is_derived(self, mac: str | None, addresses: Iterable[Interface]) -> bool:
        """Return whether a MAC address is derived from one of the addresses."""
        return any(self._mac(number) == mac for _, number in self._numbers(addresses))

    def needing_no_announcement(
        self, bridge: str, mac: str | None, addresses: Iterable[Interface]
    ) -> tuple[Interface, ...]:
        """Return those of the addresses that no neighbour can know at another MAC address."""
        if bridge != self._bridge:
            return ()
        return tuple(
            address
            for address, number in self._numbers(addresses)
            if self._mac(number) == mac and self._is_certain(number)
        )

    def attached(self, record: Attachment, *, announced: bool) -> None:
        """Note an attachment; ``announced``: it has sent the announcements that it needed."""
        for number in {number for _, number in self._numbers(record.addresses)}:
            is_certain = announced or self._is_certain(number)
            self.forget([number])
            if is_certain and (record.bridge, record.mac) == (self._bridge, self._mac(number)):
                self._derived.add(number, number + 1)

    def _numbers(self, addresses: Iterable[Interface]) -> Iterator[tuple[Interface, int]]:
        """Yield the addresses of our own space, each with its number."""
        for address in addresses:
            ring_address = self._mapping.ring_address(address)
            if ring_address is not None and int(ring_address.ip) in self._owned:
                yield address, int(ring_address.ip)

    def _mac(self, number: int) -> str:
        return (self.prefix + number.to_bytes(4)[1:]).hex(":")

    def _is_certain(self, number: int) -> bool:
        return number in self._allocated or number in self._unused or number in self._derived

    # --- the history -----------------------------------------------------------------------------

    def forget(self, numbers: Iterable[int]) -> None:
        """Have the next holders of these numbers announced."""
        for number in numbers:
            self._allocated.discard(number)
            for known in (self._unused, self._derived):
                if number in known:
                    known.remove(number, number + 1)
                    _bound(known)

    def apply(self, change: Change) -> None:
        """Follow the allocator. Other plugins use its addresses too, with any MAC address."""
        self.forget([each for each in change.addrs_gone if each not in self._derived])
        for allocation in change.allocations:
            if self._is_certain(allocation.addr):
                self.forget([allocation.addr])
                self._allocated.add(allocation.addr)

    def set_owned(self, ranges: Iterable[Range]) -> list[Range]:
        """Follow this peer's space; return the unused addresses that it has lost."""
        before, self._owned = self._owned, RangeSet(ranges)
        lost = [part for each in before for part in before.clipped_except(each, self._owned)]
        unused = [part for each in lost for part in self._unused.clipped(each)]
        for start, end in lost:
            self._unused.remove(start, end)
            self._derived.remove(start, end)
        return unused

    def add_unused(self, ranges: Iterable[Range]) -> None:
        """Note that addresses which are about to become ours were never used."""
        universe = self._mapping.universe
        first, last = int(universe.network_address), int(universe.broadcast_address)
        for start, end in ranges:
            offered = Range(max(start, first), min(end, last + 1, ADDRESS_MAX))
            for part in RangeSet([offered]).clipped_except(offered, self._owned):
                self._unused.add(*part)
        _bound(self._unused)

    def history(self) -> History:
        """Return what the next run may rely on, unless addresses are allocated before it."""
        return History(tuple(self._unused), tuple(self._derived))

    def restore(self, history: History, records: Iterable[Attachment]) -> None:
        """Replace the history, as far as the attachments agree with it."""
        self._unused = RangeSet(Range(*each) for each in history.unused)
        self._derived = RangeSet(Range(*each) for each in history.derived)
        self._allocated.clear()
        for record in records:
            ring_addresses = [
                int(each.ip) for each in map(self._mapping.ring_address, record.addresses) if each
            ]
            self.forget(
                ring_address
                for ring_address in ring_addresses
                if self._mac(ring_address) != record.mac
            )


def _bound(known: RangeSet) -> None:
    if len(known.boundaries) > 2 * RANGES_MAX:
        known.clear()
