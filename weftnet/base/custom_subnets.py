"""The subnets that networks have outside the address range, and outside the IPv6 prefix.

The ring allocates only numbers of the range. So such an IPv4 subnet has a *slot* there, whose
numbers stand for the addresses of a *window* of the subnet. Only the allocator sees a slot.
An IPv6 subnet needs none: an address there ends in the bits of the IPv4 address.

Source of truth: docs/protocol/networks.md#custom-subnets.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Final, Generic, TypeVar

import msgspec

from weftnet.base.ip import Address, Network

_Value = TypeVar("_Value")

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
    """Return whether a subnet is of a block from which networks may have theirs."""
    if isinstance(subnet, IPv4Network):
        return any(map(subnet.subnet_of, _PRIVATE))
    return any(map(subnet.subnet_of, _USABLE6))


class Slot(msgspec.Struct, frozen=True):
    """The ``ring_subnet`` of the range that stands for the ``window`` of a custom ``subnet``."""

    subnet: IPv4Network
    window: IPv4Network
    ring_subnet: IPv4Network

    @property
    def offset(self) -> int:
        """The distance from a number to its address."""
        return int(self.window.network_address) - int(self.ring_subnet.network_address)


class _Index(Generic[_Value]):
    """Values by subnets of one family, found by an address."""

    def __init__(self, values: Mapping[IPv4Network, _Value] | Mapping[IPv6Network, _Value]) -> None:
        self._values = {
            (int(key.hostmask), int(key.network_address)): value for key, value in values.items()
        }
        self._masks = sorted({mask for mask, _ in self._values})

    def at(self, address: Address) -> _Value | None:
        """Return the value of the smallest subnet that has an address."""
        keys = ((mask, int(address) & ~mask) for mask in self._masks)
        return next((self._values[key] for key in keys if key in self._values), None)


class CustomSubnets:
    """A node's table of custom subnets. The owner of the networks fills it; others only read.

    ``slots`` are those of this host's networks. ``ipv6`` has the custom IPv6 subnets by the IPv4
    subnets of their networks.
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
        self._by_number = _Index({each.ring_subnet: each for each in self.slots})
        self._pairs = _Index({ipv4: (ipv4, six) for ipv4, six in ipv6.items()})
        self._pairs6 = _Index({six: (ipv4, six) for ipv4, six in ipv6.items()})

    def slot_of(self, address: IPv4Address) -> Slot | None:
        """Return the slot of the subnet that has an address."""
        return self._by_address.at(address)

    def slot_with(self, ring_address: IPv4Address) -> Slot | None:
        """Return the slot that has a number of the ring."""
        return self._by_number.at(ring_address)

    def pair_of(self, address: Address) -> tuple[IPv4Network, IPv6Network] | None:
        """Return both subnets of the network with a custom IPv6 subnet that has an address."""
        return (self._pairs if address.version == 4 else self._pairs6).at(address)


def ipv6_in(subnet6: IPv6Network, address: IPv4Address) -> IPv6Address:
    """Return the address of a custom IPv6 subnet that goes with an IPv4 address."""
    return IPv6Address(int(subnet6.network_address) | int(address) & int(subnet6.hostmask))


def ipv4_in(subnet: IPv4Network, subnet6: IPv6Network, address: IPv6Address) -> IPv4Address | None:
    """Return the IPv4 address for which :func:`ipv6_in` returns an address, if there is one."""
    mask = int(subnet6.hostmask)
    value = int(subnet.network_address) & ~mask | int(address) & mask
    return IPv4Address(value) if value <= _LOW_32_BITS and IPv4Address(value) in subnet else None
