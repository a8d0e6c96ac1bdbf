"""This module ranks the host's underlay addresses, and detects routes that lead into the overlay.

The control process offers the best addresses to its peers, so that they can dial this node. An
address is *fit* for that if it is global and stable. An address that already has connections is
also fit, unless it is a temporary IPv6 address.

Ref: Linux include/uapi/linux/if_addr.h, rtnetlink.h.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Final

from weftnet.base.errors import NetlinkError, PlatformError
from weftnet.base.ip import Family
from weftnet.linux import link_requests as req
from weftnet.linux import uapi
from weftnet.linux.addresses import LinkAddress, list_addresses
from weftnet.linux.devices import index_of
from weftnet.linux.links import Link, find_link_of, read_link
from weftnet.linux.routes import route
from weftnet.linux.rtnetlink import RouteSocket

#: Maximum number of addresses of one family that :func:`underlay_addresses` returns.
ADDRESSES_MAX: Final = 2
#: The flags of addresses that may not last. For IPv4, IFA_F_TEMPORARY means IFA_F_SECONDARY.
_UNSTABLE: Final = (
    uapi.IFA_F_TEMPORARY | uapi.IFA_F_DADFAILED | uapi.IFA_F_DEPRECATED | uapi.IFA_F_TENTATIVE
)
_LAST_RANK: Final = 4
_LOOPBACK: Final = 1
#: Kinds of interfaces whose addresses are usually gateways for containers, or belong to Services.
_INWARD: Final = ("bridge", "dummy")
#: Kinds of bridge ports that lead to containers, virtual machines or the overlay, but not to a LAN.
_VIRTUAL: Final = ("veth", "tun", "vxlan")
#: Addresses from the documentation ranges. Looking them up finds the default route.
_ELSEWHERE: Final = ("203.0.113.255", "2001:db8:ffff::ffff")


def underlay_addresses(in_use: Collection[str]) -> list[str]:
    """Return this host's best addresses of each family, IPv4 first. This call blocks.

    ``in_use`` holds the local addresses of existing connections, and these are the best. If a
    family has no such address, the result comes from the first non-empty group in this list:

    - the addresses of interfaces that have an address in ``in_use``;
    - the addresses of interfaces that have a default route;
    - the addresses of any other interface that is up, except for bridges and dummy devices.

    Temporary and link-local addresses are never returned.

    Raises:
        NetlinkError: the kernel refused.
    """
    with RouteSocket() as netlink:
        fit, ranks = _ranked(netlink, in_use)
    chosen: list[str] = []
    for family in Family:
        ranked = [
            (0 if str(each.address.ip) in in_use else rank, str(each.address.ip))
            for each in fit
            if Family.of(each.address) is family and (rank := ranks[each.index]) is not None
        ]
        best = min(ranked, default=(0, ""))[0]
        chosen += [ip for rank, ip in ranked if rank == best][:ADDRESSES_MAX]
    return chosen


def fit_addresses(in_use: Collection[str], bridge: str) -> list[str]:
    """Return all addresses at which other hosts may reach this host. This call blocks.

    The list begins with one address for each interface and family, the best interface first. The
    addresses of a bridge are included if the bridge has a NIC as a port, unless it is the overlay's
    own ``bridge``.

    Raises:
        NetlinkError: the kernel refused.
    """
    with RouteSocket() as netlink:
        fit, ranks = _ranked(netlink, in_use)
        lans = {link.bridge for link in _links(netlink) if link.kind not in _VIRTUAL}
    lans.discard(index_of(bridge))
    counts: Counter[tuple[int, int]] = Counter()
    ordered = []
    for each in sorted(fit, key=lambda one: str(one.address.ip) not in in_use):
        if (rank := ranks[each.index]) is not None or each.index in lans:
            counts[place := (each.index, each.address.version)] += 1
            ordered.append((counts[place], rank or _LAST_RANK, place[1], str(each.address.ip)))
    return list(dict.fromkeys(each[-1] for each in sorted(ordered)))


def _ranked(
    netlink: RouteSocket, in_use: Collection[str]
) -> tuple[list[LinkAddress], dict[int, int | None]]:
    """Return the fit addresses, and the rank of each interface that has such an address."""
    found = list_addresses(netlink, in_networks=True)
    fit = [each for each in found if _is_fit(each, in_use)]
    used = {each.index for each in found if str(each.address.ip) in in_use}
    uplinks, indexes = _uplinks(), {each.index for each in fit}
    return fit, {index: _rank(netlink, index, used, uplinks) for index in indexes}


def _links(netlink: RouteSocket) -> Iterator[Link]:
    return map(read_link, netlink.one(req.list_links(kind=None)).found)


def _is_fit(found: LinkAddress, in_use: Collection[str]) -> bool:
    if str(found.address.ip) not in in_use:
        return not (found.scope or found.flags & _UNSTABLE)
    return Family.of(found.address) is Family.IPV4 or not found.flags & uapi.IFA_F_TEMPORARY


def _rank(
    netlink: RouteSocket, index: int, used: Collection[int], uplinks: Collection[int]
) -> int | None:
    """Rank an interface by how likely other hosts can reach it: 1 is best, and None is never."""
    if index in used:
        return 1
    if index in uplinks:
        return 2
    link = find_link_of(netlink, index)
    return None if link is None or not link.up or link.kind in _INWARD else 3


def _uplinks() -> set[int]:
    """Return the interfaces of the default routes."""
    found: set[int] = set()
    for address in _ELSEWHERE:
        with suppress(NetlinkError):
            found.add(route(address).interface)
    return found


def interfaces_to(targets: Collection[str], source: str, own: str, bridge: str) -> list[Link]:
    """Return the interfaces of the routes to other hosts; without any, that of the address ``own``.

    ``source`` is the routes' source address, or "". Loopback and the overlay's own ``bridge`` do
    not count. This call blocks, and may raise NetlinkError.
    """
    with RouteSocket() as netlink:
        ignored = {0, _LOOPBACK, index_of(bridge)}
        if not (found := {_interface_to(each, source) for each in targets} - ignored):
            found = {each.index for each in list_addresses(netlink) if str(each.address.ip) == own}
        return [link for index in found - ignored if (link := find_link_of(netlink, index))]


def is_recursive(bridge: str, addr: str, source: str = "") -> bool:
    """Return whether datagrams to a peer's address would be routed into the overlay's own bridge.

    The result is False if the bridge is also the host's uplink, that is, if it has the default
    route and a NIC as a port.
    """
    if not addr or not (index := index_of(bridge)):
        return False
    # Fall back to a lookup without a source, since the host may have lost the address ``source``.
    if (_interface_to(addr, source) or _interface_to(addr)) != index:
        return False
    if index not in map(_interface_to, _ELSEWHERE):
        return True
    with suppress(PlatformError), RouteSocket() as host:
        return all(link.kind in _VIRTUAL for link in _links(host) if link.bridge == index)
    return True


def _interface_to(addr: str, source: str = "") -> int:
    try:
        found = route(addr, source)
    except PlatformError, OSError:
        return 0
    return 0 if found.local else found.interface
