"""The address plan, which derives a container's IPv4 and IPv6 addresses from its ring address.

The IPAM ring is the table of which peer owns which part of the allocation range. It records only
IPv4 addresses and subnets, the *ring addresses* and *ring subnets*. The *mapped address* of a ring
address is an IPv6 address: the first 96 bits of the network's prefix, followed by the 32 bits of
the ring address. IPv6 therefore needs no ring and no consensus of its own.

A network may also have subnets outside the range or prefix: see :mod:`weftnet.base.custom_subnets`.

Ref: docs/protocol/addresses.md#ipv6.
"""

from __future__ import annotations

from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
)
from typing import Final, overload

import msgspec

from weftnet.base.custom_subnets import CustomSubnets, ipv4_in, ipv6_in
from weftnet.base.errors import OptionError
from weftnet.base.ip import Address, Family, Interface, Network

#: The number of bits that a mapped address takes from the prefix.
PREFIX_BITS: Final = 96
#: The values of ``--ip-families``.
FAMILIES: Final = {
    "ipv4": (Family.IPV4,),
    "ipv6": (Family.IPV6,),
    "both": (Family.IPV4, Family.IPV6),
}
_RANGE6: Final = "--ipalloc-range6"
_EXAMPLE: Final = "fd00:32::/56"
_LOW_32_BITS: Final = 0xFFFFFFFF
#: Blocks that a prefix must not overlap: reserved, link-local and multicast addresses. The first
#: block contains ::1 and the IPv4-mapped addresses.
_UNUSABLE: Final = tuple(map(IPv6Network, ("::/8", "fe80::/10", "ff00::/8")))


class AddressPlan(msgspec.Struct, frozen=True):
    """The network's IPv6 prefix, if it has one, and the families that a container gets."""

    prefix: IPv6Network | None = None
    families: tuple[Family, ...] = (Family.IPV4,)
    custom: CustomSubnets = msgspec.field(default_factory=CustomSubnets)

    def addresses(self, ring_address: IPv4Interface) -> tuple[Interface, ...]:
        """Return the addresses that an interface gets for a ring address, IPv4 first."""
        return tuple(
            ring_address if each is Family.IPV4 else self.mapped(ring_address)
            for each in self.families
        )

    def networks(self, ring_subnet: IPv4Network) -> tuple[Network, ...]:
        """Return the subnet of each IP family in which the containers of a ring subnet are."""
        return tuple(
            ring_subnet if each is Family.IPV4 else self.mapped(ring_subnet)
            for each in self.families
        )

    def ranges(self, ring_subnet: IPv4Network) -> tuple[Network, ...]:
        """Return the range, the prefix or both, which no other network of a host may overlap."""
        found = {Family.IPV4: ring_subnet, Family.IPV6: self.prefix}
        return tuple(filter(None, map(found.get, self.families)))

    @overload
    def mapped(self, ring_address: IPv4Interface) -> IPv6Interface: ...
    @overload
    def mapped(self, ring_address: IPv4Address) -> IPv6Address: ...
    @overload
    def mapped(self, ring_address: IPv4Network) -> IPv6Network: ...
    def mapped(self, ring_address: IPv4Address | IPv4Network) -> IPv6Address | IPv6Network:
        """Return the IPv6 address or subnet that corresponds to a ring address or ring subnet.

        Raises:
            ValueError: the network has no prefix.
        """
        if self.prefix is None:
            raise ValueError("the network has no IPv6 prefix")
        if self.custom.ipv6 and (custom := self._in_custom_subnet(ring_address)) is not None:
            return custom
        base = int(self.prefix.network_address)
        if isinstance(ring_address, IPv4Network):
            return IPv6Network(
                (base | int(ring_address.network_address), PREFIX_BITS + ring_address.prefixlen)
            )
        if isinstance(ring_address, IPv4Interface):
            return IPv6Interface(
                (base | int(ring_address.ip), PREFIX_BITS + ring_address.network.prefixlen)
            )
        return IPv6Address(base | int(ring_address))

    def _in_custom_subnet(
        self, ring_address: IPv4Address | IPv4Network
    ) -> IPv6Address | IPv6Network | None:
        first, length = _first_and_length(ring_address)
        if (pair := self.custom.pair_of(first)) is None or length < pair[0].prefixlen:
            return None
        subnet, subnet6 = pair
        address = ipv6_in(subnet6, IPv4Address(int(first)))
        length = subnet6.prefixlen if length == subnet.prefixlen else PREFIX_BITS + length
        if isinstance(ring_address, IPv4Network):
            return IPv6Network((int(address), length), strict=False)
        return (
            IPv6Interface((address, length)) if isinstance(ring_address, IPv4Interface) else address
        )

    @overload
    def ring_address(self, address: Interface) -> IPv4Interface | None: ...
    @overload
    def ring_address(self, address: Address) -> IPv4Address | None: ...
    def ring_address(self, address: Address) -> IPv4Address | None:
        """Return the ring address of a mapped IPv6 address, or None for any other IPv6 address.

        An IPv4 address is returned unchanged. If the IPv6 address has a prefix length below 96,
        such as /64, the result has the prefix length 0. In a custom IPv6 subnet, the result instead
        gets the prefix length of the network's IPv4 subnet.
        """
        if isinstance(address, IPv4Address):
            return address
        value = int(first := _first_and_length(address)[0])
        if (pair := self.custom.pair_of(first)) is not None:
            found = ipv4_in(*pair, IPv6Address(value))
            if found is not None and isinstance(address, IPv6Interface):
                return IPv4Interface((found, pair[0].prefixlen))
            return found
        if not self._is_in_prefix(value):
            return None
        if isinstance(address, IPv6Interface):
            length = max(address.network.prefixlen - PREFIX_BITS, 0)
            return IPv4Interface((value & _LOW_32_BITS, length))
        return IPv4Address(value & _LOW_32_BITS)

    def ring_subnet(self, subnet: Network) -> IPv4Network | None:
        """Return the ring subnet of a mapped IPv6 subnet, or None for any other IPv6 subnet.

        An IPv4 subnet is returned unchanged.
        """
        if isinstance(subnet, IPv4Network):
            return subnet
        if (pair := self.custom.pair_of(subnet.network_address)) is not None:
            return pair[0] if subnet == pair[1] else None
        value, length = int(subnet.network_address), subnet.prefixlen - PREFIX_BITS
        if not self._is_in_prefix(value) or length < 0:
            return None
        return IPv4Network((value & _LOW_32_BITS, length))

    def _is_in_prefix(self, address: int) -> bool:
        """Return whether an IPv6 address begins with the same 96 bits as the network's prefix."""
        prefix = self.prefix
        return prefix is not None and address & ~_LOW_32_BITS == int(prefix.network_address)


