"""This module serves netavark, podman's network tool, by translating its calls into CNI calls.

The ADD is that of ``weave-net``, extended by the work that netavark does for its own drivers but
leaves to a plugin: choosing routes and enabling IP forwarding.

Ref: docs/protocol/cni.md#netavark, #published-ports.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from ipaddress import IPv4Interface, IPv4Network, IPv6Interface, ip_address
from pathlib import Path
from typing import Any, Final

import msgspec

from weftnet.base import ip
from weftnet.base.address_plan import AddressPlan
from weftnet.base.errors import CniError, WeftError
from weftnet.base.threads import run_in_thread
from weftnet.cni import fields
from weftnet.cni.call_order import CallTimer
from weftnet.cni.cni_networks import CniNetworks
from weftnet.cni.cni_record import CniRecord
from weftnet.cni.codes import EXIT_FAILED, invalid
from weftnet.cni.config import WeaveNetConfig, allocation_timeout, decode_object
from weftnet.cni.dispatch import Dispatcher
from weftnet.cni.fields import Address
from weftnet.cni.gateway import Bridges, Gateways, RoutePlan
from weftnet.cni.ipams import Ipams, no_allocation
from weftnet.cni.netavark.messages import (
    DRIVER,
    Network,
    Setup,
    as_named,
    create,
    parse_network,
    parse_setup,
    status_block,
)
from weftnet.cni.netavark.podman_networks import PodmanNetworks
from weftnet.cni.plugin import Call
from weftnet.cni.readiness import Readiness
from weftnet.cni.request import CniRequest, CniResponse
from weftnet.cni.result import Route, decode
from weftnet.cni.weave_net import Naming, Resolvers, WeaveNet
from weftnet.containers.attachments import Attachments
from weftnet.containers.records import Attachment
from weftnet.containers.runtimes.podman import Podman
from weftnet.contract.networks import PODMAN_DOMAIN, NamedNetwork, is_replica
from weftnet.host.address_spec import AddressSpec, FixedAddress, FromSubnet
from weftnet.ipam.mapping import AddressMapping
from weftnet.ipam.service import IpamService, mapping_of
from weftnet.linux.link_requests import host_network
from weftnet.linux.netns import Netns
from weftnet.linux.settings import sysctl

#: The key under which the input of ``setup`` is put into the configuration of the resulting ADD.
SETUP_KEY: Final = "netavark"
_CREATE: Final = "CREATE"
_VERSION: Final = "1.0.0"


class NetavarkFront:
    """Serves netavark's calls, and passes all others to ``dispatcher`` unchanged.

    ``setup`` becomes an ADD of :class:`PodmanNet`, so it is ordered, timed and undone like every
    CNI call. ``teardown`` does not come here as such. The stub, which is the executable that
    netavark calls, turns it into a DEL of ``weave-net``, and can store that while the node is down.

    ``addresses`` is None on a node that allocates no addresses. ``pending`` is the directory of
    pending releases.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        addresses: IpamService | None,
        bridge: str,
        pending: Path,
        networks: PodmanNetworks | None,
    ) -> None:
        self._networks = networks
        self._dispatcher = dispatcher
        self._addresses = addresses
        self._mapping = mapping_of(addresses)
        self._bridge = bridge
        self._pending = pending

    async def handle(
        self, request: CniRequest, netns_fd: int | None, timer: CallTimer | None = None
    ) -> CniResponse:
        """Serve one call, and return its result or error as a response."""
        if request.personality != DRIVER:
            return await self._dispatcher.handle(request, netns_fd, timer)
        try:
            if self._addresses is None:
                raise invalid(
                    "this node allocates no addresses", "add --ipalloc-range to its options"
                )
            if request.variables.get("CNI_COMMAND") == _CREATE:
                return await self._create(request)
            add = _as_add(request, self._mapping)
            return _translated(await self._dispatcher.handle(add, netns_fd, timer))
        except WeftError as err:
            return _response(EXIT_FAILED, {"error": str(err)})

    async def _create(self, request: CniRequest) -> CniResponse:
        given, mapping = decode_object(request.config), self._mapping
        created = create(given, mapping, self._bridge, str(self._pending))
        network = parse_network(created, mapping)
        if self._networks is not None:
            named, warning = await self._networks.create(network, request.variables)
            stderr = f"warning: {warning}\n".encode() if warning else b""
            gateway = await self._networks.gateway_of(named, network.pool)
            return _response(0, as_named(created, named, mapping, gateway), stderr)
        subnet = network.subnet
        if network.subnet6 or (subnet is not None and not subnet.overlaps(mapping.universe)):
            raise invalid(
                f"--subnet: {network.subnet6 or subnet} is outside the allocation range",
                f"on Kubernetes, choose a part of {mapping.universe}",
            )
        if network.isolate:
            raise invalid(
                "--opt isolate: a node on Kubernetes isolates no networks", "leave it out"
            )
        return _response(0, created)

    async def overdue(self, request: CniRequest, timer: CallTimer) -> CniResponse:
        """Wait until the call times out; return an error response that names the cause."""
        if request.personality != DRIVER:
            return await self._dispatcher.overdue(request, timer)
        try:
            request = _as_add(request, self._mapping)
        except CniError:
            pass  # not a valid setup, so handle() responds at once
        return _translated(await self._dispatcher.overdue(request, timer))


