"""Adapter that offers the allocation service as :class:`weftnet.ipam.addresses.Addresses`.

It translates between the addresses of custom subnets and the numbers of their slots.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import Final

from msgspec.structs import replace

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.errors import AllocationError
from weftnet.base.names import PeerName
from weftnet.contract.networks import Endpoint, NamedNetwork
from weftnet.ipam.address import ADDRESS_MAX, Cidr
from weftnet.ipam.addresses import host_pool
from weftnet.ipam.mapping import from_ring, numbers_of, to_ring
from weftnet.ipam.service import IpamService

_EVERYWHERE: Final = Cidr(0, 0)
_ADDRESS: Final = re.compile(r"\b\d+\.\d+\.\d+\.\d+(?:/\d+)?")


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
        preferred: Iterable[IPv4Address] = (),
        timeout_s: float | None = None,
    ) -> IPv4Interface:
        """Return the address that ``ident`` holds in ``subnet``, or allocate one."""
        with self._in_addresses():
            found = await self._service.allocate(
                ident,
                None if subnet is None else self._pool(subnet),
                is_container=is_container,
                preferred=map(self._number, preferred),
                timeout_s=timeout_s,
            )
        return self._address(found)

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
        with self._in_addresses():
            await self._service.claim(
                ident,
                to_ring(self.plan, Cidr(int(cidr.ip), cidr.network.prefixlen)),
                is_container=is_container,
                no_error_on_unknown=no_error_on_unknown,
                timeout_s=timeout_s,
            )

    def set_networks(self, networks: Iterable[NamedNetwork]) -> None:
        """Set the networks of all hosts."""
        self._service.set_networks(map(_in_ring, networks))

    async def take_share(self, subnet: IPv4Network, ip_range: IPv4Network | None = None) -> None:
        """Get a fair part of an isolated network, for containers and for the host itself."""
        pools = (ip_range or subnet, host_pool(subnet, ip_range))
        await self._service.take_shares(set(map(self._pool, pools)))

    def check_subnet(self, ident: str, subnet: IPv4Network) -> None:
        """Refuse a subnet that is a part of an isolated network."""
        with self._in_addresses():
            self._service.check_subnet(ident, self._pool(subnet))

    async def lookup(self, ident: str, subnet: IPv4Network | None = None) -> list[IPv4Interface]:
        """List the addresses of ``ident`` in the subnet."""
        where = (self._service.default_subnet if subnet is None else _cidr(subnet)).host_range
        found = (
            from_ring(self.plan, one) for one in await self._service.lookup(ident, _EVERYWHERE)
        )
        return [IPv4Interface(tuple(each)) for each in found if where.contains(each.addr)]

    def refused(self, ident: str) -> list[IPv4Interface]:
        """List the addresses of ``ident`` that the peer who owns them has allocated too."""
        return list(map(self._address, self._service.allocator.refused(ident)))

    def owns(self, address: IPv4Address) -> bool:
        """Return whether an address is in this peer's part of the ring, held or free."""
        return self._service.allocator.owns(self._number(address))

    async def reassign(self, ident: str, address: IPv4Address, to: str) -> None:
        """Make ``to`` the owner of an address of ``ident``. Raises as :meth:`free`."""
        await self._service.reassign(ident, self._held_number(ident, address), to)

    async def free(self, ident: str, address: IPv4Address) -> None:
        """Release one address."""
        await self._service.free(ident, self._held_number(ident, address))

    async def delete(self, ident: str) -> None:
        """Release all addresses of ``ident``."""
        await self._service.delete(ident)

    def _address(self, number: Cidr) -> IPv4Interface:
        return IPv4Interface(tuple(from_ring(self.plan, number)))

    def _number(self, address: IPv4Address) -> int:
        return to_ring(self.plan, Cidr(int(address), 32)).addr

    def _held_number(self, ident: str, address: IPv4Address) -> int:
        """Return the number of an address; one with a wider subnet is recorded as it is."""
        is_as_given = self._service.allocator.holder(int(address)) == ident
        return int(address) if is_as_given else self._number(address)

    def _pool(self, subnet: IPv4Network) -> Cidr:
        """Return the numbers for a subnet, or for a part of a custom one."""
        slot = self.plan.custom.slot_of(subnet.network_address)
        if slot is None or not subnet.subnet_of(slot.subnet):
            return _cidr(subnet)
        return to_ring(self.plan, _cidr(subnet if subnet.subnet_of(slot.window) else slot.window))

    @contextmanager
    def _in_addresses(self) -> Iterator[None]:
        """Let the errors of the block name addresses, not the numbers of slots."""
        try:
            yield
        except AllocationError as err:
            if self.plan.custom.slots:
                err.args = (with_addresses(self.plan, str(err)),)
            raise


def with_addresses(plan: AddressPlan, text: str) -> str:
    """Replace the numbers of slots in a message of the allocator by their addresses."""

    def translate(match: re.Match[str]) -> str:
        with suppress(ValueError):
            given = IPv4Interface(match[0])
            found = from_ring(plan, Cidr(int(given), given.network.prefixlen))
            return str(found if "/" in match[0] else IPv4Address(found.addr))
        return match[0]

    return _ADDRESS.sub(translate, text)


def owned_by(
    service: IpamService, plan: AddressPlan = IPV4_ONLY
) -> Iterator[tuple[str, tuple[IPv4Interface, ...]]]:
    """Iterate over all idents and their addresses, as they are at the time of the call."""
    return (
        (ident, tuple(IPv4Interface(tuple(from_ring(plan, each))) for each in cidrs))
        for ident, cidrs in list(service.owned())
    )


def container_at(
    endpoints: Callable[[], Mapping[PeerName, Iterable[Endpoint]]],
    plan: AddressPlan,
    peer: PeerName,
    addr: int,
) -> str:
    """Return the name of a peer's container that has a number or an IPv6 address, or ""."""
    wanted = {addr} if addr > ADDRESS_MAX else {addr, from_ring(plan, Cidr(addr, 32)).addr}
    for each in endpoints().get(peer, ()):
        if not wanted.isdisjoint(map(int, (*each.addresses, *numbers_of(each.addresses)))):
            return each.label or each.container[:12]
    return ""


def _in_ring(network: NamedNetwork) -> NamedNetwork:
    """Return a network as the allocator has to see it."""
    if (slot := network.slot) is None:
        return network
    gateway = network.gateway
    number = gateway - slot.offset if gateway is not None and gateway in slot.window else None
    return replace(network, subnet=slot.numbers, gateway=number)


def _cidr(subnet: IPv4Network) -> Cidr:
    return Cidr(int(subnet.network_address), subnet.prefixlen)