def _first_and_length(given: Address | Network) -> tuple[Address, int]:
    if isinstance(given, IPv4Network | IPv6Network):
        return given.network_address, given.prefixlen
    if isinstance(given, IPv4Interface | IPv6Interface):
        return given.ip, given.network.prefixlen
    return given, given.max_prefixlen


#: The plan of a network without an IPv6 prefix.
IPV4_ONLY: Final = AddressPlan()


def parse_plan(range6: str, families: str = "") -> AddressPlan:
    """Parse ``--ipalloc-range6`` and ``--ip-families``; either may be "".

    Raises:
        OptionError: a value is invalid, or ``families`` includes IPv6 and ``range6`` is empty.
    """
    prefix = _parse_prefix(range6.strip()) if range6.strip() else None
    name = families.strip().lower() or ("ipv4" if prefix is None else "both")
    if name not in FAMILIES:
        raise OptionError("--ip-families", f"{families[:64]!r} is not one of {', '.join(FAMILIES)}")
    if prefix is None and name != "ipv4":
        raise OptionError("--ip-families", f"{name} needs a prefix; give {_RANGE6}, as {_EXAMPLE}")
    return AddressPlan(prefix, FAMILIES[name])


def _parse_prefix(text: str) -> IPv6Network:
    try:
        if "/" not in text or "%" in text:
            raise ValueError
        given = IPv6Interface(text)
    except ValueError:
        problem = f"{text[:64]!r} is not an IPv6 prefix; write one as {_EXAMPLE}"
        raise OptionError(_RANGE6, problem) from None
    prefix = given.network
    if prefix.prefixlen > PREFIX_BITS:
        problem = f"is too long, since addresses need 32 bits; give a /{PREFIX_BITS} or shorter"
    elif given.ip != prefix.network_address:
        problem = f"has host bits set; write {prefix}"
    elif any(map(prefix.overlaps, _UNUSABLE)):
        problem = f"has special addresses; give a unique local or global prefix, as {_EXAMPLE}"
    else:
        return prefix
    raise OptionError(_RANGE6, f"{text} {problem}")