def _as_add(request: CniRequest, mapping: AddressMapping) -> CniRequest:
    """Return the ADD for a ``setup``. Raises CniError if its input is invalid."""
    given = decode_object(request.config)
    setup = parse_setup(given, mapping)
    variables = {
        **request.variables,
        "CNI_COMMAND": "ADD",
        "CNI_CONTAINERID": setup.container,
        "CNI_IFNAME": setup.ifname,
        "CNI_NETNS": request.variables.get("CNI_NETNS", ""),
        "CNI_ARGS": f"K8S_POD_NAME={setup.name}",  # as podman 4 names its containers
    }
    config = {
        "cniVersion": _VERSION,
        "name": setup.network.name,
        "mtu": setup.network.mtu,
        "timeout": setup.network.timeout_s,
        "runtimeConfig": {"mac": setup.mac, "aliases": setup.aliases},
        SETUP_KEY: given,
    }
    return CniRequest(DRIVER, variables, msgspec.json.encode(config))


def _translated(response: CniResponse) -> CniResponse:
    shape = msgspec.json.decode(response.stdout)
    if response.status == 0:
        return _response(0, status_block(decode(shape, _VERSION)), response.stderr)
    text = ": ".join(filter(None, (shape["msg"], shape.get("details"))))
    return _response(response.status, {"error": text}, response.stderr)


def _response(status: int, shape: Mapping[str, Any], stderr: bytes = b"") -> CniResponse:
    return CniResponse(status, msgspec.json.encode(shape) + b"\n", stderr)


