"""A default route through the exposed host, for a container that has no other.

The route has a high metric. So it does not hinder a default route that the user or the runtime adds
later, and the node knows it as its own.

Ref: rtnetlink(7).
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from weftnet.containers.records import Attachment
from weftnet.linux import link_requests as req
from weftnet.linux.links import find_link
from weftnet.linux.netlink import attribute
from weftnet.linux.netns import Netns
from weftnet.linux.rtnetlink import DUMP, GETROUTE, Request, RouteSocket

METRIC: Final = 6783
_RTM_DELROUTE: Final = 25
_RTA_PRIORITY: Final = 6
#: An rtmsg that selects the IPv4 routes of the main table.
_MAIN_TABLE: Final = struct.pack("=B3xB7x", socket.AF_INET, 254)
_EVERYWHERE: Final = IPv4Network("0.0.0.0/0")


def gateway_of(record: Attachment, on_bridge: Iterable[IPv4Address]) -> IPv4Address | None:
    """Return the bridge's address in the first subnet of the attachment that has one."""
    candidates = sorted(on_bridge)
    return next(
        (one for each in record.addresses for one in candidates if one in each.network), None
    )


def set_default_route(netns: Netns, ifname: str, gateway: IPv4Address | None) -> bool:
    """Add, change or, without ``gateway``, remove the route; return True if an old one went.

    Raises:
        PlatformError: the kernel refused.
    """
    with netns.run(RouteSocket) as inside:
        if (link := find_link(inside, ifname)) is None:
            return False
        has_default = removed = False
        for route in inside.one(Request(GETROUTE, _MAIN_TABLE, "routes", DUMP), errno.ENOENT).found:
            if route["dst_len"]:
                continue
            via = route.get_attr("RTA_GATEWAY")
            found = (route.get_attr("RTA_OIF"), route.get_attr("RTA_PRIORITY"))
            if via and found == (link.index, METRIC) and via != str(gateway):
                old = _add(link.index, IPv4Address(via))
                inside.one(Request(_RTM_DELROUTE, old.body, old.what), errno.ESRCH)
                removed = True
            else:
                has_default = True
        if gateway is not None and not has_default:
            inside.one(_add(link.index, gateway), errno.EEXIST)
        return removed


def _add(index: int, gateway: IPv4Address) -> Request:
    request = req.add_route(index, req.Route(_EVERYWHERE, gateway))
    request.body += attribute(_RTA_PRIORITY, METRIC)
    return request
