"""This module indexes the subnets and gateways of named networks for the allocator.

The subnet of an *isolated* network is reserved for that network's containers. The module also ranks
addresses by how likely users are to choose them as fixed addresses, so that allocation avoids them.

Ref: docs/protocol/addresses.md#named-networks.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from weftnet.base.names import PeerName
from weftnet.contract.networks import NamedNetwork
from weftnet.ipam.address import Cidr, Range
from weftnet.ipam.rangeset import RangeSet

#: Last octets that people like to give to a container.
_POPULAR: Final = frozenset(
    (
        *range(36),
        42,
        *range(50, 56),
        *range(100, 116),
        *range(127, 131),
        *range(200, 211),
        *range(240, 256),
        *range(0, 256, 5),
        *range(0, 256, 11),
    )
)
_CACHED_MAX: Final = 64
#: No allocation range contains this address, and a RangeSet cannot store it.
_BROADCAST: Final = 0xFFFFFFFF


def subnet_of(network: NamedNetwork) -> Cidr:
    """Return a network's subnet in the allocator's form."""
    return Cidr(int(network.subnet.network_address), network.subnet.prefixlen)


class NamedSubnets:
    """An index of the networks of all hosts. Isolated ones overlap only after a partition."""

    def __init__(self, networks: Iterable[NamedNetwork] = ()) -> None:
        self._isolated: dict[Cidr, NamedNetwork] = {}
        self.gateways = RangeSet()
        for network in networks:
            if network.isolated and not (network.conflict and subnet_of(network) in self._isolated):
                self._isolated[subnet_of(network)] = network
            if network.gateway is not None and int(network.gateway) < _BROADCAST:
                self.gateways.add(int(network.gateway), int(network.gateway) + 1)
        self._lengths = sorted({network.prefix_len for network in self._isolated}, reverse=True)
        self._others: dict[Range, RangeSet] = {}

    def around(self, where: Range) -> NamedNetwork | None:
        """Return the smallest isolated network that contains all of ``where``."""
        for length in self._lengths:
            subnet = _widened(where.start, length)
            if subnet in self._isolated and subnet.range.covers(where):
                return self._isolated[subnet]
        return None

    def of_host(self, name: PeerName) -> dict[Range, NamedNetwork]:
        """Return the isolated networks that a host has, by subnet."""
        return {
            subnet.range: network
            for subnet, network in self._isolated.items()
            if name in network.hosts
        }

    def allocated_for(self, address: Cidr) -> NamedNetwork | None:
        """Return the isolated network in whose subnet or ``ip_range`` an address was allocated."""
        return self.around(_widened(*address).range) if self._isolated else None

    def others_in(self, where: Range) -> RangeSet:
        """Return the isolated subnets that a request for ``where`` must stay out of."""
        if (found := self._others.get(where)) is None:
            if len(self._others) >= _CACHED_MAX:
                self._others.clear()
            subnets = (subnet.range for subnet in self._isolated)
            inside = RangeSet(
                subnet for subnet in subnets if subnet.overlaps(where) and not subnet.covers(where)
            )
            found = self._others[where] = inside
        return found

    def intruded_by(self, address: Cidr) -> NamedNetwork | None:
        """Return the isolated network around ``address``, if their prefix lengths differ."""
        if _widened(*address) in self._isolated:
            return None
        return self.around(Range(address.addr, address.addr + 1))


def is_popular(addr: int) -> bool:
    """Return whether people like to give an address with this last octet to a container."""
    return addr % 256 in _POPULAR


def unlikely_fixed(free: list[Range], subnet: Range) -> Iterator[int]:
    """Yield the addresses of ``free`` that users are unlikely to choose as fixed, the best first.

    A Compose file may give some containers fixed addresses. Its containers start in any order, so
    an automatic address could take a fixed one before its container has started. That can happen in
    any part of the subnet, because each host allocates from a different part.
    """
    middle = Range(subnet.start + min(16, subnet.size // 2), subnet.end - 3)
    for run in free:
        yield from (addr for addr in range(*run) if not is_popular(addr) and middle.contains(addr))
    # Users count upwards from the second address, since the gateway usually has the first.
    first = subnet.start + 1
    fallback = [
        addr for run in free for addr in range(*run) if addr % 256 % 10 and addr % 256 < 253
    ]
    yield from sorted(
        fallback, key=lambda addr: (addr >= middle.start, addr == first, addr), reverse=True
    )


def _widened(addr: int, length: int) -> Cidr:
    return Cidr(addr >> 32 - length << 32 - length, length)
