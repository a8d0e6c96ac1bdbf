"""Route lookups, as by ``ip route get``, which do not block; and lists of routes."""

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

#: The netlink groups with changes of the host's IPv4 and IPv6 addresses.
ADDRESS_GROUP: Final = uapi.RTMGRP_IPV4_IFADDR | uapi.RTMGRP_IPV6_IFADDR
#: Those with changes of routes and rules of both families.
ROUTE_AND_RULE_GROUPS: Final = (
    uapi.RTMGRP_IPV4_ROUTE
    | uapi.RTMGRP_IPV4_RULE
    | uapi.RTMGRP_IPV6_ROUTE
    | group_mask(uapi.RTNLGRP_IPV6_RULE)
)
#: All groups besides addresses whose events may change a lookup: also links and next hops.
ROUTING_GROUPS: Final = uapi.RTMGRP_LINK | ROUTE_AND_RULE_GROUPS | group_mask(uapi.RTNLGRP_NEXTHOP)
#: rtmsg: family, prefix lengths of destination and source, table, protocol, type.
_HEAD: Final = struct.Struct("=BBBxBBxB4x")
#: rtnexthop: length, interface.
_NEXT_HOP: Final = struct.Struct("=H2xi")


class Path(msgspec.Struct, frozen=True):
    """The source address, interface and gateway of packets; ``local``: they are for this host."""

    source: str
    interface: int
    local: bool = False
    gateway: bytes = b""


def route(target: str, source: str = "") -> Path:
    """Return the path to an address, from ``source`` or from the address that the kernel chooses.

    Raises:
        NetlinkError: there is no route, or the host lacks ``source``.
    """
    family = Family.of(target)
    if source and family is Family.IPV6 and not is_local(source):  # the kernel checks only IPv4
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
    """Return the table in which the kernel finds the route to an address. Raises NetlinkError."""
    family = Family.of(target)
    # Without this flag, IPv4 names the main table for every route.
    body = _HEAD.pack(family.af, family.bits, 0, 0, 0, 0)[:-4]
    body += struct.pack("=I", uapi.RTM_F_LOOKUP_TABLE)
    body += attribute(uapi.RTA_DST, pack(target))
    with RouteSocket() as netlink:
        (message,) = netlink.listed(Request(uapi.RTM_GETROUTE, body, f"a route to {target}"), bytes)
    return _read(family, message).table


def find_route(target: str, source: str = "") -> Path | None:
    """Return the path as :func:`route` does; None if there is none."""
    try:
        return route(target, source)
    except NetlinkError:
        return None


def is_local(address: str) -> bool:
    """Return whether an address is one of this host's."""
    path = find_route(address)
    return path is not None and path.local


class KernelRoute(msgspec.Struct, frozen=True):
    """A route as the kernel lists it. ``kind`` is its ``RTN_*`` type.

    ``interfaces`` has the index of each next hop's link: several for a multipath route, and none
    for a route such as a blackhole.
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
    """List the routes with this link, table and protocol; 0 stands for any. This blocks.

    Raises:
        NetlinkError: the kernel refused.
    """
    body = _HEAD.pack(family.af, 0, 0, table, protocol, 0)
    body += attribute(uapi.RTA_OIF, index) if index else b""
    absent = (errno.ENOENT, errno.EAFNOSUPPORT, errno.EOPNOTSUPP)  # the table, or the family
    found = netlink.one(Request(uapi.RTM_GETROUTE, body, "routes", uapi.NLM_F_DUMP), *absent).found
    # a kernel without IPv6 responds with the routes of all other families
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
