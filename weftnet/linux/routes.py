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
from weftnet.linux import rtnetlink as rt
from weftnet.linux.netlink import HEADER, attribute, number_of, read_attributes
from weftnet.linux.rtnetlink import Request, RouteSocket

#: The netlink groups with changes of the host's IPv4 and IPv6 addresses.
ADDRESS_GROUP: Final = 0x10 | 0x100
#: Those with changes of routes and rules of both families.
ROUTE_AND_RULE_GROUPS: Final = 0x40 | 0x80 | 0x400 | 1 << 18
#: All groups besides addresses whose events may change a lookup: also links and next hops.
ROUTING_GROUPS: Final = 0x1 | ROUTE_AND_RULE_GROUPS | 1 << 31
MAIN: Final = 254
#: rtmsg: family, prefix lengths of destination and source, table, protocol, type.
_HEAD: Final = struct.Struct("=BBBxBBxB4x")
#: rtnexthop: length, interface.
_NEXT_HOP: Final = struct.Struct("=H2xi")
_RTA_DST, _RTA_SRC, _RTA_OIF, _RTA_GATEWAY, _RTA_PRIORITY = 1, 2, 4, 5, 6
_RTA_PREFSRC, _RTA_MULTIPATH, _RTA_TABLE = 7, 9, 15
_RTN_LOCAL: Final = 2
#: RTM_F_LOOKUP_TABLE; without it, IPv4 names the main table for every route.
_LOOKUP_TABLE: Final = 0x1000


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
    body += attribute(_RTA_DST, pack(target))
    if source:
        body += attribute(_RTA_SRC, pack(source))
    with RouteSocket() as netlink:
        (message,) = netlink.listed(Request(rt.GETROUTE, body, f"a route to {target}"), bytes)
    found = read_attributes(message[HEADER.size + _HEAD.size :])
    return Path(
        source or unpack(found.get(_RTA_PREFSRC, bytes(family.bits // 8))),
        struct.unpack("=I", found.get(_RTA_OIF, bytes(4)))[0],
        _HEAD.unpack_from(message, HEADER.size)[5] == _RTN_LOCAL,
        bytes(found.get(_RTA_GATEWAY, b"")),
    )


def table_to(target: str) -> int:
    """Return the table in which the kernel finds the route to an address. Raises NetlinkError."""
    family = Family.of(target)
    body = _HEAD.pack(family.af, family.bits, 0, 0, 0, 0)[:-4] + struct.pack("=I", _LOOKUP_TABLE)
    body += attribute(_RTA_DST, pack(target))
    with RouteSocket() as netlink:
        (message,) = netlink.listed(Request(rt.GETROUTE, body, f"a route to {target}"), bytes)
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
    netlink: RouteSocket, family: Family, index: int = 0, *, table: int = MAIN, protocol: int = 0
) -> list[KernelRoute]:
    """List the routes with this link, table and protocol; 0 stands for any. This blocks.

    Raises:
        NetlinkError: the kernel refused.
    """
    body = _HEAD.pack(family.af, 0, 0, table, protocol, 0)
    body += attribute(_RTA_OIF, index) if index else b""
    absent = (errno.ENOENT, errno.EAFNOSUPPORT, errno.EOPNOTSUPP)  # the table, or the family
    found = netlink.one(Request(rt.GETROUTE, body, "routes", rt.DUMP), *absent).found
    # a kernel without IPv6 responds with the routes of all other families
    return [_read(family, each) for each in found if each[HEADER.size] == family.af]


def _read(family: Family, message: bytes) -> KernelRoute:
    _, length, _, table, protocol, kind = _HEAD.unpack_from(message, HEADER.size)
    found = read_attributes(message[HEADER.size + _HEAD.size :])
    index = number_of(found.get(_RTA_OIF))
    return KernelRoute(
        ip_network((found.get(_RTA_DST, bytes(family.bits // 8)), length), strict=False),
        (index,) if index else tuple(_next_hops(found.get(_RTA_MULTIPATH, b""))),
        ip_address(found[_RTA_GATEWAY]) if _RTA_GATEWAY in found else None,
        ip_address(found[_RTA_PREFSRC]) if _RTA_PREFSRC in found else None,
        number_of(found.get(_RTA_PRIORITY)),
        number_of(found.get(_RTA_TABLE)) or table,
        protocol,
        kind,
    )


def _next_hops(data: bytes) -> Iterator[int]:
    while len(data) >= _NEXT_HOP.size:
        length, index = _NEXT_HOP.unpack_from(data)
        yield index
        data = data[max(length, _NEXT_HOP.size) :]
