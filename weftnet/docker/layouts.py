"""The reconciler of what the node configures in containers in Docker's stead.

Source of truth: docs/protocol/docker.md#routes, #published-ports.
"""

from __future__ import annotations

import errno
import logging
import socket
from collections.abc import Collection, Mapping
from ipaddress import IPv4Address
from typing import Any, Final

import anyio
import msgspec
from msgspec.structs import replace

from weftnet.base.address_plan import AddressPlan
from weftnet.base.errors import NftError
from weftnet.base.ip import Address, Family
from weftnet.base.log import kv
from weftnet.containers.host_access import HostAccess
from weftnet.containers.records import Attachment
from weftnet.docker.duties import Duties, Duty
from weftnet.docker.engine import Engine, EngineError
from weftnet.docker.host_routes import HostRoutes
from weftnet.docker.messages import EndpointOptions, EndpointRequest, PortBinding
from weftnet.docker.placement import apply_layout
from weftnet.docker.ports import (
    HostPort,
    container_ports,
    fixed_ports,
    ipv6_forwards,
    is_fixed,
    redirect_table,
)
from weftnet.docker.routes import Layout, Leg
from weftnet.linux.interface_names import host_ifname
from weftnet.linux.netns import Netns
from weftnet.linux.packet_filter import nft
from weftnet.linux.settings import forwarding, sysctl
from weftnet.networks.service import NetworkService

log = logging.getLogger(__name__)

#: Docker sets this only without its userland proxy.
_HAIRPIN: Final = sysctl.NET / "ipv4/conf/docker_gwbridge/route_localnet"
#: Longest delay of a container's start by a request to Docker's API.
_EARLY_S: Final = 2.0


class _Member(msgspec.Struct, rename="pascal"):
    endpoint: str = msgspec.field(default="", name="EndpointID")
    gateway: str = ""
    gw_priority: int = 0


class _Settings(msgspec.Struct, rename="pascal"):
    networks: dict[str, _Member] | None = None
    ports: dict[str, list[HostPort] | None] | None = None


