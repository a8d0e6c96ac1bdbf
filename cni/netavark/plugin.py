"""The ADD for a container of podman: ``weave-net`` with the rules of podman's networks.

It adds what netavark does for its own drivers and leaves to a plugin: the choice of routes, IP
forwarding and published ports. The ports are part of the attachment's record, and end with it.

Source of truth: docs/protocol/cni.md#netavark, #published-ports.
"""

from __future__ import annotations

from ipaddress import IPv4Interface, IPv4Network, ip_address
from typing import Any

import anyio

from weftnet.base import ip
from weftnet.cni import fields
from weftnet.cni.cni_record import CniRecord
from weftnet.cni.codes import invalid
from weftnet.cni.config import WeaveNetConfig
from weftnet.cni.fields import Address
from weftnet.cni.gateway import RoutePlan
from weftnet.cni.ipams import no_allocation
from weftnet.cni.netavark.front import SETUP_KEY
from weftnet.cni.netavark.messages import Network, Setup, parse_setup
from weftnet.cni.plugin import Call
from weftnet.cni.result import Route
from weftnet.cni.weave_net import WeaveNet
from weftnet.containers.records import Attachment
from weftnet.host.address_spec import AddressSpec, FixedAddress, FromSubnet
from weftnet.linux.link_requests import host_network
from weftnet.linux.netns import Netns
from weftnet.linux.settings import sysctl


class PodmanNet(WeaveNet):
    """The plugin behind netavark's ``setup``; the arguments are those of :class:`WeaveNet`."""

    async def _attach_built_in(
        self, call: Call, config: WeaveNetConfig, netns: Netns
    ) -> Attachment:
        setup = self._setup(config)
        network = setup.network
        call.notes.extend(f"warning: {text}" for text in setup.warnings)
        if self._allocations.allocator is None:
            raise no_allocation()
        subnet = network.subnet or self._allocations.allocator.default_subnet
        specs = _specs(setup, subnet)
        chosen = network.gateway
        is_here = (
            chosen is not None
            and chosen not in setup.addresses  # this container is the gateway
            and await self._gateways.take(IPv4Interface((chosen, subnet.prefixlen)))
        )
        mapping = self._allocations.mapping
        gateways: dict[int, Address | None] = {}
        routes = list(network.routes)
        for each in self._served(call, netns, mapping.plan.networks(subnet)):
            # also with a gateway elsewhere: DNS and published ports need this host on the network
            gateway = local = await self._gateways.of_bridge(call, config.bridge, each)
            if chosen is not None and chosen not in setup.addresses:
                gateway = chosen if each.version == 4 else mapping.plan.mapped(chosen)
            is_here |= gateway == local
            gateways[each.version] = gateway
            routes += _routes(network, each, gateway, local, self._usual_dns(config))
        await self._gateways.open(config.bridge, routes)
        plan = RoutePlan(gateways, tuple(routes))
        # forwarding of IPv6 is left to the user, since it ends the use of router advertisements
        if not network.internal and 4 in gateways:
            sysctl.ensure(sysctl.NET / "ipv4" / "ip_forward", "1")
        cni_record = CniRecord(
            ports=setup.ports, ports6=setup.ports6, routed_here=network.default_route and is_here
        )
        record = await self._attach(
            call, config, netns, plan, addresses=specs, cni_record=cni_record
        )
        if setup.ports or setup.ports6:
            await self._publish(record)
        return record

    async def _publish(self, record: Attachment) -> None:
        """Apply the rules for the ports, or detach: netavark sends no teardown after a failure."""
        try:
            await self._gateways.publish()
        except BaseException:
            with anyio.CancelScope(shield=True):
                await self._attachments.detach(*record.key, everything=True)
            raise

    def _usual_dns(self, config: WeaveNetConfig) -> dict[str, Any]:
        """Name the resolver for one network only: podman removes it with each that has named it."""
        setup = self._setup(config)
        others = [one for one in self._records_of(setup.container) if one.ifname != setup.ifname]
        if not setup.network.dns or any(CniRecord.of(one).dns for one in others):
            return {}
        return super()._usual_dns(config)

    def _setup(self, config: WeaveNetConfig) -> Setup:
        return parse_setup(fields.table(config.base.raw, SETUP_KEY), self._allocations.mapping)


def _specs(setup: Setup, subnet: IPv4Network) -> tuple[AddressSpec, ...]:
    """Return the requests for a container's addresses. Raises CniError if one is invalid."""
    for one in setup.addresses:
        if not subnet.network_address < one < subnet.broadcast_address:
            raise invalid(
                f"--ip: {one} is not a host address of {subnet}, the subnet of {setup.network.name}"
            )
    fixed = tuple(FixedAddress(IPv4Interface((one, subnet.prefixlen))) for one in setup.addresses)
    return fixed or (FromSubnet(subnet, setup.network.pool),)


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
        # the host replies from these addresses, which the default route does not lead to
        own = dict.fromkeys((local, *map(ip_address, dns.get("nameservers", ()))))
        routes += [
            Route(host_network(one), None if one == local else local)
            for one in own
            if one.version == subnet.version and one not in subnet
        ]
    return tuple(routes)
