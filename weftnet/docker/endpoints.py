"""The network driver's handlers for Docker's endpoints.

An endpoint connects one container to one network. The node records it as an attachment, and creates
a veth pair for it. In this package, the variable ``port`` is the name of the host's end of that
pair, which is a bridge port. TCP and UDP ports are called published ports.

Docker does not tell the driver which container an endpoint belongs to, and Docker's API does not
respond while it starts containers at boot. An attachment is therefore recorded under the endpoint's
ID at first, and gets the container's ID when the API responds (:mod:`weftnet.docker.sync`). The
name of the host end contains the beginning of the endpoint's ID, and never changes.

The response to Join leaves as much of the configuration as possible to Docker. What the node has to
configure itself is the endpoint's *setup* (:class:`weftnet.docker.endpoint_table.Setup`).

Ref: docs/protocol/docker.md#endpoints, #routes.
"""

from __future__ import annotations

import errno
import logging
import re
import string
import time
from collections.abc import Container, Iterator
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Interface, ip_interface
from typing import Final

import anyio
from anyio.abc import TaskGroup
from msgspec.structs import replace

from weftnet.base.errors import ClaimConflictError, ConfigError, WeftError
from weftnet.base.ip import Family, Interface
from weftnet.base.keyed_locks import KeyedLocks
from weftnet.base.log import kv
from weftnet.base.text import list_some
from weftnet.base.timer_scale import scaled
from weftnet.containers.attaching import AttachRequest
from weftnet.containers.interfaces import logged
from weftnet.containers.inventory import ContainerEnd, container_end
from weftnet.containers.records import Attachment
from weftnet.containers.runtimes.description import DescribedEndpoint, Description
from weftnet.containers.service import ContainerService
from weftnet.contract.networks import is_replica
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.docker.endpoint_table import Endpoint, EndpointTable, Setup, port_of
from weftnet.docker.layouts import overlap
from weftnet.docker.messages import (
    WAIT_S,
    EndpointInterface,
    EndpointRequest,
    Reply,
    options_of,
    parsed,
)
from weftnet.docker.network_ids import Networks
from weftnet.docker.pools import Pools
from weftnet.docker.sandboxes import Sandboxes
from weftnet.docker.settings import Network, check_endpoint_options
from weftnet.host.addresses.isolated import Move
from weftnet.host.addresses.reconciler import BridgeAddresses
from weftnet.host.firewall.docker_rules import translates_ports
from weftnet.linux import link_requests as req
from weftnet.linux.errors import NetnsError, NetnsGoneError
from weftnet.linux.interface_names import DEFAULT_IFNAME
from weftnet.linux.links import find_link, read_link

log = logging.getLogger(__name__)

#: The prefix of ``Attachment.network`` for endpoints. The name of a CNI network cannot contain a
#: colon, so a CNI attachment is never mistaken for an endpoint.
_NETWORK_PREFIX: Final = "docker:"
#: The name of the container's end while that end is still on the host, as in Weave Net.
_OFFERED: Final = re.compile("vethwg[0-9a-z]{9}")
_ISOLATED_PREFIX: Final = "eth"
#: The multicast route. In Docker's protocol, route type 1 is a route without a gateway.
_MULTICAST: Final = {"Destination": str(req.MULTICAST), "RouteType": 1}
#: Time in which Docker's API must describe the container of a new endpoint. The limit is generous,
#: because Docker may be starting many containers.
_DESCRIBED_S: Final = scaled(120.0)
_UNDESCRIBED: Final = "Docker's API has not described it; dockerd has to serve /var/run/docker.sock"
_UNREADABLE: Final = (
    "a dockerd with a mount namespace of its own needs its default --pidfile, and the node "
    "CAP_SYS_PTRACE"
)


def is_endpoint(record: Attachment) -> bool:
    """Return whether an attachment is known to be an endpoint of the driver."""
    return record.network.startswith(_NETWORK_PREFIX)