class Layouts:
    """Derives a container's layout from its endpoints, and applies it. Methods raise WeftError."""

    def __init__(
        self,
        host: HostAccess,
        plan: AddressPlan,
        networks: NetworkService,
        duties: Duties,
        host_routes: HostRoutes,
        engine: Engine,
    ) -> None:
        self.duties = duties
        self.host_routes = host_routes
        #: The interfaces that the node has yet to configure, by their host ends.
        self.unplaced: dict[str, EndpointOptions] = {}
        self._host = host
        self._plan = plan
        self._networks = networks
        self._engine = engine

    def desired(self, records: Mapping[str, Attachment]) -> Layout:
        """Return the layout of a container with these endpoints; the empty one if it needs none."""
        duties = {port: self.duties.get(port) for port in records if port in self.duties}
        if not duties:
            return Layout()
        routed = (port for port, duty in duties.items() if duty.has_hop)
        first = min(
            routed, key=lambda port: (not duties[port].leads, not duties[port].hop), default=None
        )
        publishing = sorted(records, key=lambda port: not self.duties.get(port).bindings)
        return Layout(
            tuple(self._leg(record, is_first=port == first) for port, record in records.items()),
            container_ports(self.duties.get(publishing[0]).bindings),
            tuple(
                one.ip for port in publishing for one in records[port].addresses if one.version == 4
            ),
        )

    def _leg(self, record: Attachment, *, is_first: bool) -> Leg:
        duty = self.duties.get(record.host_ifname)
        network = self._networks.network_of(record.addresses[0])
        outsiders = self._addresses(() if network is None else network.outsiders)
        leg = Leg(record.host_ifname, record.addresses, duty.placed, frozenset(outsiders))
        if is_first and (hop := duty.link_hop) is not None:
            is_preferred = duty.leads and duty.outranks
            return replace(leg, fallback=hop, outbound=(hop,) if is_preferred else ())
        if not is_first or duty.hop is None:
            return leg
        leg = replace(leg, broadcasts=duty.leads is not False)
        if Family.IPV6 in self._plan.families:
            leg = replace(leg, fallback=self._plan.mapped(duty.host or duty.hop))
        # Docker's default route also leads through this host, which mostly is as good
        is_elsewhere = duty.gateway is not None and (network is None or network.gateway_held)
        blocks_neighbours = sysctl.read(_HAIRPIN) == "1"
        if duty.leads is not False and (is_elsewhere or blocks_neighbours or duty.outranks):
            leg = replace(leg, outbound=self._addresses([duty.hop]))
        return leg

    def _addresses(self, numbers: Collection[IPv4Address]) -> tuple[Address, ...]:
        has_ipv6 = Family.IPV6 in self._plan.families
        return (*numbers, *(self._plan.mapped(each) for each in numbers if has_ipv6))

    async def apply(self, netns: Netns, layout: Layout) -> None:
        """Give a namespace its interfaces and routes, and the host its forwarded ports."""
        host = self._host
        done = await host.run(apply_layout, host.netlink, netns, layout, dict(self.unplaced))
        for port in done.placed:
            self.unplaced.pop(port, None)
        if done.routes_ipv6 is not None:
            self._forward(layout, routes_ipv6=done.routes_ipv6)

    def _forward(self, layout: Layout, *, routes_ipv6: bool) -> None:
        # otherwise the ports stay with Docker's proxy, or with a bridge of Docker that has IPv6
        forwards = sysctl.read(forwarding.path_of(forwarding.FORWARDING[Family.IPV6])) == "1"
        for leg in layout.legs:
            duty = self.duties.get(leg.port)
            is_forwarded = bool(forwards and routes_ipv6 and leg.fallback and duty.forwards)
            self.duties.put(leg.port, replace(duty, is_forwarded=is_forwarded))

    async def redirect(self, netns: Netns, layout: Layout) -> None:
        """Lead published ports to servers that listen only on the container's overlay address."""
        try:
            await nft.transact(redirect_table(layout.ports, layout.targets), netns=netns)
        except NftError as err:
            message = "published ports reach only servers that listen on all addresses"
            log.warning(message, extra=kv(netns=netns.path, err=err))

    def forward_early(self, port: str, records: Mapping[str, Attachment]) -> None:
        """Forward the ports that the user has chosen. Call it once Docker has reserved them."""
        duty = self.duties.get(port)
        if duty.ipv6 is not None and duty.bindings and duty.leads is None:
            # Docker may be set to bind to one address by default, which is the same for all ports
            sample = next(filter(is_fixed, duty.bindings), None)
            listed = fixed_ports(duty.bindings) if sample and _is_bound_everywhere(sample) else {}
            self.duties.put(port, replace(duty, forwards=ipv6_forwards(duty.bindings, listed)))
            self._forward(self.desired(records), routes_ipv6=True)

    async def rank_early(self, port: str, request: EndpointRequest) -> None:
        """Let an endpoint lead if its priority is the highest; :meth:`inspect` decides the rest."""
        with anyio.move_on_after(_EARLY_S):
            is_preferred = await self._engine.is_preferred(request.network, request.endpoint)
            if is_preferred and port in self.duties:
                self.duties.put(port, replace(self.duties.get(port), leads=True, outranks=True))

    async def inspect(self, container: str) -> None:
        """Ask Docker for what it does not pass to a driver: chosen ports, and priorities."""
        found = await self._engine.container(container)
        for port, duty in described(found or {}, self.duties).items():
            self.duties.put(port, duty)


def _is_bound_everywhere(binding: PortBinding) -> bool:
    """Return whether a host port is taken even at a loopback address that nobody would name."""
    kind = socket.SOCK_STREAM if binding.proto == socket.IPPROTO_TCP else socket.SOCK_DGRAM
    try:
        with socket.socket(socket.AF_INET, kind) as probe:
            probe.bind(("127.67.83.1", binding.host_port))
    except OSError as err:
        return err.errno == errno.EADDRINUSE
    return False


def described(container: dict[str, Any], duties: Duties) -> dict[str, Duty]:
    """Return the duties of a container's endpoints, updated from Docker's description of it."""
    try:
        seen = msgspec.convert(container.get("NetworkSettings") or {}, _Settings)
    except msgspec.ValidationError as err:
        raise EngineError(f"cannot read Docker's description of a container: {err}") from err
    ranked = sorted((seen.networks or {}).items(), key=lambda one: (-one[1].gw_priority, one[0]))
    members = {host_ifname(one.endpoint, "", legacy=True): one for _, one in ranked if one.endpoint}

    def competes(port: str) -> bool:
        duty, one = duties.get(port), members[port]
        return bool(one.gateway or duty.hop or (duty.link_hop and one.gw_priority > 0))

    first = next(filter(competes, members), "")
    dockers = next((one for one in members.values() if one.gateway), None)
    return {
        port: replace(
            duty,
            leads=port == first,
            outranks=member.gw_priority > (0 if dockers is None else dockers.gw_priority),
            forwards=ipv6_forwards(duty.bindings, seen.ports or {}) if duty.ipv6 else (),
        )
        for port, member in members.items()
        if (duty := duties.get(port)).has_hop
    }
