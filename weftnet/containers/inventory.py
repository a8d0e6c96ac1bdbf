"""Reads the containers' veth pairs from the kernel, starting from their host ends. All calls block.

The functions need no path to a container's namespace. The kernel shows the container's interface
and addresses, given the namespace id (netnsid) of the host end's peer. Attachments can therefore be
found even if their records are lost, and without access to the host's processes. The node marks
each host end with an *alias*, a link attribute that names the container and its interface.

Ref: docs/protocol/attachments.md#records-and-recovery.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Iterable, Mapping

import msgspec

from weftnet.base.errors import NetlinkError
from weftnet.base.ip import Interface, Network
from weftnet.base.log import kv
from weftnet.linux import link_requests as req
from weftnet.linux.addresses import LinkAddress, list_addresses
from weftnet.linux.interface_names import HOST_PREFIX, Alias, host_ifname
from weftnet.linux.links import Link, find_link, find_link_of, nsid_of, read_link
from weftnet.linux.netns import Netns
from weftnet.linux.rtnetlink import RouteSocket

log = logging.getLogger(__name__)


def is_host_end(link: Link, wanted: Alias) -> bool:
    """Return whether a link's alias marks it as the host end for this container and interface."""
    found = Alias.parse(link.alias)
    return found is not None and found.names(wanted.container, wanted.ifname)


class HostEnd(msgspec.Struct, frozen=True):
    """The host end of a container's veth pair.

    ``alias`` is None if another program created the pair, or if the node never finished creating
    it. ``bridge`` is the bridge's name, or "" if the link is on no bridge.
    """

    link: Link
    alias: Alias | None
    bridge: str


class ContainerEnd(msgspec.Struct, frozen=True):
    """The container's end of a veth pair, as seen from the host."""

    ifname: str
    mac: str
    mtu: int
    up: bool
    addresses: tuple[Interface, ...]


def host_ends(host: RouteSocket, bridge: str = "", expected: Iterable[str] = ()) -> list[HostEnd]:
    """List the host ends of containers, oldest first.

    If ``bridge`` is given, only the host ends on it are listed. A link is taken for a host end if
    its name has the usual prefix, and its alias is trusted if the alias matches the name.
    Each name in ``expected`` is also looked up by a request of its own, because the kernel's list
    of links may skip some while other links are being deleted.

    Raises:
        NetlinkError: the kernel refused.
    """
    master: int | None = None
    if bridge:
        found = find_link(host, bridge)
        if found is None:
            return []
        master = found.index
    ends = []
    names: dict[int, str] = {}
    links = {
        each.name: each for each in map(read_link, host.one(req.list_links(master=master)).found)
    }
    skipped = (find_link(host, name) for name in expected if name not in links)
    for link in (*links.values(), *filter(None, skipped)):
        if not link.name.startswith(HOST_PREFIX):
            continue
        if link.bridge and link.bridge not in names:
            port_of = find_link_of(host, link.bridge)
            names[link.bridge] = "" if port_of is None else port_of.name
        ends.append(HostEnd(link, _alias_of(link), names.get(link.bridge, "")))
    return sorted(ends, key=lambda end: end.link.index)


def marked_keys(host: RouteSocket) -> set[tuple[str, str]]:
    """Return container id and interface name of all host ends, renamed ones included.

    Raises:
        NetlinkError: the kernel refused.
    """
    aliases = (Alias.parse(read_link(each).alias) for each in host.one(req.list_links()).found)
    return {(alias.container, alias.ifname) for alias in aliases if alias is not None}


def restore_names(host: RouteSocket, names: Mapping[tuple[str, str], str]) -> None:
    """Restore the names of renamed host ends.

    ``names`` has the right name of each host end, by container id and interface name.

    Raises:
        NetlinkError: the kernel refused.
    """
    for message in host.one(req.list_links()).found:
        link = read_link(message)
        alias = Alias.parse(link.alias)
        name = None if alias is None else names.get((alias.container, alias.ifname))
        if name is not None and link.name != name:
            for request in req.rename(link.index, name):
                host.one(request)
            log.warning("container interface was renamed, name restored", extra=kv(ifname=name))


def _alias_of(link: Link) -> Alias | None:
    alias = Alias.parse(link.alias)
    if alias is None:
        return None
    names = [host_ifname(alias.container, alias.ifname, legacy=each) for each in (False, True)]
    return alias if link.name in names else None


def container_end(host: RouteSocket, link: Link) -> ContainerEnd | None:
    """Read the container's end of the host end ``link``; return None if it cannot be seen.

    Raises:
        NetlinkError: the kernel refused.
    """
    if not link.peer_index or link.peer_nsid is None or link.peer_nsid < 0:
        return None
    try:
        far = find_link_of(host, link.peer_index, netnsid=link.peer_nsid)
        if far is None:
            return None
        found = list_addresses(host, link.peer_index, netnsid=link.peer_nsid)
    except NetlinkError as err:
        if err.errno in (errno.EINVAL, errno.ENONET, errno.ENODEV):
            return None  # the namespace is being deleted
        raise
    return ContainerEnd(far.name, far.mac, far.mtu, far.up, read_addresses(found, far.index))


class Overlap(msgspec.Struct, frozen=True):
    """Two overlapping subnets in one container. ``other`` is the subnet of ``other_ifname``."""

    subnet: Network
    other: Network
    other_ifname: str


def overlaps(host: RouteSocket, link: Link) -> list[Overlap]:
    """Find subnets of a container's interface that overlap with those of its other interfaces.

    ``link`` is the host end of that interface. The kernel sends packets for the shared addresses
    through one of the interfaces only.

    Raises:
        NetlinkError: the kernel refused.
    """
    if not link.peer_index or link.peer_nsid is None or link.peer_nsid < 0:
        return []
    found = list_addresses(host, netnsid=link.peer_nsid)
    ours = {each.network for each in read_addresses(found, link.peer_index)}
    made = []
    for index in sorted({each.index for each in found} - {link.peer_index}):
        theirs = {each.network for each in read_addresses(found, index)}
        shared = [(subnet, other) for subnet in ours for other in theirs if _share(subnet, other)]
        if shared and (far := find_link_of(host, index, netnsid=link.peer_nsid)) is not None:
            made += [Overlap(subnet, other, far.name) for subnet, other in shared]
    return made


def _share(subnet: Network, other: Network) -> bool:
    return subnet.version == other.version and subnet.overlaps(other)


def is_other_end_in(host: RouteSocket, link: Link, netns: Netns) -> bool:
    """Return whether the other end of ``link`` is in the namespace ``netns``.

    Raises:
        NetlinkError: the kernel refused.
    """
    return nsid_of(host, netns.fileno()) == link.peer_nsid


def addresses_on(host: RouteSocket, ifname: str) -> tuple[Interface, ...]:
    """Return a host interface's addresses, except link-local ones. A missing interface has none.

    Raises:
        NetlinkError: the kernel refused.
    """
    if (link := find_link(host, ifname)) is None:
        return ()
    return read_addresses(list_addresses(host, link.index), link.index)


def read_addresses(listed: Iterable[LinkAddress], index: int) -> tuple[Interface, ...]:
    """Return the addresses of the interface ``index``, without link-local ones."""
    found = (each.address for each in listed if each.index == index)
    return tuple(each for each in found if not each.is_link_local)
