"""Translation between the addresses that users name, of either family, and the ring's numbers.

An address of the range and its mapped address stand for one number, and an interface gets what the
network's plan has for that number. An address of a custom subnet stands for a number of that
subnet's slot. Any other address is given as it is.

Source of truth: docs/protocol/addresses.md#ipv6.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.errors import ConfigError
from weftnet.base.ip import Address, Family, Interface, Network
from weftnet.base.names import PeerName
from weftnet.contract.networks import Endpoint, NamedNetwork
from weftnet.ipam.address import ADDRESS_MAX, Cidr

_EVERYWHERE: Final = IPv4Network("0.0.0.0/0")
_ADDRESS: Final = re.compile(r"\b\d+\.\d+\.\d+\.\d+(?:/\d+)?")
#: A smaller ``ip_range`` is left to the containers.
_RANGE_MIN: Final = 32


def cidr_of(subnet: IPv4Network) -> Cidr:
    """Return a subnet in the allocator's form."""
    return Cidr(int(subnet.network_address), subnet.prefixlen)


def host_pool(subnet: IPv4Network, ip_range: IPv4Network | None) -> IPv4Network:
    """Return the part of a network's subnet from which a host takes its own address."""
    if ip_range is None or ip_range.num_addresses >= _RANGE_MIN:
        return ip_range or subnet
    return next((half for half in subnet.subnets() if not half.overlaps(ip_range)), subnet)


def ring_address_of(address: Address) -> IPv4Address:
    """Return the last 32 bits, by which the addresses of one ident belong to its numbers.

    This needs no prefix, so a number is also freed after the network's prefix has changed.
    """
    return IPv4Address(int(address) & ADDRESS_MAX)


def ring_addresses_of(addresses: Iterable[Address]) -> set[IPv4Address]:
    """Return :func:`ring_address_of` each address."""
    return set(map(ring_address_of, addresses))


def to_ring(plan: AddressPlan, cidr: Cidr) -> Cidr:
    """Return what the allocator has for an address; only those of a window differ."""
    slot = plan.custom.slot_of(address := IPv4Address(cidr.addr)) if plan.custom.slots else None
    if slot is None or address not in slot.window or cidr.prefix_len < slot.subnet.prefixlen:
        return cidr
    return Cidr(cidr.addr - slot.offset, max(cidr.prefix_len, slot.window.prefixlen))


def from_ring(plan: AddressPlan, cidr: Cidr) -> Cidr:
    """Return the address for which an allocation stands; see :func:`to_ring`."""
    slot = plan.custom.slot_with(IPv4Address(cidr.addr)) if plan.custom.slots else None
    if slot is None or cidr.prefix_len < slot.window.prefixlen:  # as for the default network
        return cidr
    is_whole = cidr.prefix_len == slot.window.prefixlen
    return Cidr(cidr.addr + slot.offset, slot.subnet.prefixlen if is_whole else cidr.prefix_len)


def subnet_to_ring(plan: AddressPlan, subnet: IPv4Network) -> Cidr:
    """Return the numbers for a subnet, or for a part of a custom one."""
    slot = plan.custom.slot_of(subnet.network_address)
    if slot is None or not subnet.subnet_of(slot.subnet):
        return cidr_of(subnet)
    return to_ring(plan, cidr_of(subnet if subnet.subnet_of(slot.window) else slot.window))


def network_to_ring(network: NamedNetwork) -> NamedNetwork:
    """Return a network as the allocator has to see it."""
    if (slot := network.slot) is None:
        return network
    gateway = network.gateway
    ring_address = gateway - slot.offset if gateway is not None and gateway in slot.window else None
    return replace(network, subnet=slot.ring_subnet, gateway=ring_address)


def with_addresses(plan: AddressPlan, text: str) -> str:
    """Replace the numbers of slots in a message of the allocator by their addresses."""

    def translate(match: re.Match[str]) -> str:
        with suppress(ValueError):
            given = IPv4Interface(match[0])
            found = from_ring(plan, Cidr(int(given), given.network.prefixlen))
            return str(found if "/" in match[0] else IPv4Address(found.addr))
        return match[0]

    return _ADDRESS.sub(translate, text)


