"""This module reconciles routes and routing rules with a desired set, in any routing table.

An *entry* is a route or a rule. The node's entries have their own protocol number, so the node
finds them again without storing anything, and leaves all other entries alone. Routes inside
attached containers are marked by a metric instead. All calls block, and may raise NetlinkError.

Ref: Linux include/uapi/linux/rtnetlink.h, fib_rules.h.
"""

from __future__ import annotations

import errno
import struct
import sys
from collections.abc import Collection, Iterable, Mapping
from ipaddress import ip_address
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.ip import Address, Family, Network
from weftnet.linux import rtnetlink as rt
from weftnet.linux import uapi
from weftnet.linux.netlink import HEADER, attribute, read_attributes
from weftnet.linux.netns import Netns
from weftnet.linux.routes import KernelRoute, list_routes
from weftnet.linux.rtnetlink import Request, RouteSocket

MAIN: Final = uapi.RT_TABLE_MAIN
#: The table "default", which IPv4 consults after the main table.
DEFAULT_TABLE: Final = uapi.RT_TABLE_DEFAULT
#: The protocol number of the node's routes and rules. It is unassigned in iproute2's rt_protos.
PROTOCOL: Final = 119
#: The protocol of routes that are added with ``ip route``, and by Docker.
BOOT: Final = uapi.RTPROT_BOOT
#: The metric that marks the node's routes in attached containers. It is high, so that such a route
#: does not override or block a route that the user or the runtime adds later.
METRIC: Final = 6783
#: rtmsg: family, prefix lengths of destination and source, protocol, scope, type. The header of a
#: rule (fib_rule_hdr) has the rule's action in place of the type.
_HEAD: Final = struct.Struct("=BBB2xBBB4x")
_RANGE: Final = struct.Struct("=HH")


class TableRoute(msgspec.Struct, frozen=True):
    """A route through the link ``index``, or a "throw" route if ``index`` is 0.

    After a throw route, the lookup continues with the next rule. For IPv6, always set a ``metric``,
    because the kernel replaces 0 with 1024.
    """

    destination: Network
    index: int
    gateway: Address | None = None
    table: int = MAIN
    metric: int = 0
    source: Address | None = None
    protocol: int = PROTOCOL

    @property
    def slot(self) -> tuple[Network, int, int]:
        """The destination, table and metric. Routes with the same slot have equal precedence."""
        return self.destination, self.table, self.metric

    def request(self, *, add: bool) -> Request:
        """Request the addition or the deletion of the route."""
        to = self.destination
        scope = (
            uapi.RT_SCOPE_LINK if self.index and self.gateway is None else uapi.RT_SCOPE_UNIVERSE
        )
        kind = uapi.RTN_UNICAST if self.index else uapi.RTN_THROW
        body = _HEAD.pack(Family.of(to).af, to.prefixlen, 0, self.protocol, scope, kind)
        body += attribute(uapi.RTA_DST, to.network_address.packed)
        body += attribute(uapi.RTA_OIF, self.index)
        body += attribute(uapi.RTA_TABLE, self.table) + attribute(uapi.RTA_PRIORITY, self.metric)
        if self.gateway is not None:
            body += attribute(uapi.RTA_GATEWAY, self.gateway.packed)
        if self.source is not None:
            body += attribute(uapi.RTA_PREFSRC, self.source.packed)
        what = f"route {to}"
        return (
            Request(uapi.RTM_NEWROUTE, body, what, rt.APPEND)
            if add
            else Request(uapi.RTM_DELROUTE, body, what)
        )


class Rule(msgspec.Struct, frozen=True):
    """A routing rule that selects a table.

    ``ports`` holds the IP protocol, and the first and the last source port to match. With
    ``skips_default``, the rule ignores the table's default route.
    """

    family: Family
    priority: int
    table: int
    source: Address | None = None
    ports: tuple[int, int, int] | None = None
    skips_default: bool = False

    def request(self, *, add: bool) -> Request:
        """Request the addition or the deletion of the rule."""
        length = 0 if self.source is None else self.family.bits
        body = _HEAD.pack(self.family.af, 0, length, 0, 0, uapi.FR_ACT_TO_TBL)
        body += attribute(uapi.FRA_TABLE, self.table) + attribute(uapi.FRA_PRIORITY, self.priority)
        body += attribute(uapi.FRA_PROTOCOL, bytes([PROTOCOL]))
        if self.source is not None:
            body += attribute(uapi.FRA_SRC, self.source.packed)
        if self.ports is not None:
            body += attribute(uapi.FRA_IP_PROTO, bytes(self.ports[:1]))
            body += attribute(uapi.FRA_SPORT_RANGE, _RANGE.pack(*self.ports[1:]))
        if self.skips_default:
            body += attribute(uapi.FRA_SUPPRESS_PREFIXLEN, 0)
        what = f"routing rule {self.priority}"
        return (
            Request(uapi.RTM_NEWRULE, body, what, rt.MAKE)
            if add
            else Request(uapi.RTM_DELRULE, body, what)
        )


