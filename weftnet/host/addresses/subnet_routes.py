"""Adds on-link routes to the subnets of networks that have no container on this host yet.

The routes reserve the subnets. When Docker chooses a subnet for a new bridge, it avoids those to
which the host has an on-link route.

Ref: docs/protocol/packet-filter.md#addresses-in-named-networks.
"""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import IPv4Network
from typing import Final

import anyio

from weftnet.base.ip import Family
from weftnet.base.threads import run_in_thread
from weftnet.linux.links import find_link
from weftnet.linux.policy_routing import TableRoute, change, own_routes
from weftnet.linux.rtnetlink import RouteSocket

#: A high metric, so that the route of the host's own address or an operator's route takes priority.
_METRIC: Final = 2048


class SubnetRoutes:
    """Manages the IPv4 routes through ``bridge`` that the node has added."""

    def __init__(self, bridge: str) -> None:
        self._bridge = bridge
        self._lock = anyio.Lock()
        self._may_have_routes = True

    async def set(self, subnets: Collection[IPv4Network]) -> None:
        """Add and delete routes, unless the bridge is missing or down. Raises NetlinkError."""
        async with self._lock:
            if subnets or self._may_have_routes:
                self._may_have_routes = True
                await run_in_thread(self._apply, subnets)
                self._may_have_routes = bool(subnets)

    def _apply(self, subnets: Collection[IPv4Network]) -> None:
        with RouteSocket() as netlink:
            if (link := find_link(netlink, self._bridge)) is not None and link.up:
                wanted = (TableRoute(each, link.index, metric=_METRIC) for each in subnets)
                change(netlink, own_routes(netlink, Family.IPV4, link.index), wanted)
