"""Comparison of an attachment with its record, and repair of its host end.

Source of truth: docs/protocol/attachments.md#records-and-recovery,
docs/protocol/cni.md#other-commands (CHECK).
"""

from __future__ import annotations

import errno
from pathlib import Path

from weftnet.base.ip import Family
from weftnet.containers.interfaces import DesiredInterface
from weftnet.containers.inventory import is_host_end, is_other_end_in, read_addresses
from weftnet.containers.records import Attachment
from weftnet.linux import link_requests as req
from weftnet.linux.addresses import list_addresses
from weftnet.linux.link_requests import Route
from weftnet.linux.links import Link, find_link
from weftnet.linux.netns import Netns
from weftnet.linux.routes import list_routes
from weftnet.linux.rtnetlink import RouteSocket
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

    Additional addresses and routes are not faults. ``mac`` is not compared if it is "", nor the MTU
    if ``desired.mtu`` is None. ``host_name`` "" stands for the usual name of the host end.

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
    """List only those faults of an attachment that show without the container's namespace.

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
    elif outer.bridge != bridge.index:
        found.append(f"{outer.name} is not on bridge {desired.bridge}")
    elif outer.hairpin != desired.hairpin:
        found.append(f"hairpin of {outer.name} is {'on' if outer.hairpin else 'off'}")
    if not outer.up:
        found.append(f"{outer.name} is down")
    if desired.mtu is not None and outer.mtu < desired.mtu:
        found.append(f"{outer.name} has MTU {outer.mtu}, not {desired.mtu}")
    return found


def is_as_desired(port: Link, desired: DesiredInterface, bridge: int) -> bool:
    """Return whether a port needs no repair by :func:`repair_host_end`.

    ``bridge`` is the index of the bridge that the port belongs on. A port that was moved to another
    bridge stays there.
    """
    if not bridge or port.bridge not in (0, bridge):
        return True
    return (
        port.bridge == bridge
        and port.up
        and port.hairpin == desired.hairpin
        and (desired.mtu is None or port.mtu >= desired.mtu)
    )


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
    changed = []
    if not outer.bridge:
        host.one(req.join(outer.index, outer.name, bridge.index))
        changed.append(f"joined to {desired.bridge}")
    if not outer.up:
        changed.append("set up")
    if desired.mtu is not None and outer.mtu < desired.mtu:
        host.one(req.set_mtu(outer.index, outer.name, desired.mtu))
        changed.append(f"MTU set to {desired.mtu}")
    if outer.bridge and outer.hairpin != desired.hairpin:
        changed.append(f"hairpin set {'on' if desired.hairpin else 'off'}")
    if changed:
        host.one(req.finish_host_end(outer.index, outer.name, outer.alias, hairpin=desired.hairpin))
    return [f"{outer.name} {each}" for each in changed]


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
        for each in list_routes(inside, family, index)
    }
    return [f"route {route.destination} is missing" for route in routes if route not in here]