Entry = TableRoute | Rule


def marked_route(
    destination: Network, index: int, gateway: Address | None, source: Address | None
) -> TableRoute:
    """Return a route for an attached container, marked with ``METRIC``."""
    return TableRoute(destination, index, gateway, MAIN, METRIC, source, BOOT)


def table_routes(netlink: RouteSocket, family: Family, *, table: int = MAIN) -> list[TableRoute]:
    """List the routes of one table, or of all tables if ``table`` is 0."""
    return [_table_route(each) for each in list_routes(netlink, family, table=table)]


def list_entries(netlink: RouteSocket) -> tuple[list[Entry], list[TableRoute]]:
    """Return the node's own routes and rules, and a second list with all other routes."""
    ours: list[Entry] = []
    others = []
    for family in Family:
        rules = (_read_rule(family, each) for each in _list_rules(netlink, family))
        ours += reversed([each for each in rules if each is not None])
        found = table_routes(netlink, family, table=0)
        ours += [each for each in found if each.protocol == PROTOCOL]
        others += [each for each in found if each.protocol != PROTOCOL]
    return ours, others


def change(netlink: RouteSocket, present: Collection[Entry], desired: Iterable[Entry]) -> None:
    """Add the missing entries in the given order, and delete the entries that are not desired."""
    wanted, known = dict.fromkeys(desired), set(present)
    stale = [each for each in present if each not in wanted]
    missing = [each for each in wanted if each not in known]
    # Delete a route before adding its replacement. Otherwise IPv6 would merge the old and the new
    # next hop into one multipath route, or refuse the new route.
    replaced = {each.slot for each in missing if isinstance(each, TableRoute)}
    early = [each for each in stale if isinstance(each, TableRoute) and each.slot in replaced]
    late = [each for each in stale if each not in early]
    for entries, add in ((early, False), (missing, True), (late, False)):
        for entry in entries:
            netlink.one(entry.request(add=add), errno.EEXIST, errno.ESRCH, errno.ENOENT)


def replace_next_hops(netns: Netns, hops: Mapping[Address | None, Address]) -> None:
    """Replace next hops in all tables of a namespace, including the tables of a VPN client."""
    with netns.run(RouteSocket) as inside:
        found = (each for family in Family for each in table_routes(inside, family, table=0))
        stale = [each for each in found if each.gateway in hops]
        change(inside, stale, (replace(each, gateway=hops[each.gateway]) for each in stale))


def own_routes(netlink: RouteSocket, family: Family, index: int) -> set[TableRoute]:
    """Return the node's routes through a link.

    The kernel filters the dump by protocol, because a host may have very many routes.
    """
    found = list_routes(netlink, family, table=0, protocol=PROTOCOL)
    routes = map(_table_route, found)
    return {one for one in routes if (one.protocol, one.index) == (PROTOCOL, index)}


def _list_rules(netlink: RouteSocket, family: Family) -> list[bytes]:
    request = Request(
        uapi.RTM_GETRULE, _HEAD.pack(family.af, 0, 0, 0, 0, 0), "routing rules", uapi.NLM_F_DUMP
    )
    found = netlink.listed(request, bytes, errno.EAFNOSUPPORT, errno.EOPNOTSUPP)
    # A kernel without IPv6 responds with the rules of all families.
    return [each[HEADER.size :] for each in found if each[HEADER.size] == family.af]


def _table_route(route: KernelRoute) -> TableRoute:
    index = route.interfaces[0] if len(route.interfaces) == 1 else 0
    where = (route.destination, index, route.gateway, route.table)
    return TableRoute(*where, route.metric, route.source, route.protocol)


def _read_rule(family: Family, message: bytes) -> Rule | None:
    found = read_attributes(message[_HEAD.size :])
    if _number(found, uapi.FRA_PROTOCOL) != PROTOCOL:
        return None
    ports = None
    if uapi.FRA_SPORT_RANGE in found:
        first, last = _RANGE.unpack(found[uapi.FRA_SPORT_RANGE])
        ports = (found.get(uapi.FRA_IP_PROTO, b"\0")[0], first, last)
    return Rule(
        family,
        _number(found, uapi.FRA_PRIORITY),
        _number(found, uapi.FRA_TABLE),
        ip_address(found[uapi.FRA_SRC]) if uapi.FRA_SRC in found else None,
        ports,
        found.get(uapi.FRA_SUPPRESS_PREFIXLEN) == bytes(4),
    )


def _number(found: dict[int, bytes], kind: int) -> int:
    return int.from_bytes(found.get(kind, b""), sys.byteorder, signed=True)
