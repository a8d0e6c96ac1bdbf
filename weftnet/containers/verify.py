"""Compares an attachment's interfaces with its record, and repairs the host end of its veth pair.

Ref: docs/protocol/attachments.md#records-and-recovery,
docs/protocol/cni.md#other-commands (CHECK).
"""

from __future__ import annotations

import errno
from pathlib import Path
from typing import NamedTuple

from weftnet.base.ip import Family
from weftnet.containers.interfaces import DesiredInterface
from weftnet.containers.inventory import is_host_end, is_other_end_in, read_addresses
from weftnet.containers.records import Attachment
from weftnet.linux import link_requests as req
from weftnet.linux.addresses import list_addresses
from weftnet.linux.link_requests import Route
from weftnet.linux.links import Link, find_link
from weftnet.linux.netns import Netns
from weftnet.linux.policy_routing import table_routes
from weftnet.linux.rtnetlink import Request, RouteSocket
from weftnet.linux.settings.interfaces import guard_host_end, guard_problems


def problems(
    host: RouteSocket,
    netns: Netns,
    desired: DesiredInterface,
    *,
    host_name: str = "",
    mac: str = "",
) -> list[str]:
    """List the faults of an attachment as sentences; the list is empty if there are none.

    Additional addresses and routes are not faults. The MAC address is not compared if ``mac`` is
    "". The MTU is not compared if ``desired.mtu`` is None. An empty ``host_name`` stands for the
    usual name of the host end.

    Raises:
        NetlinkError: the kernel refused to show a link, an address or a route.
    """
    found: list[str] = []
    outer = find_link(host, host_name or desired.host_ifname)
    with netns.run(RouteSocket) as inside:
        inner = find_link(inside, desired.ifname)
        if inner is None:
            return [f"{desired.ifname} is missing"]
        if mac and inner.mac != mac:
            found.append(f"{desired.ifname} has MAC {inner.mac}, not {mac}")
        if desired.mtu is not None and inner.mtu != desired.mtu:
            found.append(f"{desired.ifname} has MTU {inner.mtu}, not {desired.mtu}")
        if not inner.up:
            found.append(f"{desired.ifname} is down")
        here = read_addresses(list_addresses(inside, inner.index), inner.index)
        found += [f"address {each} is missing" for each in desired.addresses if each not in here]
        found += _missing_routes(inside, inner.index, desired)
    found += netns.run(lambda: guard_problems(desired.ifname))
    found += _host_problems(host, netns, desired, outer, inner)
    return found


def host_problems(
    host: RouteSocket, desired: DesiredInterface, *, host_name: str = ""
) -> list[str]:
    """List the faults of an attachment that are visible from outside the container's namespace.

    Raises:
        NetlinkError: the kernel refused to show a link.
    """
    return _host_problems(host, None, desired, find_link(host, host_name or desired.host_ifname))


def _host_problems(
    host: RouteSocket,
    netns: Netns | None,
    desired: DesiredInterface,
    outer: Link | None,
    inner: Link | None = None,
) -> list[str]:
    if outer is None:
        return [f"the host's end of {desired.ifname} is missing"]
    found = []
    if not is_host_end(outer, desired.alias):
        found.append(f"{outer.name} does not belong to this container")
    elif (
        inner is not None
        and netns is not None
        and (outer.peer_index != inner.index or not is_other_end_in(host, outer, netns))
    ):
        found.append(f"{desired.ifname} is not the other end of {outer.name}")
    bridge = find_link(host, desired.bridge)
    if bridge is None:
        found.append(f"bridge {desired.bridge} is missing")
    differences = _differences(outer, desired, None if bridge is None else bridge.index)
    return found + [each.problem for each in differences]


class _Difference(NamedTuple):
    """A fault of a host end, and its repair.

    If ``request`` is None, the final request of :func:`repair_host_end` repairs the fault.
    """

    problem: str
    change: str
    request: Request | None = None


def _differences(port: Link, desired: DesiredInterface, bridge: int | None) -> list[_Difference]:
    """Compare a host end with its record; ``bridge`` is its bridge's index, if that exists."""
    found, name = [], port.name
    if bridge is not None and port.bridge != bridge:
        problem = f"{name} is not on bridge {desired.bridge}"
        request = req.join(port.index, name, bridge)
        found.append(_Difference(problem, f"joined to {desired.bridge}", request))
    elif bridge is not None and port.hairpin != desired.hairpin:
        now, wanted = ("on", "off") if port.hairpin else ("off", "on")
        found.append(_Difference(f"hairpin of {name} is {now}", f"hairpin set {wanted}"))
    if not port.up:
        found.append(_Difference(f"{name} is down", "set up"))
    if (mtu := desired.mtu) is not None and port.mtu < mtu:
        problem = f"{name} has MTU {port.mtu}, not {mtu}"
        request = req.set_mtu(port.index, name, mtu)
        found.append(_Difference(problem, f"MTU set to {mtu}", request))
    return found


def is_as_desired(port: Link, desired: DesiredInterface, bridge: int) -> bool:
    """Return whether a port needs no repair by :func:`repair_host_end`.

    ``bridge`` is the index of the bridge that the port belongs on. A port that was moved to another
    bridge stays there.
    """
    return not bridge or port.bridge not in (0, bridge) or not _differences(port, desired, bridge)


def repair_host_end(
    host: RouteSocket, desired: DesiredInterface, *, host_name: str = ""
) -> list[str]:
    """Repair a host end: its bridge, state, MTU and hairpin mode. Return the changes as phrases.

    A bridge that was recreated has lost all of its ports. A host end that was moved to another
    bridge stays there.

    Raises:
        NetlinkError: the kernel refused.
    """
    outer = find_link(host, host_name or desired.host_ifname)
    bridge = find_link(host, desired.bridge)
    if outer is None or bridge is None or not is_host_end(outer, desired.alias):
        return []
    if outer.bridge not in (0, bridge.index):
        return []
    differences = _differences(outer, desired, bridge.index)
    for request in (each.request for each in differences if each.request is not None):
        host.one(request)
    if differences:
        host.one(req.finish_host_end(outer.index, outer.name, outer.alias, hairpin=desired.hairpin))
    return [f"{outer.name} {each.change}" for each in differences]


def write_alias(host: RouteSocket, record: Attachment) -> None:
    """Give a host end the alias that its record demands, unless it is gone.

    Raises:
        NetlinkError: the kernel refused.
    """
    if (link := find_link(host, record.host_ifname)) is not None:
        host.one(req.set_alias(link.index, link.name, str(record.desired().alias)), errno.ENODEV)


def guard_port(name: str) -> list[str]:
    """Make the kernel ignore router advertisements on a host end again. Return the changes.

    The kernel sends no notification when this setting changes, so it has to be read.

    Raises:
        NetlinkError: the setting cannot be written.
    """
    try:
        found = Path("/proc/sys/net/ipv6/conf", name, "accept_ra").read_text(encoding="ascii")
    except OSError:
        return []  # IPv6 is off, or the link is being deleted
    if found.strip() == "0":
        return []
    guard_host_end(name)
    return [f"{name} set to ignore router advertisements"]


def _missing_routes(inside: RouteSocket, index: int, desired: DesiredInterface) -> list[str]:
    routes: list[Route] = list(desired.routes)
    if desired.multicast_route:
        routes.append(Route(req.MULTICAST))
    here = {
        Route(each.destination, each.gateway)
        for family in {Family.of(route.destination) for route in routes}
        for each in table_routes(inside, family)
        if each.index == index
    }
    return [f"route {route.destination} is missing" for route in routes if route not in here]