def container_at(
    endpoints: Callable[[], Mapping[PeerName, Iterable[Endpoint]]],
    plan: AddressPlan,
    peer: PeerName,
    addr: int,
) -> str:
    """Return the name of a peer's container that has a number or an IPv6 address, or ""."""
    wanted = {addr} if addr > ADDRESS_MAX else {addr, from_ring(plan, Cidr(addr, 32)).addr}
    for each in endpoints().get(peer, ()):
        if not wanted.isdisjoint(map(int, (*each.addresses, *ring_addresses_of(each.addresses)))):
            return each.label or each.container[:12]
    return ""


class AddressMapping(msgspec.Struct, frozen=True):
    """The plan of a network, with the range and the default subnet of its ring."""

    plan: AddressPlan = IPV4_ONLY
    universe: IPv4Network = _EVERYWHERE
    default_subnet: IPv4Network = _EVERYWHERE

    def serves(self, ring_address: IPv4Address) -> bool:
        """Return whether an address is of the range, or of a custom subnet of this host."""
        return ring_address in self.universe or self.plan.custom.slot_of(ring_address) is not None

    def ring_address(self, address: Interface) -> IPv4Interface | None:
        """Return what the allocator records for an address; None for IPv6 outside the range.

        A mapped address whose subnet is wider than the range, such as a /64, gets the usual prefix
        length.
        """
        if isinstance(address, IPv4Interface):
            return address
        ring_address = self.plan.ring_address(address)
        if ring_address is None or not self.serves(ring_address.ip):
            return None
        if ring_address.ip not in self.universe:
            return ring_address
        if ring_address.network.prefixlen >= min(
            self.universe.prefixlen, self.default_subnet.prefixlen
        ):
            return ring_address
        usual = self.default_subnet if ring_address.ip in self.default_subnet else self.universe
        return IPv4Interface((ring_address.ip, usual.prefixlen))

    def subnet(self, network: Network) -> IPv4Network:
        """Return the ring's form of a subnet. The whole IPv6 prefix means the default subnet.

        Raises:
            ConfigError: it is an IPv6 subnet from which nothing is allocated.
        """
        if isinstance(network, IPv4Network):
            return network
        if self.plan.prefix is None:
            raise ConfigError(f"{network}: this node has no IPv6 range; see --ipalloc-range6")
        mapped, found = self.plan.mapped(self.universe), self.plan.ring_subnet(network)
        if found is not None and self.plan.mapped(found) == network and self.serves(found[0]):
            return found
        if not network.overlaps(mapped):
            raise ConfigError(f"{network} is outside the allocation range {mapped}")
        return self.default_subnet if found is None or not found.prefixlen else found

    def check_family(self, asked: Address | Network) -> None:
        """Raise ConfigError if IPv6 is asked for, and this node gives containers only IPv4."""
        if Family.of(asked) is Family.IPV6 and Family.IPV6 not in self.plan.families:
            raise ConfigError(
                f"{asked}: this node gives containers only IPv4; see --ipalloc-range6 and "
                "--ip-families"
            )

    def addresses(self, asked: Interface) -> tuple[Interface, ...]:
        """Return the addresses that an interface gets together with ``asked``, IPv4 first.

        Raises:
            ConfigError: as :meth:`check_family`.
        """
        ring_address = self.ring_address(asked)
        if ring_address is None or not self.serves(ring_address.ip):
            return (asked,)
        self.check_family(asked)
        given = self.plan.addresses(ring_address)
        return tuple(asked if each.version == asked.version else each for each in given)

    def of_all(self, asked: Collection[Interface]) -> list[Interface]:
        """Return the addresses of an interface for which ``asked`` are requested, IPv4 first.

        Raises:
            ConfigError: as :meth:`check_family`.
        """
        chosen = {each.ip: each for each in asked}
        found = (chosen.get(each.ip, each) for one in asked for each in self.addresses(one))
        return sorted(dict.fromkeys(found), key=lambda each: each.version)

    def not_among(
        self, addresses: Iterable[Interface], held: Collection[IPv4Address]
    ) -> list[Interface]:
        """Return the addresses that need a number which is not in ``held``."""
        ring_addresses = ((each, self.ring_address(each)) for each in addresses)
        return [
            each
            for each, ring_address in ring_addresses
            if ring_address is not None and ring_address.ip not in held
        ]
