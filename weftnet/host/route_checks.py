"""Asks the kernel which routes it would use to containers and to other hosts, and explains faults.

The functions block. Ref: docs/reference/host.md#overlap-check.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_address
from itertools import islice
from typing import NamedTuple

from weftnet.base.ip import Address, Network
from weftnet.linux import uapi
from weftnet.linux.addresses import list_addresses
from weftnet.linux.links import find_device, find_link, find_link_of
from weftnet.linux.routes import find_route, table_to
from weftnet.linux.rtnetlink import RouteSocket


class RouteFault(NamedTuple):
    """What is wrong with a route, and what to do."""

    detail: str
    remedy: str


def bridge_subnets(bridge: str) -> list[Network]:
    """List the subnets in which the host has an address on a bridge. Raises NetlinkError."""
    with RouteSocket() as host:
        link = find_link(host, bridge)
        found = [] if link is None else list_addresses(host, link.index, in_networks=True)
    subnets = (each.address.network for each in found if not each.address.is_link_local)
    return [each for each in dict.fromkeys(subnets) if each.num_addresses > 1]


def diversion(subnet: Network, bridge: str, used: Iterable[Address] = ()) -> RouteFault | None:
    """Return a fault if the kernel routes ``subnet`` elsewhere than through ``bridge``.

    The first two addresses of the subnet are tested, and also the ``used`` addresses.

    Raises:
        NetlinkError: the kernel refused to show a link.
    """
    with RouteSocket() as host:
        if (link := find_link(host, bridge)) is None or not link.up:
            return None  # The bridge has no routes then, and other checks report the cause.
        for address in (*map(ip_address, map(str, islice(subnet.hosts(), 2))), *used):
            path = find_route(str(address))
            if path is None or not (path.local or path.interface == link.index):
                cause, remedy = _wrong_route(host, address, subnet, bridge)
                return RouteFault(
                    f"the host cannot reach its containers in {subnet}: {cause}", remedy
                )
    return None


def underlay_fault(address: Address) -> RouteFault | None:
    """Return a fault of this host's routes or links that keeps packets from reaching ``address``.

    Raises:
        NetlinkError: the kernel refused to show a link or an address.
    """
    path = find_route(str(address))
    if path is not None and path.local:
        return None
    with RouteSocket() as host:
        attached = (each for each in list_addresses(host) if address in each.address.network)
        subnets = {each.index: each.address.network for each in attached}
        is_routed = path is not None and (not subnets or path.interface in subnets)
        index = path.interface if path and is_routed else next(iter(subnets), 0)
        link = find_link_of(host, index) if index else None
        if link is None or (device := find_device(host, link.name)) is None:
            remedy = "see 'ip route' and 'ip rule'"
            return RouteFault(f"this host has no route to {address}", remedy)
        if not device.up:
            return RouteFault(f"{device.name} is down", f"run 'ip link set {device.name} up'")
        if not is_routed:
            return _wrong_route(host, address, subnets[index], device.name)
        if not device.has_carrier:
            detail = f"the route to {address} is by {device.name}, which has no carrier"
            return RouteFault(detail, "check that link, or the program that provides it")
    return None


def _wrong_route(host: RouteSocket, address: Address, subnet: Network, device: str) -> RouteFault:
    """Describe the route to an address of a subnet that is attached to ``device``."""
    ip = "ip" if subnet.version == 4 else "ip -6"
    if (path := find_route(str(address))) is None:
        return RouteFault(
            f"the kernel has no usable route to {address}",
            f"look for a blackhole with '{ip} route show table all' and '{ip} rule'; if the route "
            f"is missing, run '{ip} route add {subnet} dev {device}'",
        )
    other, table = find_link_of(host, path.interface), table_to(str(address))
    detail = f"the kernel routes {address} by {other.name if other else 'another device'}"
    if table != uapi.RT_TABLE_MAIN:
        return RouteFault(
            f"{detail} (table {table}), not by {device}",
            f"run '{ip} rule add to {subnet} lookup main priority 1', which exempts that subnet "
            "from other routing tables",
        )
    return RouteFault(
        f"{detail}, not by {device}",
        f"find that route with '{ip} route get fibmatch {address}' and remove it; if it is a wider "
        f"one, run '{ip} route add {subnet} dev {device}'",
    )
