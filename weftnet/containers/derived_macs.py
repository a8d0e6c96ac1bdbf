"""Derives MAC addresses from IP addresses, so that a new container needs no announcement. Sans-IO.

The first half of a derived MAC address comes from the peer's name. The second half comes from the
container's *ring address*: its IPv4 address as the IPAM ring records it. No two addresses of a host
therefore share a MAC address. A MAC address also never moves to another host, so the routers never
have to be notified of such a move.

An announcement (gratuitous ARP or neighbour advertisement) replaces what neighbours have cached for
an IP address. It is unnecessary only if they can have cached nothing but the derived MAC address.
That is so if the IP address was never used, or if its last holder had the derived MAC address. In
case of doubt, the address is announced.

Ref: docs/protocol/floods.md#mac-addresses.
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
from weftnet.ipam.store import IpamChange

#: Maximum number of ranges in each of the two sets of a :class:`History`. A set that grows larger
#: is emptied. The limit is needed because containers can fragment a set by using addresses that
#: are not theirs.
RANGES_MAX: Final = 4096

_Bound = Annotated[int, msgspec.Meta(ge=0, le=ADDRESS_MAX)]


class History(msgspec.Struct, frozen=True):
    """The ranges that were never used, and those last used with their derived MAC addresses."""

    unused: tuple[tuple[_Bound, _Bound], ...] = ()
    derived: tuple[tuple[_Bound, _Bound], ...] = ()


class DerivedMacs:
    """The derived MAC addresses for this peer's part of the allocation range, on ``bridge``.

    The object also keeps the history that shows which addresses need no announcement. In the
    methods, ``addr`` is a ring address as an integer.
    """

    def __init__(self, name: PeerName, bridge: str, mapping: AddressMapping) -> None:
        digest = hashlib.sha256(name.octets).digest()
        #: The first half of each derived MAC address: unicast, and locally administered.
        self.prefix = bytes([digest[0] & 0xFC | 2]) + digest[1:3]
        #: While False, new containers get random MAC addresses and are announced.
        self.enabled = False
        self._bridge = bridge
        self._mapping = mapping
        self._owned = RangeSet()
        self._unused = RangeSet()
        self._derived = RangeSet()
        #: Ring addresses that were in one of the two sets above when they were allocated, and that
        #: are not attached yet.
        self._allocated: set[int] = set()

    # --- attachments -----------------------------------------------------------------------------

    def choose(
        self, bridge: str, addresses: Iterable[Interface], taken: Collection[str]
    ) -> str | None:
        """Return the MAC address for a new interface; None if the kernel is to choose one.

        ``taken`` has the MAC addresses of other interfaces. The derived MAC address may be among
        them, because an interface keeps its MAC address even if it gives up the IP address.
        """
        if bridge != self._bridge:
            return None
        macs = (self._mac(addr) for _, addr in self._in_own_space(addresses))
        return next((mac for mac in macs if mac not in taken), None)

    def is_derived(self, mac: str | None, addresses: Iterable[Interface]) -> bool:
        """Return whether a MAC address is derived from one of the addresses."""
        return any(self._mac(addr) == mac for _, addr in self._in_own_space(addresses))

    def needing_no_announcement(
        self, bridge: str, mac: str | None, addresses: Iterable[Interface]
    ) -> tuple[Interface, ...]:
        """Return the addresses that no neighbour can have cached with another MAC address."""
        if bridge != self._bridge:
            return ()
        return tuple(
            address
            for address, addr in self._in_own_space(addresses)
            if self._mac(addr) == mac and self._is_certain(addr)
        )

    def attached(self, record: Attachment, *, announced: bool) -> None:
        """Record an attachment. ``announced`` is true if it has sent all needed announcements."""
        for addr in {addr for _, addr in self._in_own_space(record.addresses)}:
            is_certain = announced or self._is_certain(addr)
            self.forget([addr])
            if is_certain and (record.bridge, record.mac) == (self._bridge, self._mac(addr)):
                self._derived.add(addr, addr + 1)

    def _in_own_space(self, addresses: Iterable[Interface]) -> Iterator[tuple[Interface, int]]:
        """Yield the addresses in this peer's part of the range, each with its ring address."""
        for address in addresses:
            ring_address = self._mapping.ring_address(address)
            if ring_address is not None and int(ring_address.ip) in self._owned:
                yield address, int(ring_address.ip)

    def _mac(self, addr: int) -> str:
        return (self.prefix + addr.to_bytes(4)[1:]).hex(":")

    def _is_certain(self, addr: int) -> bool:
        return addr in self._allocated or addr in self._unused or addr in self._derived

    # --- the history -----------------------------------------------------------------------------

    def forget(self, addrs: Iterable[int]) -> None:
        """Forget the history of these ring addresses, so that their next holders are announced."""
        for addr in addrs:
            self._allocated.discard(addr)
            for known in (self._unused, self._derived):
                if addr in known:
                    known.remove(addr, addr + 1)
                    _bound(known)

    def apply(self, change: IpamChange) -> None:
        """Update the history after a change in the allocator.

        Other plugins use the allocator too, with any MAC address. The history of an address is
        therefore lost if the address is allocated and freed without an attachment.
        """
        self.forget([each for each in change.addrs_gone if each not in self._derived])
        for allocation in change.allocations:
            if self._is_certain(allocation.addr):
                self.forget([allocation.addr])
                self._allocated.add(allocation.addr)

    def set_owned(self, ranges: Iterable[Range]) -> list[Range]:
        """Set this peer's part of the allocation range.

        Return the ranges that this peer no longer owns and that were never used.
        """
        before, self._owned = self._owned, RangeSet(ranges)
        lost = [part for each in before for part in before.clipped_except(each, self._owned)]
        unused = [part for each in lost for part in self._unused.clipped(each)]
        for start, end in lost:
            self._unused.remove(start, end)
            self._derived.remove(start, end)
        return unused

    def add_unused(self, ranges: Iterable[Range]) -> None:
        """Record that ranges which this peer is about to own were never used."""
        universe = self._mapping.universe
        first, last = int(universe.network_address), int(universe.broadcast_address)
        for start, end in ranges:
            offered = Range(max(start, first), min(end, last + 1, ADDRESS_MAX))
            for part in RangeSet([offered]).clipped_except(offered, self._owned):
                self._unused.add(*part)
        _bound(self._unused)

    def history(self) -> History:
        """Return the history for the node's next run. Any later allocation invalidates it."""
        return History(tuple(self._unused), tuple(self._derived))

    def restore(self, history: History, records: Iterable[Attachment]) -> None:
        """Replace the history, leaving out addresses that are attached with another MAC address."""
        self._unused = RangeSet(Range(*each) for each in history.unused)
        self._derived = RangeSet(Range(*each) for each in history.derived)
        self._allocated.clear()
        for record in records:
            addrs = [
                int(each.ip) for each in map(self._mapping.ring_address, record.addresses) if each
            ]
            self.forget(addr for addr in addrs if self._mac(addr) != record.mac)


def _bound(known: RangeSet) -> None:
    if len(known.boundaries) > 2 * RANGES_MAX:
        known.clear()