class PodmanNet(WeaveNet):
    """The plugin behind netavark's ``setup``.

    ``podman_networks`` is None on a node without networks by name. The other arguments are those
    of :class:`WeaveNet`.
    """

    def __init__(
        self,
        attachments: Attachments,
        ipams: Ipams,
        gateways: Gateways,
        bridges: Bridges,
        own_bridge: str,
        readiness: Readiness | None,
        mtu: Callable[[], int] | None,
        dns: Resolvers | None,
        naming: Naming | None,
        *,
        named: CniNetworks | None,
        podman_networks: PodmanNetworks | None,
    ) -> None:
        super().__init__(
            attachments,
            ipams,
            gateways,
            bridges,
            own_bridge,
            readiness,
            mtu,
            dns,
            naming,
            named=named,
        )
        self._podman_networks = podman_networks

    async def _attach_built_in(
        self, call: Call, config: WeaveNetConfig, netns: Netns
    ) -> Attachment:
        setup = self._setup(config)
        network = setup.network
        call.notes.extend(f"warning: {text}" for text in setup.warnings)
        if self._allocations.allocator is None:
            raise no_allocation()
        named = None
        if self._podman_networks is not None:
            named = await self._podman_networks.enter(network, call.environment.variables)
        subnet = (named or network).subnet or self._allocations.allocator.default_subnet
        wanted = FromSubnet(subnet, network.pool)
        specs = _specs(setup, wanted, subnet, self._allocations.mapping.plan)
        if self._podman_networks is not None:
            fixed = (one.address for one in specs if isinstance(one, FixedAddress))
            self._podman_networks.references.service.custom.check_unused(fixed)
        if named is not None and named.isolated:
            # Record this host as the gateway. A container may take or release the gateway address
            # later. NetworkReferences.with_return_paths then turns masquerading of the published
            # ports on or off, so that their replies still return through this host.
            plan, is_here = await self._plan_isolated(call, config, netns, setup, named), True
        else:
            plan, is_here = await self._plan_open(call, config, netns, setup, subnet)
        # netavark passes no labels of the container, so read them from podman's database
        labels = await run_in_thread(Podman(self._host.files).labels, setup.container)
        cni_record = CniRecord(
            ports=setup.ports,
            ports6=setup.ports6,
            routed_here=network.default_route and is_here,
            unique=not (network.replicas or is_replica(labels)),
        )
        return await self._attach(call, config, netns, plan, addresses=specs, cni_record=cni_record)

    async def _plan_isolated(
        self, call: Call, config: WeaveNetConfig, netns: Netns, setup: Setup, named: NamedNetwork
    ) -> RoutePlan:
        """Give the host its address in an isolated network; return the container's routes."""
        network, plan = setup.network, self._allocations.mapping.plan
        fixed = [*setup.addresses, *filter(None, map(plan.ring_address, setup.addresses6))]
        timeout_s = allocation_timeout(network.timeout_s)
        own = await self._gateways.join(named, network.pool, timeout_s, fixed)
        hop = own if named.gateway is None or named.gateway in setup.addresses else named.gateway
        gateways: dict[int, Address | None] = {}
        routes = list(network.routes)
        for served in self._served(call, netns, plan.networks(named.subnet)):
            gateway, local = (
                one if served.version == 4 else plan.mapped(one) for one in (hop, own)
            )
            gateways[served.version] = gateway
            routes += _routes(
                network, served, gateway, local, self._usual_dns(config, named.subnet)
            )
        return RoutePlan(gateways, tuple(routes))

    async def _plan_open(
        self, call: Call, config: WeaveNetConfig, netns: Netns, setup: Setup, subnet: IPv4Network
    ) -> tuple[RoutePlan, bool]:
        """Give the host an address in a network that is not isolated.

        Return the container's routes, and whether the host is its gateway.
        """
        network = setup.network
        chosen = network.gateway
        is_here = (
            chosen is not None
            and chosen not in setup.addresses  # this container is the gateway
            and await self._gateways.take(IPv4Interface((chosen, subnet.prefixlen)))
        )
        mapping = self._allocations.mapping
        gateways: dict[int, Address | None] = {}
        routes = list(network.routes)
        for served in self._served(call, netns, mapping.plan.networks(subnet)):
            # DNS and published ports need this host's address, even if the gateway is elsewhere
            gateway = local = await self._gateways.of_bridge(call, config.bridge, served)
            if chosen is not None and chosen not in setup.addresses:
                gateway = chosen if served.version == 4 else mapping.plan.mapped(chosen)
            is_here |= gateway == local
            gateways[served.version] = gateway
            routes += _routes(network, served, gateway, local, self._usual_dns(config))
        await self._gateways.open(config.bridge, routes)
        # Enabling IPv6 forwarding is left to the user, because it makes the host ignore router
        # advertisements.
        if not network.internal and 4 in gateways:
            sysctl.ensure(sysctl.NET / "ipv4" / "ip_forward", "1")
        return RoutePlan(gateways, tuple(routes)), is_here

    def _usual_dns(
        self, config: WeaveNetConfig, subnet: IPv4Network | None = None
    ) -> dict[str, Any]:
        """Return the resolver settings, minus the servers that the container's other networks list.

        A server must be listed by only one network. When a container leaves a network, podman
        removes that network's servers from resolv.conf, even if another network lists them too.
        """
        setup = self._setup(config)
        if not setup.network.dns or not (usual := super()._usual_dns(config, subnet)):
            return {}
        others = [one for one in self._records_of(setup.container) if one.ifname != setup.ifname]
        named = [
            server for other in others for server in CniRecord.of(other).dns.get("nameservers", ())
        ]
        return {
            "nameservers": [each for each in usual["nameservers"] if each not in named],
            # Use podman's search domain. With the node's own domain, the DNS server could not
            # distinguish a name that the resolver has expanded from one that was given in full.
            "search": [PODMAN_DOMAIN],
            "upstream": list(setup.network.upstream),
        }

    def _setup(self, config: WeaveNetConfig) -> Setup:
        return parse_setup(fields.table(config.base.raw, SETUP_KEY), self._allocations.mapping)


def _specs(
    setup: Setup, automatic: FromSubnet, subnet: IPv4Network, plan: AddressPlan
) -> tuple[AddressSpec, ...]:
    """Return the requests for a container's addresses. Raises CniError if one is invalid."""
    for one in setup.addresses:
        if not subnet.network_address < one < subnet.broadcast_address:
            raise invalid(
                f"--ip: {one} is not a host address of {subnet}, the subnet of {setup.network.name}"
            )
    fixed = tuple(FixedAddress(IPv4Interface((one, subnet.prefixlen))) for one in setup.addresses)
    length6 = 0 if setup.network.subnet6 is None else setup.network.subnet6.prefixlen
    fixed6 = tuple(FixedAddress(IPv6Interface((one, length6))) for one in setup.addresses6)
    if not fixed and not any(map(plan.ring_address, setup.addresses6)):
        return (automatic, *fixed6)
    return (*fixed, *fixed6)


def _routes(
    network: Network,
    subnet: ip.Network,
    gateway: Address | None,
    local: Address | None,
    dns: dict[str, Any],
) -> tuple[Route, ...]:
    """Return a container's routes in one family; ``local`` is this host's address in ``subnet``."""
    routes = []
    has_default = network.default_route and gateway is not None
    if has_default:
        routes.append(Route(ip.Family.of(subnet).everywhere, gateway))
    if local is not None and not (has_default and gateway == local):
        # The host replies to the container from its address in the subnet, and from those of its
        # DNS server. Add routes to these addresses, because the default route does not lead to the
        # host.
        own = dict.fromkeys((local, *map(ip_address, dns.get("nameservers", ()))))
        routes += [
            Route(host_network(one), None if one == local else local)
            for one in own
            if one.version == subnet.version and one not in subnet
        ]
    return tuple(routes)
