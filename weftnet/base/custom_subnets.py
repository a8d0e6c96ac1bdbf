"""The table of custom subnets: those that lie outside the allocation range or the IPv6 prefix.

The IPAM ring allocates only addresses of the allocation range (*ring addresses*). For a custom IPv4
subnet, a block of the range is therefore reserved: its *slot*. The addresses of the slot correspond
one to one to a part of the custom subnet, its *window*. Only the allocator sees the slot;
containers get the addresses of the window.

A custom IPv6 subnet needs no slot, because a container's IPv6 address takes its host bits from the
container's IPv4 address.

Ref: docs/protocol/networks.md#custom-subnets.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Final

import msgspec

from weftnet.base.ip import Address, Network

#: RFC 1918, shared address space (RFC 6598), and the blocks for tests (RFC 2544, RFC 5737).
_PRIVATE: Final = tuple(
    map(
        IPv4Network,
        (
            "10.0.0.0/8",
            "172.16.0.0/12",
            "192.168.0.0/16",
            "100.64.0.0/10",
            "198.18.0.0/15",
            "192.0.2.0/24",
            "198.51.100.0/24",
            "203.0.113.0/24",
        ),
    )
)
#: Unique local addresses (RFC 4193), and global ones, which need no NAT.
_USABLE6: Final = (IPv6Network("fc00::/7"), IPv6Network("2000::/3"))
_LOW_32_BITS: Final = 0xFFFFFFFF


def may_be_custom(subnet: Network) -> bool:
    """Return whether a subnet lies in one of the address blocks that custom subnets may use."""
    if isinstance(subnet, IPv4Network):
        return any(map(subnet.subnet_of, _PRIVATE))
    return any(map(subnet.subnet_of, _USABLE6))


class Slot(msgspec.Struct, frozen=True):
    """A block of the range (``ring_subnet``) that maps to the ``window`` of a custom ``subnet``."""

    subnet: IPv4Network
    window: IPv4Network
    ring_subnet: IPv4Network

    @property
    def offset(self) -> int:
        """The value to add to a ring address to get the corresponding address of the window."""
        return int(self.window.network_address) - int(self.ring_subnet.network_address)


class _Index[Value]:
    """A table for longest-prefix matches, whose keys are subnets of one IP family."""

    def __init__(self, values: Mapping[IPv4Network, Value] | Mapping[IPv6Network, Value]) -> None:
        self._values = {
            (int(key.hostmask), int(key.network_address)): value for key, value in values.items()
        }
        self._masks = sorted({mask for mask, _ in self._values})

    def at(self, address: Address) -> Value | None:
        """Return the value of the smallest subnet that contains ``address``, or None."""
        keys = ((mask, int(address) & ~mask) for mask in self._masks)
        return next((self._values[key] for key in keys if key in self._values), None)


class CustomSubnets:
    """A node's table of custom subnets.

    Only the code that manages the node's networks writes the table. ``slots`` has the slots of this
    host's networks. ``ipv6`` maps the IPv4 subnet of a network to its custom IPv6 subnet.
    """

    def __init__(self) -> None:
        self.replace((), {})

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, CustomSubnets):
            return NotImplemented
        return (self.slots, self.ipv6) == (other.slots, other.ipv6)

    def __hash__(self) -> int:
        return 0

    def replace(self, slots: Iterable[Slot], ipv6: Mapping[IPv4Network, IPv6Network]) -> None:
        """Replace the whole table."""
        self.slots, self.ipv6 = tuple(slots), dict(ipv6)
        self._by_address = _Index({each.subnet: each for each in self.slots})
        self._by_ring_address = _Index({each.ring_subnet: each for each in self.slots})
        self._pairs = _Index({ipv4: (ipv4, six) for ipv4, six in ipv6.items()})
        self._pairs6 = _Index({six: (ipv4, six) for ipv4, six in ipv6.items()})

    def slot_of(self, address: IPv4Address) -> Slot | None:
        """Return the slot of the custom subnet that contains ``address``, or None."""
        return self._by_address.at(address)

    def slot_with(self, ring_address: IPv4Address) -> Slot | None:
        """Return the slot that contains ``ring_address``, or None."""
        return self._by_ring_address.at(ring_address)

    def pair_of(self, address: Address) -> tuple[IPv4Network, IPv6Network] | None:
        """Return the IPv4 and the IPv6 subnet of the network that contains ``address``.

        The result is None unless that network has a custom IPv6 subnet.
        """
        return (self._pairs if address.version == 4 else self._pairs6).at(address)


def ipv6_in(subnet6: IPv6Network, address: IPv4Address) -> IPv6Address:
    """Return the address in a custom IPv6 subnet that corresponds to an IPv4 address."""
    return IPv6Address(int(subnet6.network_address) | int(address) & int(subnet6.hostmask))


def ipv4_in(subnet: IPv4Network, subnet6: IPv6Network, address: IPv6Address) -> IPv4Address | None:
    """Invert :func:`ipv6_in`: return the address in ``subnet`` that maps to ``address``, if any."""
    mask = int(subnet6.hostmask)
    value = int(subnet.network_address) & ~mask | int(address) & mask
    return IPv4Address(value) if value <= _LOW_32_BITS and IPv4Address(value) in subnet else None
