"""Docker's Join and Leave, which put an endpoint into a container and take it out."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Interface

from weftnet.base.address_plan import AddressPlan
from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family, Interface
from weftnet.docker.endpoints import Endpoints, offered, port_of
from weftnet.docker.messages import EndpointRequest, Reply
from weftnet.docker.networks import Networks
from weftnet.docker.sandboxes import Sandboxes
from weftnet.docker.settings import Network
from weftnet.linux import link_requests as req
from weftnet.linux.interface_names import DEFAULT_IFNAME

#: Docker's types of a route, with a gateway and without.
_NEXT_HOP, _CONNECTED = 0, 1


class Joins:
    """The handlers of both calls."""

    def __init__(
        self, plan: AddressPlan, networks: Networks, endpoints: Endpoints, sandboxes: Sandboxes
    ) -> None:
        self._plan = plan
        self._networks = networks
        self._endpoints = endpoints
        self._sandboxes = sandboxes

    async def join(self, request: EndpointRequest) -> Reply:
        """Name the interface that Docker has to move, and its routes."""
        if (record := self._endpoints.find(port_of(request.endpoint))) is None:
            raise ConfigError(f"endpoint {request.endpoint} is not attached")
        network = self._networks.get(request.network)
        gateways = {each.version: self._gateway(network, each) for each in record.addresses}
        routes: list[Reply] = []
        if request.sandbox_key not in self._sandboxes:  # the kernel takes a route only once
            if network.multicast and 4 in gateways:
                routes.append({"Destination": str(req.MULTICAST), "RouteType": _CONNECTED})
            # Docker before 28, known by the missing namespace, ignores a gateway of IPv6 alone;
            # later versions refuse this route
            is_alone = gateways.get(6) and not gateways.get(4)
            if is_alone and not self._sandboxes.exists(request.sandbox_key):
                hop = gateways.pop(6)
                routes.append({"Destination": "::/0", "RouteType": _NEXT_HOP, "NextHop": hop})
            elif is_alone and 4 in gateways:
                # with any gateway, later versions omit docker_gwbridge and its IPv4 default route
                number = self._plan.number(IPv6Interface(gateways[6]))
                gateways[4] = "" if number is None else str(number.ip)
        await self._sandboxes.join(request.sandbox_key, record)
        return {
            "InterfaceName": {"SrcName": offered(request.endpoint), "DstPrefix": DEFAULT_IFNAME},
            "Gateway": gateways.get(4, ""),
            "GatewayIPv6": gateways.get(6, ""),
            "StaticRoutes": routes,
        }

    def _gateway(self, network: Network, address: Interface) -> str:
        """Return the gateway for an address; without IPv4, the gateway's mapped address."""
        if (gateway := network.gateway_for(address)) or Family.IPV4 in self._plan.families:
            return gateway
        number = self._plan.number(address)
        gateway = "" if number is None else network.gateway_for(number)
        return gateway and str(self._plan.mapped(IPv4Address(gateway)))

    async def leave(self, request: EndpointRequest) -> Reply:
        """Let go of the container's namespace."""
        self._sandboxes.leave(port_of(request.endpoint))
        return {}
