"""Gives a container a default route for each IP family in which it has none.

The route leads to the gateway of a named network, or to the address that ``weft expose`` has given
to the host.

Ref: rtnetlink(7).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from weftnet.base.ip import Address, Family, Interface
from weftnet.containers.records import Attachment
from weftnet.linux.links import find_link
from weftnet.linux.netns import Netns
from weftnet.linux.policy_routing import METRIC, TableRoute, change, marked_route, table_routes
from weftnet.linux.rtnetlink import RouteSocket

#: The gateways for addresses on isolated networks.
NextHops = Mapping[Interface, Address | None]


class _Hop(NamedTuple):
    """A route's gateway and source. ``source`` is set if the kernel might choose a wrong one."""

    gateway: Address
    source: Address | None


def _hop(
    addresses: list[Interface], on_bridge: Collection[Interface], named: NextHops
) -> _Hop | None:
    """Return the next hop for the first of ``addresses`` that has one. All are of one family."""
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
    """Update a container's default routes. Return True if an old route was removed or replaced.

    ``on_bridge`` has the host's addresses on the container's bridge.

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
    """Return whether :func:`set_default_routes` has added a route. Raises PlatformError."""
    with netns.run(RouteSocket) as inside:
        routes = (route for family in Family for route in _defaults(inside, family))
        return any(route.metric == METRIC for route in routes)


def _defaults(inside: RouteSocket, family: Family) -> list[TableRoute]:
    return [each for each in table_routes(inside, family) if not each.destination.prefixlen]


def _set(inside: RouteSocket, index: int, family: Family, hop: _Hop | None) -> bool:
    found = _defaults(inside, family)
    ours = [each for each in found if each.gateway and (each.index, each.metric) == (index, METRIC)]
    desired = [] if hop is None else [marked_route(family.everywhere, index, *hop)]
    # If there is another default route, keep the node's route if it is right, but add none.
    if len(found) > len(ours):
        desired = [each for each in desired if each in ours]
    change(inside, ours, desired)
    return any(each not in desired for each in ours)
