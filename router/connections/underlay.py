"""Chooses the bridge's MTU for ``--mtu auto`` from the host's uplinks.

The MTU must be chosen before any neighbour has responded. A dual-stack host chooses the same MTU as
a host with IPv4 only. Peers are dialled over IPv4 first, and a network should not lose 20 bytes of
MTU just because its hosts also have IPv6. A neighbour that is reached over IPv6 then has a lower
path MTU than the bridge, which containers learn by the usual path MTU discovery.

On Kubernetes this guess is used only until control knows the routes to the other Nodes
(:mod:`weftnet.kube_pod.underlay_mtu`).

Ref: docs/protocol/packet-filter.md#mtu.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from weftnet.base.ip import IPV6_MTU_MIN, Family
from weftnet.crypto.ciphers import Cipher
from weftnet.linux import uapi
from weftnet.linux.addresses import list_addresses
from weftnet.linux.links import Link, all_links
from weftnet.linux.routes import KernelRoute, list_routes
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.router.connections.path_mtu import PACKET_MAX, overhead

#: MTU of plain Ethernet, used if no interface is found.
DEFAULT_MTU: Final = 1500
_LOOPBACK: Final = 1
#: The link kinds of the bridge ports that lead to containers and virtual machines.
_GUEST_PORTS: Final = ("veth", "tun")


class UnderlayPath(NamedTuple):
    """The IP family and the MTU of an underlay path or interface."""

    family: Family
    mtu: int


def overlay_mtu(paths: Iterable[UnderlayPath], cipher: Cipher) -> int:
    """Return the largest overlay MTU that fits all paths, but at least IPv6's minimum of 1280."""
    fits = min(path.mtu - overhead(cipher, path.family) for path in paths)
    return max(IPV6_MTU_MIN, min(PACKET_MAX, fits))


def uplinks(host: str, bridge: str) -> list[UnderlayPath]:
    """Return the interfaces through which datagrams may leave. All have the same IP family.

    If ``host`` is given, the result is the interface with that address. Otherwise it is every
    interface that has a route, except the overlay's own ``bridge``. The IPv4 routes are used,
    unless they lead only to this host's containers and virtual machines; then the IPv6 routes are.
    """
    with RouteSocket() as netlink:
        links = {link.index: link for link in all_links(netlink) if link.name != bridge}
        if host:
            family = Family.of(host)
            found = {each.index for each in list_addresses(netlink) if str(each.address.ip) == host}
        else:
            family, found = _routed(netlink, links)
    mtus = [links[index].mtu for index in found & links.keys()]
    return [UnderlayPath(family, mtu) for mtu in mtus or [DEFAULT_MTU]]


def _routed(netlink: RouteSocket, links: Mapping[int, Link]) -> tuple[Family, set[int]]:
    """Return the underlay's IP family, and the interfaces that have routes of that family."""
    routes = list_routes(netlink, Family.IPV4)
    if not _outward(routes, links):
        routes6 = list_routes(netlink, Family.IPV6)
        routable = (route for route in routes6 if not route.destination.is_link_local)
        if found := _outward(routable, links):
            return Family.IPV6, found
    return Family.IPV4, {index for route in routes for index in route.interfaces}


def _outward(routes: Iterable[KernelRoute], links: Mapping[int, Link]) -> set[int]:
    """Return the interfaces whose routes lead to other hosts. ``docker0``, for one, is left out."""
    wired = {link.bridge for link in links.values() if link.kind not in _GUEST_PORTS}
    found: set[int] = set()
    for route in routes:
        if route.kind != uapi.RTN_UNICAST:
            continue
        has_gateway = route.gateway is not None or len(route.interfaces) > 1
        for index in (links.keys() & route.interfaces) - {_LOOPBACK}:
            if has_gateway or links[index].kind != "bridge" or index in wired:
                found.add(index)
    return found
