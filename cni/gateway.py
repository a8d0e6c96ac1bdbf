"""This module chooses the gateways and routes of CNI attachments.

A container's gateway is usually an address of the host's bridge. The subnet of that address must
contain the container's whole subnet, because only then do the host's route and the rules of the
packet filter cover the container. The choice is the same in whatever order the networks get their
first containers on this host.

A network may name a bridge that the user created. The node gives that bridge an address, too, and
masquerades the containers' outbound packets, so that a default route to the address works. Such a
bridge is still not connected to other hosts.

:class:`Gateways` makes the choice, and :class:`Bridges` caches the bridges' addresses.
:mod:`weftnet.host.addresses` adds the addresses and firewall rules on request.

Ref: docs/protocol/cni.md#gateway, #other-ipam-plugins.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Network
from typing import Final, Protocol

import anyio
import msgspec
from msgspec.structs import replace

from weftnet.base.errors import ClaimConflictError, CniError
from weftnet.base.ip import Family
from weftnet.base.keyed_locks import KeyedLocks
from weftnet.base.shared_run import SharedRun
from weftnet.cni import fields
from weftnet.cni.codes import CniCode, unsupported
from weftnet.cni.config import BUILT_IN_IPAM, allocation_timeout, parse_weave_ipam
from weftnet.cni.fields import Address, Interface, Network
from weftnet.cni.hostlocal.config import parse_address
from weftnet.cni.ipams import HOST_LOCAL_TYPES, Ipams, no_allocation
from weftnet.cni.plugin import Call
from weftnet.cni.records import ExposeRecord, Records
from weftnet.cni.result import Ip, Result, Route
from weftnet.containers.inventory import read_addresses
from weftnet.host.service import HostService
from weftnet.ipam.service import IpamService, mapping_of
from weftnet.linux.addresses import list_addresses
from weftnet.linux.links import find_link
from weftnet.linux.rtnetlink import RouteSocket

#: The container id under which a bridge's address is requested from another IPAM. The node's usual
#: name ``weave:expose`` does not work there, because some IPAMs refuse the colon.
DELEGATED_EXPOSE_ID: Final = "weave-expose"
#: Longest prefix of a subnet that has room for both a container and a gateway.
_PREFIX_LEN_MAX: Final = 30
#: How long a bridge's addresses are cached.
_CACHE_S: Final = 0.1
#: How long a host's first container waits for the DNS server to listen on the new gateway.
_DNS_WAIT_S: Final = 3.0
_DNS_STEP_S: Final = 0.02


class RoutePlan(msgspec.Struct, frozen=True):
    """The gateways that the CNI result names, by IP version, and the container's routes."""

    gateways: Mapping[int, Address | None]
    routes: tuple[Route, ...]


