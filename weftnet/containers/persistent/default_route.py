"""A default route of each family through the exposed host, for a container that has no other.

The route has a high metric. So it does not hinder a default route that the user or the runtime adds
later, and the node knows it as its own.

Ref: rtnetlink(7).
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Collection, Iterable
from ipaddress import ip_address
from typing import Final

from weftnet.base.ip import Address, Family, Interface
from weftnet.containers.records import Attachment
from weftnet.linux import link_requests as req
from weftnet.linux.links import find_link
from weftnet.linux.netlink import attribute
from weftnet.linux.netns import Netns
from weftnet.linux.rtnetlink import DUMP, GETROUTE, Request, RouteSocket

METRIC: Final = 6783
_RTM_DELROUTE: Final = 25
_RTA_PRIORITY: Final = 6
#: An rtmsg with family and table, which select routes.
_SELECTION: Final = struct.Struct("=B3xB7x")
_MAIN_TABLE: Final = 254


def gateway_of(
    record: Attachment, on_bridge: Iterable[Interface], family: Family
) -> Address | None:
    """Return the bridge's address in the attachment's first subnet of a family that has one."""
    candidates = sorted((one.ip for one in on_bridge if one.version == family.version), key=int)
    return next(
        (one for each in record.addresses for one in candidates if one in each.network), None
    )


def set_default_routes(netns: Netns, record: Attachment, on_bridge: Collection[Interface]) -> bool:
    """Add, change or remove the routes to match the bridge; return True if an old one went.

    Raises:
        PlatformError: the kernel refused.
    """
    with netns.run(RouteSocket) as inside:
        if (link := find_link(inside, record.ifname)) is None:
            return False
        removed = False
        for family in Family:
            removed |= _set(inside, link.index, family, gateway_of(record, on_bridge, family))
        return removed


def _set(inside: RouteSocket, index: int, family: Family, gateway: Address | None) -> bool:
    has_default = removed = False
    request = Request(GETROUTE, _SELECTION.pack(family.af, _MAIN_TABLE), "routes", DUMP)
    for route in inside.one(request, errno.ENOENT, errno.EAFNOSUPPORT).found:
        # a kernel without IPv6 responds with the routes of all other families
        if route["dst_len"] or route["family"] != family.af:
            continue
        via = route.get_attr("RTA_GATEWAY")
        found = (route.get_attr("RTA_OIF"), route.get_attr("RTA_PRIORITY"))
        if via and found == (index, METRIC) and ip_address(via) != gateway:
            old = _add(index, ip_address(via))
            inside.one(Request(_RTM_DELROUTE, old.body, old.what), errno.ESRCH)
            removed = True
        else:
            has_default = True
    if gateway is not None and not has_default:
        inside.one(_add(index, gateway), errno.EEXIST)
    return removed


def _add(index: int, gateway: Address) -> Request:
    request = req.add_route(index, req.Route(Family.of(gateway).everywhere, gateway))
    request.body += attribute(_RTA_PRIORITY, METRIC)
    return request
