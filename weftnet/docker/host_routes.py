"""Makes the host the router of its Docker containers on open (not isolated) networks.

The host takes an address in an open network only for a container that publishes ports, because all
containers of that network can then reach the host. Other containers have outbound access through
``docker_gwbridge``, which has no IPv6. So their IPv6 next hop is the bridge's link-local address,
and the host has a /128 route to each of them.

Ref: docs/protocol/docker.md#ipv6-on-open-networks.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Interface, IPv6Network
from typing import Final

import anyio

from weftnet.base.ip import Family
from weftnet.base.log import kv
from weftnet.base.threads import run_in_thread
from weftnet.docker.endpoint_table import EndpointTable
from weftnet.docker.messages import WAIT_S
from weftnet.host.service import HostService
from weftnet.ipam.mapping import host_pool
from weftnet.linux.addresses import list_addresses
from weftnet.linux.devices import index_of
from weftnet.linux.policy_routing import TableRoute, change, own_routes
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.linux.settings import forwarding

log = logging.getLogger(__name__)

#: The metric of the host routes. It is high, so that an operator's route takes precedence.
_METRIC: Final = 2048


class HostRoutes:
    """The routes and rules of the host that the endpoints need. Methods raise WeftError."""

    def __init__(self, host: HostService, table: EndpointTable) -> None:
        self._host = host
        self._bridge = host.settings.bridge
        self._table = table
        self._lock = anyio.Lock()
        #: The addresses that have a host route; None while the kernel's routes are unknown.
        self._applied: set[IPv6Interface] | None = None
        host.filter.add_outbound(each.network for each in table.routed())

    async def gateway_in(
        self, subnet: IPv4Network, ip_range: IPv4Network | None
    ) -> IPv4Address | None:
        """Return the host's address in an open network; if it has none, make a closed gateway.

        Return None if the host cannot act as the router.
        """
        if not self._host.settings.filters_packets:
            return None
        pool = host_pool(subnet, ip_range)
        return (await self._host.addresses.allocate(self._bridge, subnet, WAIT_S, pool)).ip

    async def next_hop(self) -> IPv6Address | None:
        """Enable IPv6 forwarding, and return the bridge's link-local address.

        Return None if the host cannot act as the router.
        """
        return await run_in_thread(self._next_hop) if self._host.settings.filters_packets else None

    async def reconcile(self) -> None:
        """Add and delete host routes to match the endpoints.

        A new route is added only after the filter rules that close its subnet to outside clients.
        """
        async with self._lock:
            if (wanted := self._table.routed()) != self._applied:
                if new := wanted - (self._applied or set()):
                    self._host.filter.add_outbound(each.network for each in new)
                    await self.apply_rules()
                self._applied = None
                await run_in_thread(self._set_routes, wanted)
                self._applied = wanted

    async def apply_rules(self) -> None:
        """Wait until the packet filter has the subnets and ports of all endpoints."""
        await self._host.require_rules(up_to_date=True)

    def _next_hop(self) -> IPv6Address | None:
        with suppress(OSError):
            if changes := forwarding.enable_if_safe(Family.IPV6, self._bridge):
                log.info("forwarding enabled", extra=kv(reason=", ".join(changes)))
        index = index_of(self._bridge)
        if not index or forwarding.forwarding_changes(Family.IPV6, self._bridge):
            return None
        with RouteSocket() as netlink:
            own = [each.address.ip for each in list_addresses(netlink, index)]
        return next((ip for ip in own if isinstance(ip, IPv6Address) and ip.is_link_local), None)

    def _set_routes(self, addresses: Iterable[IPv6Interface]) -> None:
        if not (index := index_of(self._bridge)):
            return
        wanted = {TableRoute(IPv6Network(int(each)), index, metric=_METRIC) for each in addresses}
        with RouteSocket() as netlink:
            change(netlink, own_routes(netlink, Family.IPV6, index), wanted)
