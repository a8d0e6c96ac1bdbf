"""Adapter that offers the allocation service as :class:`weftnet.ipam.addresses.Addresses`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.names import PeerName
from weftnet.contract.networks import Endpoint, NamedNetwork
from weftnet.ipam.address import Cidr
from weftnet.ipam.addresses import host_pool
from weftnet.ipam.mapping import numbers_of
from weftnet.ipam.service import IpamService


class IpamAddresses:
    """An :class:`weftnet.ipam.addresses.Addresses` that raises the errors of the service."""

    def __init__(self, service: IpamService, plan: AddressPlan = IPV4_ONLY) -> None:
        self._service = service
        self.plan = plan

    @property
    def universe(self) -> IPv4Network:
        """Address range that all peers allocate from."""
        return IPv4Network(tuple(self._service.universe))

    @property
    def default_subnet(self) -> IPv4Network:
        """Subnet for requests that name none."""
        return IPv4Network(tuple(self._service.default_subnet))

    async def allocate(
        self,
        ident: str,
        subnet: IPv4Network | None = None,
        *,
        is_container: bool = False,
        timeout_s: float | None = None,
    ) -> IPv4Interface:
        """Return the address that ``ident`` holds in ``subnet``, or allocate one."""
        found = await self._service.allocate(
            ident, _subnet(subnet), is_container=is_container, timeout_s=timeout_s
        )
        return IPv4Interface(tuple(found))

    async def claim(
        self,
        ident: str,
        cidr: IPv4Interface,
        *,
        is_container: bool = False,
        no_error_on_unknown: bool = False,
        timeout_s: float | None = None,
    ) -> None:
        """Record that ``ident`` uses a specific address."""
        await self._service.claim(
            ident,
            Cidr(int(cidr.ip), cidr.network.prefixlen),
            is_container=is_container,
            no_error_on_unknown=no_error_on_unknown,
            timeout_s=timeout_s,
        )

    def set_networks(self, networks: Iterable[NamedNetwork]) -> None:
        """Set the networks of all hosts."""
        self._service.allocator.set_networks(networks)

    async def take_share(self, subnet: IPv4Network, ip_range: IPv4Network | None = None) -> None:
        """Get a fair part of an isolated network, for containers and for the host itself."""
        pools = {ip_range or subnet, host_pool(subnet, ip_range)}
        await self._service.take_shares([_cidr(each) for each in pools])

    def check_subnet(self, ident: str, subnet: IPv4Network) -> None:
        """Refuse a subnet that is a part of an isolated network."""
        self._service.check_subnet(ident, _cidr(subnet))

    async def lookup(self, ident: str, subnet: IPv4Network | None = None) -> list[IPv4Interface]:
        """List the addresses of ``ident`` in the subnet."""
        found = await self._service.lookup(ident, _subnet(subnet))
        return [IPv4Interface(tuple(each)) for each in found]

    def refused(self, ident: str) -> list[IPv4Interface]:
        """List the addresses of ``ident`` that the peer who owns them has allocated too."""
        return [IPv4Interface(tuple(each)) for each in self._service.allocator.refused(ident)]

    def owns(self, address: IPv4Address) -> bool:
        """Return whether an address is in this peer's part of the ring, held or free."""
        return self._service.allocator.owns(int(address))

    async def reassign(self, ident: str, address: IPv4Address, to: str) -> None:
        """Make ``to`` the owner of an address of ``ident``. Raises as :meth:`free`."""
        await self._service.reassign(ident, int(address), to)

    async def free(self, ident: str, address: IPv4Address) -> None:
        """Release one address."""
        await self._service.free(ident, int(address))

    async def delete(self, ident: str) -> None:
        """Release all addresses of ``ident``."""
        await self._service.delete(ident)


def owned_by(service: IpamService) -> Iterator[tuple[str, tuple[IPv4Interface, ...]]]:
    """Iterate over all idents and their addresses, as they are at the time of the call."""
    held = list(service.owned())
    return ((ident, tuple(IPv4Interface(tuple(each)) for each in cidrs)) for ident, cidrs in held)


def container_at(
    endpoints: Callable[[], Mapping[PeerName, Iterable[Endpoint]]], peer: PeerName, addr: int
) -> str:
    """Return the name of a peer's container that has a number, or ""."""
    for each in endpoints().get(peer, ()):
        if IPv4Address(addr) in numbers_of(each.addresses):
            return each.label or each.container[:12]
    return ""


def _subnet(subnet: IPv4Network | None) -> Cidr | None:
    return None if subnet is None else _cidr(subnet)


def _cidr(subnet: IPv4Network) -> Cidr:
    return Cidr(int(subnet.network_address), subnet.prefixlen)
