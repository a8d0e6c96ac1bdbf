"""Looks up and releases the addresses of attachments, in the node's allocator and in other IPAMs.

The allocator holds *ring addresses*, each under an *ident* such as a container's ID. A ring address
is an IPv4 address as the IPAM ring records it. Allocating it also allocates its *mapped* IPv6
address, which is the network's IPv6 prefix followed by the 32 bits of the IPv4 address.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable
from ipaddress import IPv4Network, IPv6Address, IPv6Interface
from typing import TYPE_CHECKING, Final, Protocol, TypeGuard

from weftnet.base.errors import (
    ConfigError,
    NotHeldError,
)
from weftnet.base.ip import Interface
from weftnet.containers.records import Attachment, Key, is_of_docker_driver
from weftnet.host.address_spec import AddressSpec, FixedAddress
from weftnet.host.firewall.ports import Published
from weftnet.ipam.mapping import ring_address_of, ring_addresses_of
from weftnet.ipam.service import mapping_of

if TYPE_CHECKING:
    from weftnet.ipam.service import IpamService

NO_IPAM: Final = "IP address allocation must be enabled to use 'net:'"
_EVERYWHERE: Final = IPv4Network("0.0.0.0/0")


class OtherIpams(Protocol):
    """The addresses of two groups of containers, which need special treatment.

    The first group is attached by this node, but has its addresses from another IPAM. The second
    group is attached by other CNI plugins, but has its addresses from this node.

    :meth:`release` blocks.
    """

    @property
    def idents(self) -> Collection[str]:
        """The idents under which the node's allocator holds addresses for other plugins."""

    def ipv6_addresses(self) -> Iterable[tuple[str, Interface]]:
        """List the IPv6 addresses that other plugins have from the node, each with its ident."""

    def published_ports(self, records: list[Attachment], /) -> Iterable[Published]:
        """List the ports that plugins have published for these attachments."""

    def serve(self, record: Attachment) -> bool:
        """Return whether an attachment has its addresses from another IPAM."""

    def release(self, gone: Iterable[Attachment]) -> set[Key]:
        """Release the addresses of these attachments; return the keys of those that failed."""

    async def release_earlier_boots(self, addresses: IpamService | None) -> None:
        """Release the addresses that other plugins' containers had before a reboot."""


class Allocations:
    """The addresses of attachments. ``allocator`` is None on a node without IPAM."""

    def __init__(self, allocator: IpamService | None, other_ipams: OtherIpams) -> None:
        self.allocator = allocator
        self.other_ipams = other_ipams
        self.mapping = mapping_of(allocator)

    async def held(self, ident: str) -> tuple[Interface, ...]:
        """Return all ring addresses of an ident, including those outside the allocation range."""
        if self.allocator is None:
            return ()
        return tuple(await self.allocator.lookup(ident, _EVERYWHERE))

    async def release(self, ident: str, address: Interface) -> None:
        """Release an address's ring address. Do nothing if that is not allocated."""
        if self.allocator is not None:
            with contextlib.suppress(NotHeldError):
                ring_address = self.mapping.plan.ring_address(address.ip) or ring_address_of(
                    address
                )
                await self.allocator.free(ident, ring_address)

    def taken(self, ident: str, addresses: Iterable[Interface]) -> tuple[Interface, ...]:
        """Return those fixed addresses of an ident that a container of another host still has."""
        ipam = self.allocator
        return tuple(each for each in addresses if ipam and ipam.is_taken(ident, each))

    async def missing(self, record: Attachment) -> list[Interface]:
        """Return the addresses of an attachment that the allocator does not hold for it."""
        # Ignore prefix lengths: an address from a pool is allocated with the pool's length.
        return self.mapping.not_among(
            record.addresses, ring_addresses_of(await self.held(record.ident))
        )

    def remember(self, record: Attachment) -> None:
        """Keep the addresses that an attachment is about to release for a container of its name."""
        # An endpoint of Docker without a label has its own ID in place of the container's.
        name = record.label or ("" if is_of_docker_driver(record) else record.container)
        if self.allocator is not None:
            self.allocator.remember(record.ident, name)

    async def release_all(self, record: Attachment) -> None:
        """Release the addresses of an attachment, including those of an unfinished change."""
        addresses = record.addresses
        self.remember(record)
        if record.under_way is not None:
            other_ips = {each.ip for each in record.under_way}
            held = await self.held(record.ident)
            addresses = (*addresses, *(each for each in held if each.ip not in other_ips))
        for address in {ring_address_of(each): each for each in addresses}.values():
            await self.release(record.ident, address)

    def fixed_ipv6(
        self, records: Iterable[Attachment], further: Iterable[tuple[str, Interface]]
    ) -> dict[IPv6Address, str]:
        """Return the IPv6 addresses that are not mapped from a ring address, each with its ident.

        The method searches ``records``, and the pairs of ident and address in ``further``. It skips
        addresses from another IPAM, because their subnets may be local to this host. The node
        treats IPv4 addresses from another IPAM in the same way.
        """

        def is_fixed(address: Interface) -> TypeGuard[IPv6Interface]:
            return self.mapping.ring_address(address) is None

        found = {address.ip: ident for ident, address in further if is_fixed(address)}
        for record in records:
            fixed = [each.ip for each in record.addresses if is_fixed(each)]
            if fixed and not self.other_ipams.serve(record):
                found |= dict.fromkeys(fixed, record.ident)
        return found

    def matches(self, address: Interface, spec: AddressSpec) -> bool:
        """Return whether ``spec`` names this address, its mapped address, or the subnet of either.

        Raises:
            ConfigError: ``spec`` names the default subnet, and the node has no IPAM.
        """
        mapping = self.mapping
        ring_address = mapping.ring_address(address)
        if isinstance(spec, FixedAddress):
            return (ring_address or address) == (mapping.ring_address(spec.address) or spec.address)
        if spec.subnet is None and self.allocator is None:
            raise ConfigError(NO_IPAM)
        subnet = spec.subnet or mapping.default_subnet
        if address.network == subnet:
            return True
        try:
            return ring_address is not None and ring_address.network == mapping.subnet(subnet)
        except ConfigError:
            return False  # the subnet has no mapped addresses

    def requested(self, record: Attachment, specs: Iterable[AddressSpec]) -> list[Interface]:
        """Return the addresses of an attachment that ``specs`` name, in the order of ``specs``."""
        found = [each for spec in specs for each in record.addresses if self.matches(each, spec)]
        return list(dict.fromkeys(found))
