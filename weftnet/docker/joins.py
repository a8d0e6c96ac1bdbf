"""Docker's Join and Leave, which put an endpoint into a container and take it out.

A response leaves as much as it can to Docker. The rest becomes a duty of the node.

Source of truth: docs/protocol/docker.md#routes.
"""

from __future__ import annotations

import string
from collections.abc import Awaitable, Callable, Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Interface, ip_interface
from typing import Final

from msgspec.structs import replace

from weftnet.base.address_plan import AddressPlan
from weftnet.base.errors import ConfigError
from weftnet.containers.records import Attachment
from weftnet.contract.networks import NamedNetwork
from weftnet.docker.duties import Duty
from weftnet.docker.endpoints import Endpoints, offered, port_of
from weftnet.docker.messages import EndpointOptions, EndpointRequest, Reply, options_of
from weftnet.docker.networks import Networks
from weftnet.docker.routes import overlap
from weftnet.docker.sandboxes import Sandboxes
from weftnet.linux import link_requests as req
from weftnet.linux.interface_names import DEFAULT_IFNAME

#: The route type 1 has no gateway.
_MULTICAST: Final = {"Destination": str(req.MULTICAST), "RouteType": 1}
#: Gives the host an address in a network, from a range if there is one.
JoinHost = Callable[[NamedNetwork, IPv4Network | None], Awaitable[IPv4Address]]


class Joins:
    """The handlers of both calls. They raise WeftError."""

    def __init__(
        self,
        plan: AddressPlan,
        networks: Networks,
        endpoints: Endpoints,
        sandboxes: Sandboxes,
        join_host: JoinHost,
    ) -> None:
        self._plan = plan
        self._networks = networks
        self._endpoints = endpoints
        self._sandboxes = sandboxes
        self._duties = sandboxes.layouts.duties
        self._routes = sandboxes.layouts.host_routes
        self._join_host = join_host
        self._options: dict[str, EndpointOptions] = {}

    async def create(self, request: EndpointRequest) -> Reply:
        """Create an endpoint, and keep its options: Join has only those of the container."""
        options = options_of(request)
        reply = await self._endpoints.create(request)
        if options.ifname or options.sysctls:
            self._options[port_of(request.endpoint)] = options
        return reply

    def keep_only(self, ports: Mapping[str, object]) -> None:
        """Forget all endpoints but those with these host ends."""
        self._options = {port: each for port, each in self._options.items() if port in ports}
        self._endpoints.left.intersection_update(ports)
        self._sandboxes.keep_only(ports)

    async def join(self, request: EndpointRequest) -> Reply:
        """Name the interface that Docker has to move, and its routes."""
        port, path = port_of(request.endpoint), request.sandbox_key
        if (record := self._endpoints.find(port)) is None:
            raise ConfigError(f"endpoint {request.endpoint} is not attached")
        self._sandboxes.leave(port)
        self._endpoints.left.discard(port)
        exists = self._sandboxes.exists(path)
        duty = replace(await self._duty(request, record), placed=self._conflicts(path, record))
        options = self._options.get(port, EndpointOptions())
        has_ipv4 = record.addresses[0].version == 4
        prefix = self._networks.get(request.network).prefix or DEFAULT_IFNAME
        reply: Reply = {}
        if not duty.placed:
            reply["InterfaceName"] = _names(request.endpoint, options.ifname, prefix)
            is_first = not self._sandboxes.records(path)  # the kernel takes a route only once
            if is_first and has_ipv4 and self._networks.get(request.network).multicast:
                reply["StaticRoutes"] = [_MULTICAST]
        # With a gateway, Docker omits docker_gwbridge and may revoke the ports of another bridge.
        # It also needs a route to the gateway when it sets up the namespace.
        if duty.hop is not None and not duty.bindings and (exists or not duty.placed):
            if record.addresses[-1].version == 6 and (has_ipv4 or duty.gateway):
                reply["GatewayIPv6"] = str(self._plan.mapped(duty.hop))
            if has_ipv4:  # Docker before 28 ignores a gateway of IPv6 alone
                reply["Gateway"] = str(duty.hop)
                duty = Duty(placed=duty.placed)
        await self._enter(path, record, duty, options)
        return reply

    async def settle(self, request: EndpointRequest) -> Reply:
        """Use EndpointOperInfo, which follows each Join, to finish before the program starts."""
        await self._sandboxes.settle(port_of(request.endpoint), request)
        return {"Value": {}}

    async def leave(self, request: EndpointRequest) -> Reply:
        """Let go of the container's namespace."""
        self._endpoints.left.add(port := port_of(request.endpoint))
        self._sandboxes.leave(port)
        return {}

    async def _enter(
        self, path: str, record: Attachment, duty: Duty, options: EndpointOptions
    ) -> None:
        port = record.host_ifname
        try:
            self._duties.put(port, duty)
            if port in self._duties:
                await self._duties.save()
                await self._routes.reconcile()
            if duty.placed:
                self._sandboxes.layouts.unplaced[port] = options
            await self._sandboxes.join(path, record)
            await self._sandboxes.place(port)
        except BaseException:
            self._sandboxes.leave(port)
            raise

    def _conflicts(self, path: str, record: Attachment) -> bool:
        """Return whether Docker would find a route that overlaps with an endpoint's subnet."""
        exists = self._sandboxes.exists(path)
        return any(
            overlap(record.addresses, other.addresses)
            for port, other in self._sandboxes.records(path).items()
            if exists or not self._duties.get(port).placed
        )

    async def _duty(self, request: EndpointRequest, record: Attachment) -> Duty:
        """Return an endpoint's next hops and ports, as if Docker took care of none."""
        settings = self._networks.get(request.network)
        bindings = () if settings.internal else options_of(request).bindings or ()
        named = self._networks.named(request.network)
        own = [each for each in map(self._plan.number, record.addresses) if each is not None]
        host, gateway = None, None if named is None else named.gateway
        if named is not None and named.isolated:
            if named.internal:
                return Duty()
            ip_range = IPv4Network(settings.ip_range) if settings.ip_range else None
            host = await self._join_host(named, ip_range)
        else:  # each host may have its own gateway for such a network
            texts = (*settings.gateways, *settings.gateways6)
            given = (self._plan.number(ip_interface(each)) for each in texts)
            subnets = {each.network for each in own}
            gateway = next((one.ip for one in given if one and one.network in subnets), None)
        if any(each.ip == gateway for each in own):
            gateway = None
        duty = Duty(host=host, gateway=gateway, bindings=bindings)
        if not isinstance(last := record.addresses[-1], IPv6Interface):
            return duty
        # until Docker's API has named a network, it may be internal
        is_external = bool(settings.name) and not settings.internal
        if duty.hop is None and is_external and (link_hop := await self._routes.next_hop()):
            duty = replace(duty, link_hop=link_hop, routed=last)
        return replace(duty, ipv6=last.ip) if settings.ipv6 and (host or duty.routed) else duty


def _names(endpoint: str, ifname: str, prefix: str) -> Reply:
    """Name an interface; a Docker that ignores ``DstName`` appends a number to the prefix."""
    prefix = ifname.rstrip(string.digits)[:13] or prefix
    return {"SrcName": offered(endpoint), "DstPrefix": prefix, "DstName": ifname}
