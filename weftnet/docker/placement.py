"""Applies a layout to a container's network namespace. All functions block on the kernel.

A layout has the interfaces, routes and rules that the node adds to Docker's own configuration.
:mod:`weftnet.docker.layouts` computes it, and defines the terms *placed*, *early* and *displaced*.
A ``port`` is the name of the host's end of a veth pair.

Ref: docs/protocol/docker.md#interface-names, #routes, #overlapping-subnets.
"""

from __future__ import annotations

import errno
import itertools
import string
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import NetlinkError
from weftnet.base.ip import Address, Family
from weftnet.containers.interfaces import has_ipv6
from weftnet.containers.inventory import container_end, read_addresses
from weftnet.docker.layouts import TABLES, DockersRoute, Layout, UpLink, Veth, entries
from weftnet.docker.messages import EndpointOptions
from weftnet.linux import link_requests as req
from weftnet.linux import policy_routing
from weftnet.linux.addresses import list_addresses
from weftnet.linux.interface_names import DEFAULT_IFNAME, GATEWAY_BRIDGE, HOST_PREFIX
from weftnet.linux.links import Link, find_link, find_link_of
from weftnet.linux.netns import Netns
from weftnet.linux.policy_routing import DEFAULT_TABLE, MAIN, PROTOCOL, Entry, TableRoute
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.linux.settings import sysctl
from weftnet.linux.settings.interfaces import enable_ipv6, guard_container_end, set_all

#: The name pattern of placed interfaces. It needs a prefix of its own, because Docker numbers its
#: interfaces without checking which names exist in the namespace.
_NAMES: Final = "ethwex%d"
_GWBRIDGE_LOCALNET: Final = sysctl.NET / "ipv4" / "conf" / GATEWAY_BRIDGE / "route_localnet"
#: Docker gives no metric, so its routes have the kernel's default.
_DOCKERS_METRIC: Final = {Family.IPV4: 0, Family.IPV6: 1024}
#: The errors which mean that the kernel lacks alternative names, or that the interface is gone.
_NO_ALTNAME: Final = (errno.EOPNOTSUPP, errno.EINVAL, errno.ENODEV)


class Inbound(msgspec.Struct, frozen=True):
    """How the published ports reach a container.

    - ``port``: the host end of the interface to which the host may translate published ports.
    - ``versions``: the IP versions for which the host may do so.
    - ``proxied``: the address on ``docker_gwbridge``, to which Docker's proxy connects.
    - ``has_loopback``: the host has to translate connections to 127.0.0.0/8 too, because it cannot
      translate those of a proxy instead.
    """

    port: str = ""
    versions: frozenset[int] = frozenset()
    proxied: IPv4Address | None = None
    has_loopback: bool = False


class Applied(msgspec.Struct, frozen=True):
    """The result of :func:`apply_layout`.

    - ``placed``: the host ends of the interfaces whose placement is complete.
    - ``inbound``: how published ports reach the container; None until the routes are ready.
    - ``defaults``: the IP versions for which the interface of ``inbound`` has got a default route.
    """

    placed: tuple[str, ...]
    inbound: Inbound | None
    defaults: frozenset[int] = frozenset()


class _Defaults(NamedTuple):
    """The default routes in a container.

    - ``dockers``: Docker's default routes.
    - ``ours``: the IP versions of the node's default routes.
    - ``has_other6``: whether anyone but the node has added an IPv6 default route.
    """

    dockers: list[DockersRoute]
    ours: frozenset[int]
    has_other6: bool


def apply_layout(
    host: RouteSocket, netns: Netns, layout: Layout, unplaced: Mapping[str, EndpointOptions]
) -> Applied:
    """Place the interfaces whose host ends are in ``unplaced``, and reconcile the routes.

    Raises:
        WeftError: the kernel refused, or the namespace is the host's.
    """
    netns.refuse_own()
    with netns.run(RouteSocket) as inside:
        up = {veth.port: link for veth in layout.veths if (link := _up_link(host, veth.port))}
        placed = []
        for veth in (each for each in layout.veths if each.port in unplaced):
            options, is_early = unplaced[veth.port], layout.is_early(veth, up)
            end = _move(host, inside, netns, veth.port, options.ifname or _NAMES)
            netns.run(partial(_configure, inside, end, veth, options, is_early=is_early))
            if link := _up_link(host, veth.port):
                up[veth.port] = link
            if not is_early:
                placed.append(veth.port)
        try:
            defaults = _set_routes(host, inside, layout, up)
        except NetlinkError:  # Docker may have removed its interface meanwhile
            defaults = _set_routes(host, inside, layout, up)
    if (routing := next((each for each in layout.veths if each.hops), None)) is None:
        return Applied(tuple(placed), Inbound())
    if routing.port not in up or layout.is_early(routing, up):
        return Applied(tuple(placed), None)
    versions = set(routing.translated if routing.leads_over(defaults.dockers) else ())
    if routing.fallback and not defaults.has_other6:
        versions.add(6)
    inbound = Inbound(routing.port, up[routing.port].versions & versions)
    if 4 in versions:
        inbound = _with_proxy(inbound, defaults.dockers)
    return Applied(tuple(placed), inbound, defaults.ours)