class Gateways:
    """The choice of gateways and routes for attachments.

    ``addresses`` is None on a node that allocates no addresses. ``records`` holds the addresses
    that other IPAMs allocated to bridges. ``dns`` returns the node's resolver settings, which are
    empty while the DNS server listens on no address. On a node without DNS, ``dns`` is None.
    """

    def __init__(
        self,
        bridges: Bridges,
        addresses: IpamService | None,
        ipams: Ipams,
        records: Records[ExposeRecord],
        host: HostService,
        dns: Callable[[], object] | None = None,
    ) -> None:
        self._dns = dns
        self._bridges = bridges
        self._addresses = addresses
        self._mapping = mapping_of(addresses)
        self._ipams = ipams
        self._records = records
        self._owner = host.addresses
        self._owner.removed.connect(bridges.changed)
        self.attaching = self._owner.attaching
        self.join = self._owner.join
        self.publish = host.apply_published
        self._creating = KeyedLocks()

    def exposed(self, network: str) -> set[tuple[str, str]]:
        """Return container id and interface of each bridge address that GC must not release."""
        return {(one.container, one.ifname) for one in self._records.of_network(network)}

    async def plan_delegated(
        self, call: Call, bridge: str, given: Result, ips: Sequence[Ip]
    ) -> RoutePlan:
        """Return gateway and routes for the addresses ``ips``, which another IPAM allocated.

        Raises:
            CniError, WeftError: the bridge can get no gateway address; code 2, a route has
                properties that are not supported.
        """
        ipam = fields.table(call.base.raw, "ipam")
        own = fields.optional_address(ipam, "gateway", "ipam.")
        said = fields.rows(ipam, "routes", "ipam.")
        routes = given.routes if said is not None or given.routes else None
        networks = [(ip.address.network, ip.gateway) for ip in ips]
        if routes and call.base.ipam_type in HOST_LOCAL_TYPES and bridge != self._owner.own:
            await self._add_first_address(call, bridge, routes, ips)
        chosen: dict[int, Address] = {} if own is None else {own.version: own}
        return await self.plan(call, bridge, routes, networks, chosen)

    async def _add_first_address(
        self, call: Call, bridge: str, routes: Iterable[Route], ips: Sequence[Ip]
    ) -> None:
        """Give a bridge that the user created the gateway address that host-local names by default.

        That gateway is the first address of the subnet, which no container gets. The reference
        plugin ``bridge`` does the same. The node's own bridge is not treated this way: it is on
        one Ethernet segment with the bridges of other hosts, and only one of those bridges could
        have the address.
        """
        if not any(_lacks_gateway(one) for one in routes):
            return
        for ip in ips:
            if isinstance(ip.gateway, IPv4Address) and not _is_chosen(call, ip.gateway):
                address = IPv4Interface((ip.gateway, ip.address.network.prefixlen))
                if address not in (await self._bridges.get(bridge)).addresses:
                    await self._owner.add(bridge, address)
                    self._bridges.changed()

    async def plan(
        self,
        call: Call,
        bridge: str,
        routes: tuple[Route, ...] | None,
        networks: Sequence[tuple[Network, Address | None]],
        chosen: Mapping[int, Address | None],
    ) -> RoutePlan:
        """Return gateway and routes for addresses in ``networks``.

        Each network comes with the gateway that IPAM named for it. If ``routes`` is None, no routes
        were configured, and the container gets a default route. ``chosen`` has the configured
        gateways by IP version. For a version that ``chosen`` lacks, the bridge is the gateway.

        Raises:
            CniError, WeftError: as :meth:`plan_delegated`.
        """
        gateways = dict(chosen)
        if routes is None:
            made: dict[Network, Route] = {}
            for network, _ in networks:
                if network.version not in gateways:
                    gateways[network.version] = await self.of_bridge(call, bridge, network)
                everywhere = Family.of(network).everywhere
                if gateways[network.version] is not None:
                    made[everywhere] = Route(everywhere, gateways[network.version])
            await self.open(bridge, made.values())
            return RoutePlan(gateways, tuple(made.values()))
        default = {one.destination.version for one in routes if _lacks_gateway(one)}
        for network, named in networks:
            if named is None and network.version in default and network.version not in gateways:
                named = await self.of_bridge(call, bridge, network)  # noqa: PLW2901
            gateways.setdefault(network.version, named)
        for one in routes:
            for name, value in one.numbers.items():
                raise unsupported(f"ipam.routes {name}", value, "leave it out")
        completed = [
            replace(one, gateway=one.gateway or gateways.get(one.destination.version))
            for one in routes
        ]
        kept = tuple(one for one in completed if not _lacks_gateway(one))
        await self.open(bridge, kept)
        return RoutePlan(gateways, kept)

    async def take(self, ring_address: IPv4Interface) -> bool:
        """Give the node's bridge this address of the allocation range, unless it is in use.

        Return whether the bridge has the address afterwards.

        Raises:
            CniError, WeftError: as :meth:`plan_delegated`.
        """
        bridge = self._owner.own
        if self._addresses is None:
            raise no_allocation()
        async with self._creating.hold(bridge):
            there = {one.ip for one in (await self._bridges.get(bridge)).addresses}
            if any(one.ip not in there for one in self._mapping.addresses(ring_address)):
                try:
                    await self._owner.claim(ring_address)
                except ClaimConflictError:
                    return False
                await self._gateway_added(bridge)
        return True

    async def _gateway_added(self, bridge: str) -> None:
        """Wait for the DNS server, which may have had no address before, and clear the cache."""
        if self._dns is not None and bridge == self._owner.own:
            with anyio.move_on_after(_DNS_WAIT_S):
                while not self._dns():  # noqa: ASYNC110 - once in the life of a bridge
                    await anyio.sleep(_DNS_STEP_S)
        self._bridges.changed()

    async def open(self, bridge: str, routes: Iterable[Route]) -> None:
        """Apply the packet filter's rules for the bridge's IPv4 addresses that ``routes`` lead to.

        IPv6 needs nothing here. An IPv6 address that the node added already has its rules. Any
        other IPv6 address is assumed to belong to a routed network, and gets no rules.
        """
        wanted = {one.gateway for one in routes}
        for one in (await self._bridges.get(bridge)).addresses if wanted else ():
            if one.ip in wanted and isinstance(one, IPv4Interface):
                await self._owner.route(bridge, one)

    async def of_bridge(self, call: Call, bridge: str, network: Network) -> Address | None:
        """Return the bridge's address that serves the network, or give the bridge a new one.

        Return None if the bridge has no such address and cannot get one. Then the container has no
        default route either.
        """
        found = await self._serving(bridge, network)
        if found is None:
            async with self._creating.hold(bridge):  # many containers may start at once
                found = await self._serving(bridge, network)
                if found is None and (found := await self._new_gateway(call, bridge, network)):
                    await self._gateway_added(bridge)
        return None if found is None else found.ip

    async def _serving(self, bridge: str, network: Network) -> Interface | None:
        """Find the bridge's address with the narrowest subnet that contains the network."""
        found = [
            one for one in (await self._bridges.get(bridge)).addresses if _contains(one, network)
        ]
        return max(found, key=lambda one: one.network.prefixlen, default=None)

    async def _new_gateway(self, call: Call, bridge: str, network: Network) -> Interface | None:
        own = bridge == self._owner.own
        here = () if own else (await self._bridges.get(self._owner.own)).addresses
        if any(one.network == network for one in here):
            return None  # the host already routes this subnet to the node's own bridge
        if call.base.ipam_type not in BUILT_IN_IPAM:
            return await self._delegated_gateway(call, bridge) if network.version == 4 else None
        addresses = self._addresses
        if addresses is None:
            raise no_allocation()
        if (subnet := self._mapping.plan.ring_subnet(network)) is None:
            return None  # the node's IPAM has no addresses in this network
        if addresses.default_subnet.subnet_of(subnet) and not own:
            return None  # the node's own bridge needs the route to this subnet for its containers
        if subnet.subnet_of(addresses.default_subnet) and own:
            subnet = addresses.default_subnet  # one gateway serves all networks in that subnet
        if subnet.prefixlen > _PREFIX_LEN_MAX or not subnet.overlaps(addresses.universe):
            return None  # the requested address's subnet has no address to allocate to the bridge
        ipam = parse_weave_ipam(call.base, call.environment.args)
        found = await self._owner.allocate(bridge, subnet, allocation_timeout(ipam.timeout_s))
        return found if network.version == 4 else self._mapping.plan.mapped(found)

    async def _delegated_gateway(self, call: Call, bridge: str) -> IPv4Interface:
        """Give the bridge an address from another IPAM, and record it."""
        variables = {**call.environment.variables, "CNI_CONTAINERID": DELEGATED_EXPOSE_ID}
        variables.pop("CNI_ARGS", None)  # an address requested there is for the container
        inner = replace(
            call,
            environment=replace(
                call.environment, container_id=DELEGATED_EXPOSE_ID, args={}, variables=variables
            ),
        )
        ipam = self._ipams.of_type(call.base.ipam_type)
        if call.base.ipam_type in HOST_LOCAL_TYPES:
            await ipam.delete(inner)  # an earlier bridge may have left its address
        given = await ipam.add(inner)
        own = next((ip.address for ip in given.ips if isinstance(ip.address, IPv4Interface)), None)
        if own is None:
            raise CniError(CniCode.GENERAL, "the IPAM plugin gave the bridge no IPv4 address")
        record = ExposeRecord(
            container=DELEGATED_EXPOSE_ID, ifname=call.ifname, network=call.base.name
        )
        try:
            self._records.put(record)
        except OSError as err:
            raise CniError(
                CniCode.IO_FAILURE, "cannot record the bridge's gateway address", str(err)
            ) from err
        await self._owner.add(bridge, own)
        return own


