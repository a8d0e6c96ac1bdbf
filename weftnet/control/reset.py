"""Removes everything that a node has created on its host: links, filters, rules and IPsec state.

This works without a running node. ``weft reset``, ``hand-back`` and ``kube-uninstall`` share the
steps of :func:`remove`, and differ only in what they keep (:class:`Keep`).

Kernel settings are not restored, since other programs may have come to rely on them. The links of
another bridge are left alone, and so are third-party tables and chains.

Ref: docs/operate/service.md#start-and-stop.
"""

from __future__ import annotations

import enum
import errno
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final

import anyio

from weftnet.base.errors import NetlinkError, PlatformError
from weftnet.base.threads import run_in_thread
from weftnet.host.firewall.firewall import remove_rules
from weftnet.host.joined_bridges import OUR_END, THEIR_END
from weftnet.linux import network_addresses, openvswitch
from weftnet.linux.devices import FAST_DATAPATH, VXLAN
from weftnet.linux.flow_filters import remove_filters
from weftnet.linux.guards import Guards
from weftnet.linux.interface_names import HOST_PREFIX
from weftnet.linux.iproute import find_link, kind_of, netlink, remove_link
from weftnet.linux.xfrm import Ipsec
from weftnet.migration import leftovers
from weftnet.options.common import DEFAULT_BRIDGE

#: Prefix of the names of all links that a node creates, at both ends of a pair.
PREFIX: Final = "vethwe"


class Keep(enum.Flag):
    """The things that a removal leaves on the host, mostly for use by Weave Net."""

    NOTHING = 0
    #: Weave Net's own rules, ipsets and IPsec state.
    WEAVE_NET = enum.auto()
    #: The bridge, with its containers and the bridges that are joined to it.
    CONTAINERS = enum.auto()
    #: All links, since a Weave Net router already uses them.
    LINKS = enum.auto()
    #: The bridge's zone in firewalld. A node that runs in a container cannot reach firewalld.
    ZONE = enum.auto()


def clean(bridge: str, keep: Keep = Keep.NOTHING) -> list[str]:
    """Remove everything that a node has created for a bridge; describe what was removed.

    Each part is tried, even if another one fails. Stop the router first: a running router would
    recreate everything. The call blocks; use :func:`remove` on an event loop.

    Raises:
        PlatformError: the first failure.
    """
    return anyio.run(remove, bridge, keep)


async def remove(bridge: str, keep: Keep = Keep.NOTHING) -> list[str]:
    """Remove what a node has created for a bridge, like :func:`clean` but on an event loop."""
    # Remove the links before the rules. Without its rules, Weave Net's datapath would forward
    # frames unencrypted.
    steps: list[Callable[[], Awaitable[list[str]]]] = [
        partial(run_in_thread, _remove_flow_filters, bridge),
        partial(run_in_thread, _remove_links, bridge, keep),
        partial(remove_rules, bridge, keep_zone=Keep.ZONE in keep),
    ]
    # Weave Net's rules do not name a bridge, so only a reset of the default bridge removes them.
    if bridge == DEFAULT_BRIDGE and Keep.WEAVE_NET not in keep:
        steps += [partial(leftovers.remove_ipsec, bridge), partial(leftovers.remove_rules, bridge)]
    removed: list[str] = []
    errors: list[PlatformError] = []
    for step in steps:
        try:
            removed += await step()
        except PlatformError as err:
            errors.append(err)
    if errors:
        raise errors[0]
    return removed


def _remove_flow_filters(bridge: str) -> list[str]:
    """Remove the flow cache's filters that a killed router has left on uplinks and bridge ports.

    The ports are included because a removal may leave them on the host. If the router of another
    bridge is running, it attaches the filters of its uplinks again.
    """
    with netlink("remove filters of", bridge) as ip:
        found = find_link(ip, bridge)
        masters = (0, found["index"] if found else 0)
        indexes = {link["index"] for link in ip.get_links() if _master(link) in masters}
    remove_filters(lambda index, _: index in indexes)
    return []


def _remove_links(bridge: str, keep: Keep) -> list[str]:
    if Keep.LINKS in keep:
        return []
    removed: list[str] = []
    with netlink("remove links of", bridge) as ip:
        names = list(_ours(list(ip.get_links()), bridge))
        if Keep.CONTAINERS in keep:
            stays = (HOST_PREFIX, OUR_END, THEIR_END)
            names = [name for name in names if name != bridge and not name.startswith(stays)]
        datapath = find_link(ip, FAST_DATAPATH) if bridge == DEFAULT_BRIDGE else None
        if datapath is not None and kind_of(datapath) == openvswitch.KIND:
            names.insert(0, FAST_DATAPATH)
        for name in names:
            # A link may be gone already, since the kernel removes both ends of a pair together.
            if (link := find_link(ip, name)) is not None:
                remove_link(ip, link)
                removed.append(name)
    # Remove the addresses that the bridge has in named networks. If the bridge stays, Weave Net
    # would mistake them for exposed addresses.
    network_addresses.remove(bridge, network_addresses.read(bridge))
    network_addresses.remove_stale_labels()
    for port in _vxlan_ports(removed):
        _remove_ipsec(port)
    return [f"link {name}" for name in removed]


def _vxlan_ports(links: Iterable[str]) -> list[int]:
    """Return the UDP ports in the names of VXLAN devices, which only a killed router leaves."""
    ends = (each.removeprefix(VXLAN.format("")) for each in links)
    return [int(each) for each in ends if each.isdecimal()]


def _remove_ipsec(port: int) -> None:
    Guards(port).remove()
    try:
        Ipsec(port).close()
    except NetlinkError as err:
        if err.errno != errno.EPROTONOSUPPORT:  # A kernel without IPsec has no state to remove.
            raise


def _ours(links: list[Any], bridge: str) -> Iterator[str]:
    """Yield the names of the links to delete, the bridge last."""
    by_index = {link["index"]: link for link in links}
    names = {index: str(link.get_attr("IFLA_IFNAME")) for index, link in by_index.items()}
    found = next((index for index, name in names.items() if name == bridge), 0)
    if found and kind_of(by_index[found]) not in ("bridge", openvswitch.KIND):
        raise NetlinkError("remove", bridge, "it is not a bridge; it is left alone")
    for index, link in by_index.items():
        if not names[index].startswith(PREFIX):
            continue
        # Ignore the far end of a veth pair between joined bridges: it is the other bridge's port.
        ends = [each for each in (index, _peer(link)) if each in by_index]
        near = [each for each in ends if not names[each].startswith(THEIR_END)]
        masters = {_master(by_index[each]) for each in near} - {0}
        if not masters or found in masters:
            yield names[index]
    if found:
        yield bridge


def _master(link: Any) -> int:
    return int(link.get_attr("IFLA_MASTER") or 0)


def _peer(link: Any) -> int:
    """Return the index of a veth's other end; 0 if that is in another namespace."""
    if link.get_attr("IFLA_LINK_NETNSID") is not None:
        return 0
    return int(link.get_attr("IFLA_LINK") or 0)