def _with_proxy(inbound: Inbound, dockers: Iterable[DockersRoute]) -> Inbound:
    """Complete ``inbound`` for the clients that Docker itself serves, such as 127.0.0.1."""
    for default in dockers:
        for source in (each for each in default.sources if isinstance(each, IPv4Address)):
            # On a bridge that the user created, other containers connect to this address too, so
            # the host must not translate it.
            if not default.is_gwbridge:
                return replace(inbound, has_loopback=True)
            # Without its userland proxy, Docker sets route_localnet and translates these clients'
            # connections itself. The kernel does not translate a connection a second time.
            has_proxy = sysctl.read(_GWBRIDGE_LOCALNET) == "0"
            return replace(inbound, proxied=source, has_loopback=not has_proxy)
    return inbound


def _set_routes(
    host: RouteSocket, inside: RouteSocket, layout: Layout, up: Mapping[str, UpLink]
) -> _Defaults:
    """Reconcile routes and rules."""
    marked, others = policy_routing.list_entries(inside)
    ours = [each for each in marked if each.table in TABLES]
    defaults = [
        each
        for each in others
        if not each.destination.prefixlen and each.table in (MAIN, DEFAULT_TABLE)
    ]
    read = (_read_dockers(host, inside, each) for each in defaults)
    dockers = [each for each in read if each is not None]
    stale_hops = {hop for each in layout.veths for hop in each.stale_hops}
    stale = [each for each in _main_defaults(others) if each.gateway in stale_hops]
    present = [*ours, *stale, *(each.route for each in dockers)]
    # If Docker has two default routes of one family, the one in the main table is newer and wins.
    # A displaced route never returns to the main table while another default route is there.
    newest = sorted(dockers, key=lambda each: each.route.table == MAIN)
    current = {each.route.destination: each for each in newest}
    taken = {each.slot for each in defaults if each.table == MAIN and each not in present}
    desired = [
        each
        for each in entries(layout, up, [*current.values()])
        if each in present or not (isinstance(each, TableRoute) and each.slot in taken)
    ]
    own = [each for each in _main_defaults(desired) if each.protocol == PROTOCOL]
    deleted = [each for each in own if _is_deleted(each, layout, present)]
    policy_routing.change(inside, present, (each for each in desired if each not in deleted))
    versions = frozenset(each.destination.version for each in own)
    has_other6 = any(each.destination.version == 6 for each in defaults)
    return _Defaults([*current.values()], versions, has_other6)


def _is_deleted(route: TableRoute, layout: Layout, present: Iterable[Entry]) -> bool:
    """Return whether the container has deleted a default route, as a VPN's kill switch does."""
    was_added = any(route.destination.version in each.defaults for each in layout.veths)
    remaining = {(each.index, each.destination) for each in _main_defaults(present)}
    return was_added and (route.index, route.destination) not in remaining


def _main_defaults(found: Iterable[Entry]) -> Iterator[TableRoute]:
    routes = (each for each in found if isinstance(each, TableRoute))
    return (each for each in routes if each.table == MAIN and not each.destination.prefixlen)


def _read_dockers(host: RouteSocket, inside: RouteSocket, route: TableRoute) -> DockersRoute | None:
    """Describe a default route that Docker has added. Return None for a VPN's or user's route."""
    family = Family.of(route.destination)
    if (route.protocol, route.metric) != (policy_routing.BOOT, _DOCKERS_METRIC[family]):
        return None
    if not route.index or (link := find_link_of(inside, route.index)) is None:
        return None
    is_gwbridge = False
    if link.kind == "veth":  # the gateway is on a bridge of the host
        outer = find_link_of(host, link.peer_index)
        if outer is None or outer.name.startswith(HOST_PREFIX):
            return None
        bridge = find_link_of(host, outer.bridge) if outer.bridge else None
        if bridge is None or route.gateway not in _ips(host, bridge.index, family):
            return None
        is_gwbridge = bridge.name == GATEWAY_BRIDGE
    elif link.kind not in ("macvlan", "ipvlan"):
        return None
    return DockersRoute(route, _ips(inside, link.index, family), is_gwbridge)