def _is_chosen(call: Call, gateway: Address) -> bool:
    """Return whether the configuration names this gateway, so it is not host-local's default."""
    ipam = fields.table(call.base.raw, "ipam")
    runtime = fields.table(call.base.raw, "runtimeConfig")
    sets = [*(ipam.get("ranges") or ()), *(runtime.get("ipRanges") or ())]
    named = (one.get("gateway") for one in (ipam, *itertools.chain(*sets)))
    return gateway in {parse_address(str(one)) for one in named}


def _lacks_gateway(route: Route) -> bool:
    """Return whether the route is a default route without a gateway."""
    return route.gateway is None and not route.destination.prefixlen


def _contains(address: Interface, network: Network) -> bool:
    """Return whether the subnet of ``address`` contains all of ``network``."""
    if isinstance(address, IPv4Interface):
        return isinstance(network, IPv4Network) and network.subnet_of(address.network)
    return isinstance(network, IPv6Network) and network.subnet_of(address.network)


# Bridges ------------------------------------------------------------------------------------------


class Work(Protocol):
    """A callable that runs a blocking function in a worker thread."""

    def __call__[T](self, function: Callable[[], T], /) -> Awaitable[T]:
        """Return what ``function`` returns, or raise what it raises."""


class Bridge(msgspec.Struct, frozen=True):
    """A bridge's MAC and IP addresses; both are empty if there is no such bridge."""

    mac: str = ""
    addresses: tuple[Interface, ...] = ()


