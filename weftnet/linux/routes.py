"""This module looks up the route to an address, as ``ip route get`` does, and lists routes.

A lookup does not block, so the event loop may call it. Listing the routes blocks.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from typing import Final

import msgspec

from weftnet.base.errors import NetlinkError
from weftnet.base.ip import Address, Family, Network, pack, unpack
from weftnet.linux import uapi
from weftnet.linux.netlink import HEADER, attribute, group_mask, number_of, read_attributes
from weftnet.linux.rtnetlink import Request, RouteSocket

#: The rtnetlink groups that report changes of the host's IPv4 and IPv6 addresses.
ADDRESS_GROUP: Final = uapi.RTMGRP_IPV4_IFADDR | uapi.RTMGRP_IPV6_IFADDR
#: The rtnetlink groups that report changes of IPv4 and IPv6 routes and routing rules.
ROUTE_AND_RULE_GROUPS: Final = (
    uapi.RTMGRP_IPV4_ROUTE
    | uapi.RTMGRP_IPV4_RULE
    | uapi.RTMGRP_IPV6_ROUTE
    | group_mask(uapi.RTNLGRP_IPV6_RULE)
)
#: The groups for links, routes, rules and next hops. Together with ``ADDRESS_GROUP``, they report
#: every event that may change the result of a lookup.
ROUTING_GROUPS: Final = uapi.RTMGRP_LINK | ROUTE_AND_RULE_GROUPS | group_mask(uapi.RTNLGRP_NEXTHOP)
#: rtmsg: family, prefix lengths of destination and source, table, protocol, type.
_HEAD: Final = struct.Struct("=BBBxBBxB4x")
#: rtnexthop: length, interface.
_NEXT_HOP: Final = struct.Struct("=H2xi")


class Path(msgspec.Struct, frozen=True):
    """The result of a route lookup. ``local`` is true if the target is an address of this host."""

    source: str
    interface: int
    local: bool = False
    gateway: bytes = b""


def route(target: str, source: str = "") -> Path:
    """Look up the path to ``target``. If ``source`` is "", the kernel chooses the source address.

    Raises:
        NetlinkError: there is no route, or ``source`` is not an address of this host.
    """
    family = Family.of(target)
    # The kernel checks the source address only for IPv4.
    if source and family is Family.IPV6 and not is_local(source):
        raise NetlinkError("find", f"a route from {source}", "no such address", errno.EADDRNOTAVAIL)
    body = _HEAD.pack(family.af, family.bits, family.bits if source else 0, 0, 0, 0)
    body += attribute(uapi.RTA_DST, pack(target))
    if source:
        body += attribute(uapi.RTA_SRC, pack(source))
    with RouteSocket() as netlink:
        (message,) = netlink.listed(Request(uapi.RTM_GETROUTE, body, f"a route to {target}"), bytes)
    found = read_attributes(message[HEADER.size + _HEAD.size :])
    return Path(
        source or unpack(found.get(uapi.RTA_PREFSRC, bytes(family.bits // 8))),
        struct.unpack("=I", found.get(uapi.RTA_OIF, bytes(4)))[0],
        _HEAD.unpack_from(message, HEADER.size)[5] == uapi.RTN_LOCAL,
        bytes(found.get(uapi.RTA_GATEWAY, b"")),
    )


def table_to(target: str) -> int:
    """Return the table that has the route to ``target``. May raise NetlinkError."""
    family = Family.of(target)
    # Without RTM_F_LOOKUP_TABLE, IPv4 reports the main table for every route.
    body = _HEAD.pack(family.af, family.bits, 0, 0, 0, 0)[:-4]
    body += struct.pack("=I", uapi.RTM_F_LOOKUP_TABLE)
    body += attribute(uapi.RTA_DST, pack(target))
    with RouteSocket() as netlink:
        (message,) = netlink.listed(Request(uapi.RTM_GETROUTE, body, f"a route to {target}"), bytes)
    return _read(family, message).table


def find_route(target: str, source: str = "") -> Path | None:
    """Look up a path as :func:`route` does, but return None instead of raising an error."""
    try:
        return route(target, source)
    except NetlinkError:
        return None


def is_local(address: str) -> bool:
    """Return whether an address belongs to this host."""
    path = find_route(address)
    return path is not None and path.local


class KernelRoute(msgspec.Struct, frozen=True):
    """A route as the kernel lists it. ``kind`` is its ``RTN_*`` type.

    ``interfaces`` holds the link index of each next hop. A multipath route has several next hops,
    and a route such as a blackhole has none.
    """

    destination: Network
    interfaces: tuple[int, ...]
    gateway: Address | None
    source: Address | None
    metric: int
    table: int
    protocol: int
    kind: int


def list_routes(
    netlink: RouteSocket,
    family: Family,
    index: int = 0,
    *,
    table: int = uapi.RT_TABLE_MAIN,
    protocol: int = 0,
) -> list[KernelRoute]:
    """List the routes with this link, table and protocol, where 0 matches any. This call blocks.

    Raises:
        NetlinkError: the kernel refused.
    """
    body = _HEAD.pack(family.af, 0, 0, table, protocol, 0)
    body += attribute(uapi.RTA_OIF, index) if index else b""
    # These errors mean that the table or the address family does not exist.
    absent = (errno.ENOENT, errno.EAFNOSUPPORT, errno.EOPNOTSUPP)
    found = netlink.one(Request(uapi.RTM_GETROUTE, body, "routes", uapi.NLM_F_DUMP), *absent).found
    # A kernel without IPv6 responds with the routes of all other families.
    return [_read(family, each) for each in found if each[HEADER.size] == family.af]


def _read(family: Family, message: bytes) -> KernelRoute:
    _, length, _, table, protocol, kind = _HEAD.unpack_from(message, HEADER.size)
    found = read_attributes(message[HEADER.size + _HEAD.size :])
    index = number_of(found.get(uapi.RTA_OIF))
    return KernelRoute(
        ip_network((found.get(uapi.RTA_DST, bytes(family.bits // 8)), length), strict=False),
        (index,) if index else tuple(_next_hops(found.get(uapi.RTA_MULTIPATH, b""))),
        ip_address(found[uapi.RTA_GATEWAY]) if uapi.RTA_GATEWAY in found else None,
        ip_address(found[uapi.RTA_PREFSRC]) if uapi.RTA_PREFSRC in found else None,
        number_of(found.get(uapi.RTA_PRIORITY)),
        number_of(found.get(uapi.RTA_TABLE)) or table,
        protocol,
        kind,
    )


def _next_hops(data: bytes) -> Iterator[int]:
    while len(data) >= _NEXT_HOP.size:
        length, index = _NEXT_HOP.unpack_from(data)
        yield index
        data = data[max(length, _NEXT_HOP.size) :]
