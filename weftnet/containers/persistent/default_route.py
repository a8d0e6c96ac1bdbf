"""A default route of each family, for a container that has no other.

It leads to the gateway of a named network, or to the exposed host.
The route has a high metric. So it does not hinder a default route that the user or the runtime adds
later, and the node knows it as its own.

Ref: rtnetlink(7).
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from weftnet.base.ip import Address, Family, Interface
from weftnet.containers.records import Attachment
from weftnet.linux import link_requests as req
from weftnet.linux.links import find_link
from weftnet.linux.netlink import attribute
from weftnet.linux.netns import Netns
from weftnet.linux.routes import KernelRoute, list_routes
from weftnet.linux.rtnetlink import DELROUTE, Request, RouteSocket

METRIC: Final = 6783
_RTA_PRIORITY: Final = 6
_RTA_PREFSRC: Final = 7


#: The gateways for addresses on isolated networks.
NextHops = Mapping[Interface, Address | None]


class _Hop(NamedTuple):
    """A gateway, and the source address if the kernel might choose that of another network."""

    gateway: Address
    source: Address | None


def _hop(
    addresses: list[Interface], on_bridge: Collection[Interface], named: NextHops
) -> _Hop | None:
    """Return the next hop for the first of a family's addresses that has one."""
    for address in addresses:
        exposed = (one.ip for one in on_bridge if one.ip in address.network)
        gateway = named.get(address, min(exposed, key=int, default=None))
        if gateway is not None and gateway != address.ip:
            return _Hop(gateway, address.ip if named and len(addresses) > 1 else None)
    return None


def set_default_routes(
    netns: Netns,
    record: Attachment,
    on_bridge: Collection[Interface],
    named: NextHops | None = None,
) -> bool:
    """Add, change or remove the routes to match the bridge; return True if an old one went.

    Raises:
        PlatformError: the kernel refused.
    """
    with netns.run(RouteSocket) as inside:
        if (link := find_link(inside, record.ifname)) is None:
            return False
        removed = False
        for family in Family:
            addresses = [one for one in record.addresses if one.version == family.version]
            removed |= _set(inside, link.index, family, _hop(addresses, on_bridge, named or {}))
        return removed


def has_default_route(netns: Netns) -> bool:
    """Return whether a container has a route of :func:`set_default_routes`. Raises as that."""
    with netns.run(RouteSocket) as inside:
        routes = (route for family in Family for route in _defaults(inside, family))
        return any(route.metric == METRIC for route in routes)


def _defaults(inside: RouteSocket, family: Family) -> list[KernelRoute]:
    return [route for route in list_routes(inside, family) if not route.destination.prefixlen]


def _set(inside: RouteSocket, index: int, family: Family, hop: _Hop | None) -> bool:
    has_default = removed = False
    for route in _defaults(inside, family):
        is_ours = (route.index, route.metric) == (index, METRIC)
        found = _Hop(route.gateway, route.source) if route.gateway and is_ours else None
        if found is not None and found != hop:
            old = req.Route(family.everywhere, found.gateway)
            inside.one(own_route(index, old, found.source, add=False), errno.ESRCH)
            removed = True
        else:
            has_default = True
    if hop is not None and not has_default:
        new = req.Route(family.everywhere, hop.gateway)
        inside.one(own_route(index, new, hop.source, add=True), errno.EEXIST)
    return removed


def own_route(index: int, route: req.Route, source: Address | None, *, add: bool) -> Request:
    """Request the addition or the deletion of a route with the node's metric."""
    request = req.add_route(index, route)
    request.body += attribute(_RTA_PRIORITY, METRIC)
    if source is not None:
        request.body += attribute(_RTA_PREFSRC, source.packed)
    return request if add else Request(DELROUTE, request.body, request.what)