class Bridges:
    """MAC and IP addresses of bridges, cached briefly for concurrent calls.

    Without the cache, two hundred pods that start at once would send the same netlink request two
    hundred times, through the one socket that also attaches all of them. Use this class only from
    the event loop's thread.
    """

    def __init__(self, host: RouteSocket, work: Work) -> None:
        self._host = host
        self._work = work
        self._reading = SharedRun(self._read)
        self._known: dict[str, tuple[float, Bridge]] = {}

    async def get(self, name: str) -> Bridge:
        """Return the addresses of the bridge called ``name``.

        Raises:
            NetlinkError: the kernel refused the request.
        """
        oldest_s = time.monotonic() - _CACHE_S
        while name not in self._known or self._known[name][0] < oldest_s:
            await self._reading.join(name)
        return self._known[name][1]

    async def _read(self, names: list[str]) -> None:
        # If a bridge changes during the read, ``changed`` replaces the dictionary. The outdated
        # result then goes into the old dictionary, and is discarded with it.
        known = self._known
        for name in set(names):
            bridge = await self._work(partial(_read_bridge, self._host, name))
            known[name] = (time.monotonic(), bridge)
        self._known = {name: self._known[name] for name in names if name in self._known}

    def changed(self) -> None:
        """Clear the cache, since a bridge has changed."""
        self._known = {}


def _read_bridge(host: RouteSocket, name: str) -> Bridge:
    link = find_link(host, name)
    if link is None:
        return Bridge()
    found = list_addresses(host, link.index)
    return Bridge(link.mac, read_addresses(found, link.index))