def _ips(netlink: RouteSocket, index: int, family: Family) -> tuple[Address, ...]:
    found = read_addresses(list_addresses(netlink, index), index)
    return tuple(each.ip for each in found if each.version == family.version)


def has_gateway(netns: Netns) -> bool:
    """Return whether anyone but the node has added an IPv4 default route in a container."""
    with netns.run(RouteSocket) as inside:
        found = policy_routing.table_routes(inside, Family.IPV4, table=0)
    return any(not each.destination.prefixlen and each.protocol != PROTOCOL for each in found)


def set_altnames(
    host: RouteSocket, netns: Netns, ports: Iterable[str], ethwe_ports: Iterable[str]
) -> None:
    """Give each interface of ``ports`` the first free name ``ethweN`` as an alternative name.

    Docker names the interfaces of ``ethwe_ports`` ``ethweN`` too, and fails if the name is taken.
    The function therefore removes the alternative names as long as any of those interfaces is down.
    """
    if not all(is_up(host, port) for port in ethwe_ports):
        _remove_altnames(host, netns, ports)
    elif ends := [end for end in _far_ends(host, ports) if end.up and not _altnames(end)]:
        with netns.run(RouteSocket) as inside:
            for end in sorted(ends, key=lambda each: each.name):
                for number in itertools.count():
                    request = req.set_altname(end.index, f"{DEFAULT_IFNAME}{number}", add=True)
                    if inside.one(request, errno.EEXIST, *_NO_ALTNAME).errno != errno.EEXIST:
                        break


def retire(host: RouteSocket, netns: Netns, port: str, *, is_placed: bool) -> None:
    """Prepare an interface for Leave: remove its alternative name, and set it down if it is placed.

    Docker would move the alternative name to the host along with the interface. Docker does not
    remove a placed interface, whose default route would then block Docker's next default route.
    """
    _remove_altnames(host, netns, [port])
    for end in _far_ends(host, [port] if is_placed else []):
        with netns.run(RouteSocket) as inside:
            inside.one(req.set_down(end.index, end.name), errno.ENODEV)


def _remove_altnames(host: RouteSocket, netns: Netns, ports: Iterable[str]) -> None:
    if names := [(end.index, name) for end in _far_ends(host, ports) for name in _altnames(end)]:
        with netns.run(RouteSocket) as inside:
            for index, name in names:
                inside.one(req.set_altname(index, name, add=False), errno.ENOENT, *_NO_ALTNAME)


def _altnames(link: Link) -> list[str]:
    return [each for each in link.altnames if each.rstrip(string.digits) == DEFAULT_IFNAME]


def _far_ends(host: RouteSocket, ports: Iterable[str]) -> Iterator[Link]:
    for link in (find_link(host, port) for port in ports):
        if link is not None and link.peer_nsid is not None and link.peer_nsid >= 0:
            with suppress(NetlinkError):  # the namespace is being deleted
                if (end := find_link_of(host, link.peer_index, netnsid=link.peer_nsid)) is not None:
                    yield end


def is_up(host: RouteSocket, port: str) -> bool:
    """Return whether the container's end of a pair is up in a container."""
    return _up_link(host, port) is not None


def _up_link(host: RouteSocket, port: str) -> UpLink | None:
    link = find_link(host, port)
    if link is None or (seen := container_end(host, link)) is None or not seen.up:
        return None
    return UpLink(link.peer_index, frozenset(each.version for each in seen.addresses))


def _move(host: RouteSocket, inside: RouteSocket, netns: Netns, port: str, name: str) -> Link:
    if (link := find_link(host, port)) is not None and link.peer_nsid is None:
        host.one(req.move(link.peer_index, name, netns.fileno()))
        link = find_link(host, port)  # a move changes the index if it is taken in the container
    if link is None or (end := find_link_of(inside, link.peer_index)) is None:
        raise NetlinkError("find", port, "no such interface", errno.ENODEV)
    return end


def _configure(
    inside: RouteSocket, end: Link, veth: Veth, options: EndpointOptions, *, is_early: bool
) -> None:
    # Docker before 28 turns IPv6 off in a new namespace, which would remove an IPv6 address that
    # was added early.
    addresses = [each for each in veth.addresses if each.version == 4 or not is_early]
    guard_container_end(end.name)
    if has_ipv6(addresses):
        enable_ipv6(end.name)
    for each in addresses:
        request = req.add_address(end.index, each, has_route=each.version == 6)
        inside.one(request, errno.EEXIST)
    set_all(end.name, filter(None, options.sysctls.split(",")))
    inside.one(req.set_up(end.index, end.name))
