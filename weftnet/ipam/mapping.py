"""This module translates between the addresses of interfaces and the addresses in IPAM's ring.

The ring records only IPv4 addresses of the allocation range. They are called *ring addresses*.

- An IPv4 address of the range is its own ring address. The corresponding IPv6 address, the *mapped
  address*, has the same ring address. The :class:`AddressPlan` says which of the two an interface
  gets.
- A *custom subnet* lies outside the range. A block of the range, its *slot*, represents it in the
  ring. The slot's *window* is the part of the custom subnet that has ring addresses.
- Any other address is assigned to the interface without translation.

Ref: docs/protocol/addresses.md#ipv6.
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
from weftnet.contract.networks import NamedNetwork, NetworkEndpoint
from weftnet.ipam.address import ADDRESS_MAX, Cidr

_EVERYWHERE: Final = IPv4Network("0.0.0.0/0")
_ADDRESS: Final = re.compile(r"\b\d+\.\d+\.\d+\.\d+(?:/\d+)?")
#: An ``ip_range`` is the part of a network's subnet that is meant for automatic addresses. Hosts
#: take their own addresses from it only if it has at least this size. A smaller one is left to the
#: containers.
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
    """Return the last 32 bits of an address, by which its ring address is found among an ident's.

    The function does not need the IPv6 prefix, so a ring address can be found and freed even after
    the network's prefix has changed.
    """
    return IPv4Address(int(address) & ADDRESS_MAX)


def ring_addresses_of(addresses: Iterable[Address]) -> set[IPv4Address]:
    """Return the results of :func:`ring_address_of` for all addresses."""
    return set(map(ring_address_of, addresses))


def to_ring(plan: AddressPlan, cidr: Cidr) -> Cidr:
    """Return the ring address of ``cidr``; only addresses in a slot's window are translated."""
    slot = plan.custom.slot_of(address := IPv4Address(cidr.addr)) if plan.custom.slots else None
    if slot is None or address not in slot.window or cidr.prefix_len < slot.subnet.prefixlen:
        return cidr
    return Cidr(cidr.addr - slot.offset, max(cidr.prefix_len, slot.window.prefixlen))


def from_ring(plan: AddressPlan, cidr: Cidr) -> Cidr:
    """Return the interface address for a ring address; this reverses :func:`to_ring`."""
    slot = plan.custom.slot_with(IPv4Address(cidr.addr)) if plan.custom.slots else None
    # A subnet that is wider than the window, such as the default subnet, is not a custom subnet.
    if slot is None or cidr.prefix_len < slot.window.prefixlen:
        return cidr
    is_whole = cidr.prefix_len == slot.window.prefixlen
    return Cidr(cidr.addr + slot.offset, slot.subnet.prefixlen if is_whole else cidr.prefix_len)


def subnet_to_ring(plan: AddressPlan, subnet: IPv4Network) -> Cidr:
    """Return the ring subnet for a subnet, which may be a custom subnet or a part of one."""
    slot = plan.custom.slot_of(subnet.network_address)
    if slot is None or not subnet.subnet_of(slot.subnet):
        return cidr_of(subnet)
    return to_ring(plan, cidr_of(subnet if subnet.subnet_of(slot.window) else slot.window))


def network_to_ring(network: NamedNetwork) -> NamedNetwork:
    """Return a network with its subnet and gateway translated to ring addresses."""
    if (slot := network.slot) is None:
        return network
    gateway = network.gateway
    ring_address = gateway - slot.offset if gateway is not None and gateway in slot.window else None
    return replace(network, subnet=slot.ring_subnet, gateway=ring_address)


def with_addresses(plan: AddressPlan, text: str) -> str:
    """Replace the ring addresses in an allocator's message by the addresses that users know."""

    def translate(match: re.Match[str]) -> str:
        with suppress(ValueError):
            given = IPv4Interface(match[0])
            found = from_ring(plan, Cidr(int(given), given.network.prefixlen))
            return str(found if "/" in match[0] else IPv4Address(found.addr))
        return match[0]

    return _ADDRESS.sub(translate, text)


def container_at(
    endpoints: Callable[[], Mapping[PeerName, Iterable[NetworkEndpoint]]],
    plan: AddressPlan,
    peer: PeerName,
    addr: int,
) -> str:
    """Return the name of the container on ``peer`` that has ``addr``, or "" if none is known.

    ``addr`` is a ring address or an IPv6 address.
    """
    wanted = {addr} if addr > ADDRESS_MAX else {addr, from_ring(plan, Cidr(addr, 32)).addr}
    for endpoint in endpoints().get(peer, ()):
        if not wanted.isdisjoint(
            map(int, (*endpoint.addresses, *ring_addresses_of(endpoint.addresses)))
        ):
            return endpoint.label or endpoint.container[:12]
    return ""


class AddressMapping(msgspec.Struct, frozen=True):
    """A node's address plan, together with its allocation range and default subnet."""

    plan: AddressPlan = IPV4_ONLY
    universe: IPv4Network = _EVERYWHERE
    default_subnet: IPv4Network = _EVERYWHERE

    def serves(self, ring_address: IPv4Address) -> bool:
        """Return whether an address is in the range, or in a custom subnet of this host."""
        return ring_address in self.universe or self.plan.custom.slot_of(ring_address) is not None

    def ring_address(self, address: Interface) -> IPv4Interface | None:
        """Return the IPv4 form of an address; None for an IPv6 address that is not a mapped one.

        The result is also None for a mapped address whose IPv4 form :meth:`serves` rejects.

        If the subnet of a mapped address is wider than the range, as a /64 is, the result gets the
        prefix length of the default subnet. Outside the default subnet it gets that of the range.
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
        """Return the IPv4 form of a subnet. The whole IPv6 prefix means the default subnet.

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
        """Raise ConfigError if ``asked`` is IPv6, but this node gives containers only IPv4."""
        if Family.of(asked) is Family.IPV6 and Family.IPV6 not in self.plan.families:
            raise ConfigError(
                f"{asked}: this node gives containers only IPv4; see --ipalloc-range6 and "
                "--ip-families"
            )

    def addresses(self, asked: Interface) -> tuple[Interface, ...]:
        """Return the addresses that an interface gets together with ``asked``, IPv4 first.

        Raises:
            ConfigError: ``asked`` is IPv6, but this node gives containers only IPv4.
        """
        ring_address = self.ring_address(asked)
        if ring_address is None or not self.serves(ring_address.ip):
            return (asked,)
        self.check_family(asked)
        given = self.plan.addresses(ring_address)
        return tuple(asked if each.version == asked.version else each for each in given)

    def of_all(self, asked: Collection[Interface]) -> list[Interface]:
        """Return all addresses that an interface gets if ``asked`` are requested, IPv4 first.

        Raises:
            ConfigError: an address is IPv6, but this node gives containers only IPv4.
        """
        chosen = {each.ip: each for each in asked}
        found = (chosen.get(each.ip, each) for one in asked for each in self.addresses(one))
        return sorted(dict.fromkeys(found), key=lambda each: each.version)

    def not_among(
        self, addresses: Iterable[Interface], held: Collection[IPv4Address]
    ) -> list[Interface]:
        """Return those of ``addresses`` that have a ring address, if that is not in ``held``."""
        ring_addresses = ((address, self.ring_address(address)) for address in addresses)
        return [
            address
            for address, ring_address in ring_addresses
            if ring_address is not None and ring_address.ip not in held
        ]