class Endpoints:
    """The handlers of Docker's calls about endpoints. All endpoints are on the node's bridge.

    Methods raise WeftError if a request is invalid, or the kernel, allocator or disk fails.
    """

    def __init__(
        self,
        containers: ContainerService,
        pools: Pools,
        networks: Networks,
        table: EndpointTable,
        sandboxes: Sandboxes,
        on_bridge: BridgeAddresses,
        tasks: TaskGroup,
    ) -> None:
        attachments = self._attachments = containers.attachments
        self._registry = attachments.registry
        self._host = attachments.host
        self._pools = pools
        self._plan = pools.addresses.plan
        self._networks = networks
        self._table = table
        self._sandboxes = sandboxes
        self._routes = sandboxes.host_routes
        self._on_bridge = on_bridge
        self._bridge = containers.bridge
        self._bridge_ready = containers.bridge_ready
        self._tasks = tasks
        self._locks = KeyedLocks()

    def find(self, port: str) -> Attachment | None:
        """Return the attachment with this host end."""
        return self._registry.at_port(port)

    def has_problem(self, port: str) -> bool:
        """Return whether the node has failed to configure the container with this host end."""
        return (endpoint := self._table.get(port)) is not None and bool(endpoint.problem)

    def warnings(self, *, is_connected: bool) -> Iterator[NodeWarning]:
        """Yield an error if containers run without their names or routes."""
        failed, now = [], time.time()
        for record in filter(is_endpoint, self._registry.records):
            endpoint = self._table.get(record.host_ifname)
            # If Docker's API responds and the endpoint is in no namespace, the endpoint is a
            # leftover, and no running container is affected.
            may_run = not is_connected or (endpoint is not None and endpoint.sandbox)
            if endpoint is not None and endpoint.problem:
                failed.append((record, endpoint.problem))
            elif may_run and not record.netns and now - record.made_at_s > _DESCRIBED_S:
                failed.append((record, _UNDESCRIBED))
        for record, problem in failed[:1]:
            names = list_some([_label(each) for each, _ in failed], 1)
            text = f"Docker's container {names} may lack names and routes: {problem}"
            yield NodeWarning(WarningCode.DOCKER_CONTAINER, text, subject=record.host_ifname)

    async def restore(self) -> None:
        """Resume serving the endpoints that existed before the node started."""
        records = [each for each in self._registry.records if is_endpoint(each) and each.netns]
        await self._sandboxes.restore({self._recall(each): each for each in records})

    def _recall(self, record: Attachment) -> Endpoint:
        """Rebuild and return the Endpoint of an attachment from before the node restarted."""
        endpoint, stem = self._table.add(record.host_ifname), record.ifname.rstrip(string.digits)
        prefix = self._networks.get(record.network.removeprefix(_NETWORK_PREFIX)).prefix
        endpoint.needs_altname = stem != DEFAULT_IFNAME and stem in (prefix, _ISOLATED_PREFIX)
        return endpoint

    def keep_only(self, ports: Container[str]) -> None:
        """Forget every endpoint whose host end is not in ``ports``."""
        for endpoint in (each for each in self._table if each.port not in ports):
            self._sandboxes.leave(endpoint)
            if endpoint.deleted is None:  # otherwise _delete() removes it after the detach
                self._table.remove(endpoint)

    async def create(self, request: EndpointRequest) -> Reply:
        """Attach an endpoint, with the container's end left on the host."""
        endpoint, given = request.endpoint, request.interface or EndpointInterface()
        network, options = self._networks.get(request.network), options_of(request)
        leased, addresses = self._addresses(given, network)
        await self._table.await_deletions()
        ident = self._pools.ident_for(leased)
        try:
            network = await self._networks.settings_for(request.network, leased.network)
            if not network.inherited:
                check_endpoint_options(request.options or {})
                await self._networks.acquire(request.network)
                self._check_unused(addresses)
            with anyio.move_on_after(WAIT_S):
                await self._bridge_ready.wait()
            async with self._locks.hold(port_of(endpoint)):
                for ring_address in dict.fromkeys(
                    filter(None, map(self._plan.ring_address, addresses))
                ):
                    # The IPv6 address need not correspond to the leased IPv4 address: --ip6 may
                    # have given it, or it may come from the pool of another subnet.
                    if ring_address != leased:
                        await self._pools.end_lease(
                            self._pools.ident_for(ring_address), is_attached=False
                        )
                    await self._claim(ident, ring_address, network)
                record = await self._attachments.attach(
                    AttachRequest(
                        container=endpoint,
                        netns=None,
                        ifname=offered(endpoint),
                        bridge=self._bridge,
                        fixed=addresses,
                        mtu=network.mtu,
                        mac=given.mac_address or None,
                        multicast_route=False,
                        network=_NETWORK_PREFIX + request.network,
                        ident=ident,
                    )
                )
        finally:
            await self._pools.end_lease(ident, is_attached=self._registry.has_ident(ident))
        self._table.add(record.host_ifname).options = options
        # Docker refuses a response that repeats a value from its own request.
        added = {} if given.mac_address else {"MacAddress": record.mac}
        if addresses[-1].version == 6 and not given.address6:
            added["AddressIPv6"] = str(addresses[-1])
        return {"Interface": added} if added else {}

    def _addresses(
        self, given: EndpointInterface, network: Network
    ) -> tuple[IPv4Interface, tuple[Interface, ...]]:
        """Return the address that the IPAM driver leased for an endpoint, and all its addresses.

        The leased address is always IPv4 (see :mod:`weftnet.docker.pools`). On a network without
        ``--ipv6``, the driver itself adds the mapped IPv6 address, which consists of the node's
        IPv6 prefix and the IPv4 address. An example is a network that was created before the node
        had an IPv6 prefix. On a network with ``--ipv6``, Docker omits the IPv6 address only if the
        container has IPv6 turned off.
        """
        ipv6 = None
        if given.address6:
            ipv6 = parsed(IPv6Interface, given.address6, "the endpoint's IPv6 address")
            if not given.address and (ring_address := self._plan.ring_address(ipv6)) is not None:
                return ring_address, (ipv6,)
        ipv4 = parsed(IPv4Interface, given.address, "the endpoint's IPv4 address")
        ring_address = self._pools.ring_address_of(ipv4)
        adds_mapped = Family.IPV6 in self._plan.families and network.fits_ipv6 and not network.ipv6
        if ipv6 is None and adds_mapped:
            ipv6 = self._plan.mapped(ring_address)
        if Family.IPV4 in self._plan.families:
            return ring_address, (ring_address,) if ipv6 is None else (ring_address, ipv6)
        if ipv6 is None:
            raise ConfigError("the node has only IPv6, which is off in this container or network")
        return ring_address, (ipv6,)

    def _check_unused(self, addresses: tuple[Interface, ...]) -> None:
        """Raise an error if one of these addresses is in a custom subnet and already in use.

        A custom subnet lies outside the node's allocation range and IPv6 prefix. The allocator
        covers only a part of such a subnet, and cannot detect a conflict between two fixed
        addresses outside that part.
        """
        self._networks.service.custom.check_unused(addresses)
        for address in (each for each in addresses if self._plan.ring_address(each) is None):
            holders = self._registry.by_ip.find(address.ip)
            for other in (each for each in holders if address in each.addresses):
                raise ClaimConflictError(f"address {address} is in use by container {other.label}")

    async def _claim(self, ident: str, address: IPv4Interface, network: Network) -> None:
        try:
            await self._pools.addresses.claim(ident, address, timeout_s=WAIT_S)
        except ClaimConflictError as err:
            options = "--ip6 or --ip" if Family.IPV6 in self._plan.families else "--ip"
            remedy = f"give another {options}, or remove that container"
            if network.dockers_ipam:
                remedy += ", or create the network with --ipam-driver weave"
            raise ClaimConflictError(f"{err}; {remedy}") from err

    async def join(self, request: EndpointRequest) -> Reply:
        """Handle Join: tell Docker which interface to move, and which routes to add."""
        port, path = port_of(request.endpoint), request.sandbox_key
        if (record := self.find(port)) is None:
            raise ConfigError(f"endpoint {request.endpoint} is not attached")
        endpoint, settings = self._table.add(port), self._networks.get(request.network)
        self._sandboxes.leave(endpoint)
        endpoint.has_left = False
        exists = self._sandboxes.exists(path)
        setup = replace(await self._setup(request, record), placed=self._conflicts(path, record))
        has_ipv4 = record.addresses[0].version == 4
        ifname, prefix = endpoint.options.ifname, self._prefix(request.network)
        endpoint.network = settings.name
        endpoint.needs_altname = not (setup.placed or ifname or prefix == DEFAULT_IFNAME)
        stem = ifname.rstrip(string.digits)[:13] or ("" if setup.placed else prefix)
        endpoint.is_ethwe = stem == DEFAULT_IFNAME
        reply: Reply = {}
        if not setup.placed:  # a Docker that ignores DstName appends a number to the prefix
            names = {"SrcName": offered(request.endpoint), "DstPrefix": stem, "DstName": ifname}
            reply["InterfaceName"] = names
            # Only the first endpoint gets the multicast route: the kernel refuses a duplicate.
            is_first = not self._sandboxes.joined(path)
            if is_first and has_ipv4 and settings.multicast:
                reply["StaticRoutes"] = [_MULTICAST]
        # Give Docker the gateway, so that Docker adds the default route, except in these cases:
        # - The container publishes ports. If it had a gateway, Docker would not connect it to
        #   docker_gwbridge, and might revoke the ports that it publishes on another bridge.
        # - The node itself has to configure the interface, and the namespace does not exist yet.
        #   When Docker later adds the default route, it would have no route to the gateway.
        # - The container has no IPv4 address, and its network has no gateway of its own.
        if setup.hop is not None and not setup.bindings and (exists or not setup.placed):
            if record.addresses[-1].version == 6 and (has_ipv4 or setup.gateway):
                reply["GatewayIPv6"] = str(self._plan.mapped(setup.hop))
            if has_ipv4:  # Docker before 28 ignores an IPv6 gateway without an IPv4 gateway
                reply["Gateway"] = str(setup.hop)
                setup = Setup(placed=setup.placed)
        if "Gateway" not in reply and not settings.internal and self._sandboxes.is_connected:
            with logged("cannot create Docker's gateway bridge"):
                await self._networks.gateway_bridge.provide()
        try:
            self._table.configure(endpoint, setup)
            if endpoint.has_setup:
                await self._table.save()
                await self._routes.reconcile()
            endpoint.awaits_placement = setup.placed
            await self._sandboxes.join(endpoint, path, record)
            await self._sandboxes.place(endpoint)
        except BaseException:  # also a cancellation: no half-joined endpoint may stay
            self._sandboxes.leave(endpoint)
            raise
        return reply

    def _prefix(self, network: str) -> str:
        """Return the prefix of the interfaces of a network."""
        named = self._networks.named(network)
        is_isolated = named is not None and named.isolated
        default = _ISOLATED_PREFIX if is_isolated else DEFAULT_IFNAME
        return self._networks.get(network).prefix or default

    def _conflicts(self, path: str, record: Attachment) -> bool:
        """Return whether Docker would refuse an endpoint because its subnet overlaps another's.

        The check covers the other endpoints in the namespace at ``path``. While that namespace is
        missing, it skips interfaces that the node configures, since Docker will not see their
        routes.
        """
        exists = self._sandboxes.exists(path)
        return any(
            overlap(record.addresses, other.addresses)
            for endpoint, other in self._sandboxes.joined(path).items()
            if exists or not endpoint.setup.placed
        )

    async def _setup(self, request: EndpointRequest, record: Attachment) -> Setup:
        """Return an endpoint's next hops and published ports, as if Docker configured none."""
        settings = self._networks.get(request.network)
        bindings = () if settings.internal else options_of(request).bindings or ()
        named = self._networks.named(request.network)
        own = [each for each in map(self._plan.ring_address, record.addresses) if each is not None]
        host, gateway = None, None if named is None else named.gateway
        ip_range = IPv4Network(settings.ip_range) if settings.ip_range else None
        first, is_fallback = record.addresses[0], False
        if named is not None and named.isolated:
            host = await self._on_bridge.join(named, ip_range)
            if named.internal:  # The host reaches the container, but is not its gateway.
                return Setup()
        else:  # on a network that is not isolated, each host may have its own gateway
            texts = (*settings.gateways, *settings.gateways6)
            given = (self._plan.ring_address(ip_interface(each)) for each in texts)
            subnets = {each.network for each in own}
            gateway = next((each.ip for each in given if each and each.network in subnets), None)
            # Docker's own IPAM would not know of the host's address, and give it to a container.
            if bindings and isinstance(first, IPv4Interface) and not settings.dockers_ipam:
                host = await self._routes.gateway_in(first.network, ip_range)
                is_fallback = host is not None and gateway in (None, first.ip)
        if any(each.ip == gateway for each in own):
            gateway = None
        setup = Setup(host=host, gateway=gateway, bindings=bindings, is_guarded=bool(bindings))
        if host and bindings and isinstance(first, IPv4Interface):
            only_proxy = not await translates_ports()
            setup = replace(setup, ipv4=first.ip, is_fallback=is_fallback, only_proxy=only_proxy)
        if not isinstance(last := record.addresses[-1], IPv6Interface):
            return setup
        # Until Docker's API has described a network, assume that the network may be internal.
        is_external = bool(settings.name) and not settings.internal
        routes_ipv6 = is_external and (setup.hop is None or is_fallback)
        if routes_ipv6 and (link_hop := await self._routes.next_hop()) and not is_fallback:
            setup = replace(setup, link_hop=link_hop, routed=last)
        return replace(setup, ipv6=last.ip) if settings.ipv6 and (host or setup.routed) else setup

    async def settle(self, request: EndpointRequest) -> Reply:
        """Handle EndpointOperInfo: finish the setup before the container's program starts.

        Docker makes this call after each Join.
        """
        if (endpoint := self._table.get(port_of(request.endpoint))) is not None:
            await self._sandboxes.settle(endpoint, request)
        return {"Value": {}}

    async def leave(self, request: EndpointRequest) -> Reply:
        """Handle Leave: end the endpoint's DNS, routes and published ports in the container."""
        endpoint = self._table.add(port_of(request.endpoint))
        endpoint.has_left = True
        await self._sandboxes.retire(endpoint)
        return {}

    async def delete(self, request: EndpointRequest) -> Reply:
        """Handle DeleteEndpoint: detach the endpoint in a task. An unknown endpoint is no error.

        Docker need not wait while the kernel deletes the veth pair, which takes tens of
        milliseconds. Docker would ignore a failure anyway. After a failure, the next comparison
        with Docker's list of endpoints repeats the detach.
        """
        endpoint = self._table.add(port_of(request.endpoint))
        if endpoint.deleted is None:
            endpoint.deleted = anyio.Event()
            self._tasks.start_soon(self._delete, endpoint, endpoint.deleted)
        return {}

    async def _delete(self, endpoint: Endpoint, done: anyio.Event) -> None:
        try:
            await self.remove(endpoint.port)
        except Exception as err:  # noqa: BLE001  a failure must not end the process
            log.error("cannot detach an endpoint of Docker", extra=kv(err=err))
        finally:
            endpoint.deleted = None
            done.set()
        if self.find(endpoint.port) is None:
            self._table.remove(endpoint)

    async def remove(self, port: str) -> None:
        """Detach the endpoint with this host end."""
        async with self._locks.hold(port):
            if (record := self.find(port)) is not None:
                await self._attachments.detach(*record.key, everything=True)

    def has_next_hop(self, container: str) -> bool:
        """Return whether the node sets a default route in a container."""
        records = self._registry.by_container.find(container)
        endpoints = filter(None, (self._table.get(each.host_ifname) for each in records))
        return any(each.setup.has_hop for each in endpoints)

    async def describe(self, container: Description) -> list[str]:
        """Update a container's endpoints from Docker's description of the container.

        Return the names of the driver's networks on which the container has an interface.
        """
        ours = []
        for network, member in container.networks.items():
            try:
                if member.endpoint and await self._identify(member, container):
                    ours.append(network)
            # Docker describes a container only after its start, so the error is not caused by an
            # unfinished start. Record it as a problem at once.
            except WeftError as err:
                endpoint = self._table.get(port_of(member.endpoint))
                if endpoint is not None and not endpoint.has_left:
                    is_hidden = isinstance(err, NetnsError | NetnsGoneError)
                    endpoint.problem = f"{err}; {_UNREADABLE}" if is_hidden else str(err)
                raise
        self._sandboxes.describe(container)
        return ours

    async def _identify(self, member: DescribedEndpoint, container: Description) -> bool:
        """Record an endpoint's container. Return False if the interface is not in it yet."""
        port, sandbox = port_of(member.endpoint), container.network_settings.sandbox_key
        if self.find(port) is None:
            return False
        await self._sandboxes.place(endpoint := self._table.add(port))
        is_replicated = self._networks.get(member.network).replicas
        endpoint.is_unique = not (is_replicated or is_replica(container.config.labels))
        async with self._locks.hold(port):
            record = self.find(port)
            if record is None or (seen := await self._host.run(self._container_end, port)) is None:
                return False
            with self._host.files.netns(sandbox) as netns:
                known = replace(
                    record,
                    container=container.id,
                    ifname=seen.ifname,
                    label=container.name.lstrip("/"),
                    network=_NETWORK_PREFIX + member.network,
                    netns=sandbox,
                    netns_id=netns.ident,
                    # a container may have IPv6 turned off
                    addresses=_present(record.addresses, seen),
                )
            if known != record:
                await self._attachments.rename(record, known)
            if endpoint.has_left:
                return False
            if not endpoint.sandbox:
                self._recall(known)
            await self._sandboxes.join(endpoint, sandbox, known)
            stored = parsed(IPv4Address, member.gateway, "gateway") if member.gateway else None
            self._follow_host(endpoint, known, stored)
        return True

    async def host_moved(self, move: Move) -> None:
        """Route the containers of a network through the host's new address."""
        for record in filter(is_endpoint, self._registry.records):
            endpoint = self._table.get(record.host_ifname)
            network = self._networks.service.network_of(record.addresses[0])
            if endpoint is None or network is None or network.subnet != move.subnet:
                continue
            uses_host = network.gateway in (None, self._plan.ring_address(record.addresses[0].ip))
            stored = move.old if uses_host and not network.internal else None
            if endpoint.sandbox and self._follow_host(endpoint, record, stored):
                await self._sandboxes.reroute(endpoint, move.hops(self._plan))

    def _follow_host(
        self, endpoint: Endpoint, record: Attachment, stored: IPv4Address | None
    ) -> bool:
        """Put the host's current address into an endpoint's setup; return whether that changed it.

        ``stored`` is the gateway that Docker has stored for the endpoint. Docker cannot change
        that gateway, so the node takes over the default route when the host's address changes.
        """
        network, setup = self._networks.service.network_of(record.addresses[0]), endpoint.setup
        if network is None or not (joined := self._on_bridge.networks.joined.get(network.subnet)):
            return False
        if setup.host is not None:
            self._table.configure(endpoint, replace(setup, host=joined.ring_address))
        elif stored not in (None, joined.ring_address, network.gateway):
            versions = frozenset(each.version for each in record.addresses)
            taken_over = replace(
                setup, host=joined.ring_address, former_host=stored, defaults=versions
            )
            self._table.configure(endpoint, taken_over)
        return endpoint.setup != setup

    async def remove_unclaimed(self) -> None:
        """Delete the veth pairs that have both ends on the host and belong to no attachment."""
        for link in map(read_link, (await self._host.run(self._list_links))):
            port = port_of(link.name.removeprefix("vethwg"))
            if _OFFERED.fullmatch(link.name) and not (self._locks.is_held(port) or self.find(port)):
                request = req.delete_link(link.index, link.name)
                await self._host.run(self._host.netlink.one, request, errno.ENODEV)

    def _list_links(self) -> list[bytes]:
        return self._host.netlink.one(req.list_links()).found

    def _container_end(self, port: str) -> ContainerEnd | None:
        link = find_link(self._host.netlink, port)
        seen = None if link is None else container_end(self._host.netlink, link)
        return seen if seen is not None and seen.up else None


def _label(record: Attachment) -> str:
    """Return the name of an endpoint's container, or else its address."""
    if record.label or not record.addresses:
        return record.label
    return f"at {record.addresses[0].ip}"


def _present(addresses: tuple[Interface, ...], seen: ContainerEnd) -> tuple[Interface, ...]:
    found = tuple(each for each in addresses if each.version == 4 or each in seen.addresses)
    return found or addresses


def offered(endpoint: str) -> str:
    """Return the name that the container's end of an endpoint has while it is on the host."""
    return f"vethwg{endpoint[:9]}"
