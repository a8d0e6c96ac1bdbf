"""Recognition of containers that Weave Net attached, by the host ends of their veth pairs.

Weave Net names these host ends ``vethwepl`` and up to seven more characters:

    weave-net (CNI)                       the beginning of the container's id
    weave-net, id shorter than five       random digits
    weave attach, weave run, the proxy    the number of a process in the container

Those of its Docker plugin are ``vethwl`` and the beginning of the endpoint's id. They are renamed
first, since the packet filter knows containers' ports by their names.

None of them has an alias. So a link with such a name on the bridge belongs to a container if its
other end is in another namespace and has addresses. The container's id is found by its address in
Weave's state file; without that file the link's name serves as the id. Then the link gets this
node's alias, and from there on the container is like any other.

Source of truth: docs/reference/host.md#names, docs/protocol/attachments.md#records-and-recovery.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from ipaddress import IPv4Interface
from typing import Final

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.containers.inventory import ContainerEnd, HostEnd, container_end
from weftnet.containers.records import Attachment
from weftnet.linux import link_requests as req
from weftnet.linux.interface_names import HOST_PREFIX, Alias, check_container_id, host_ifname
from weftnet.linux.links import find_link, read_link, set_alias
from weftnet.linux.rtnetlink import RouteSocket

#: A function that returns the ident for which an address was stored.
OwnerLookup = Callable[[int], str | None]
_SHORT_ID_LEN: Final = 4
_PLUGIN_END: Final = re.compile("vethwl([0-9a-f]{9})")


class Adopted(msgspec.Struct, frozen=True):
    """A container behind a link whose name does not show the container's id.

    ``marked`` is true if the link has its alias already.
    """

    alias: Alias
    end: HostEnd
    marked: bool

    @property
    def key(self) -> tuple[str, str]:
        """The key of the container's attachment: container id and interface name."""
        return self.alias.container, self.alias.ifname

    def by_link(self) -> Adopted:
        """Return the same container with its link's name as id, because another has the same id."""
        return Adopted(Alias(self.end.link.name, self.alias.ifname), self.end, marked=False)

    def mark(self, host: RouteSocket) -> None:
        """Write the alias onto the link, unless the link has it already.

        Raises:
            NetlinkError: the kernel refused.
        """
        if not self.marked:
            link = self.end.link
            host.one(set_alias(link.index, link.name, str(self.alias)))


def rename_plugin_ends(host: RouteSocket, bridge: str) -> None:
    """Give the host ends that Weave Net's Docker plugin has put on ``bridge`` the usual prefix.

    Raises:
        NetlinkError: the kernel refused.
    """
    if (master := find_link(host, bridge)) is None:
        return
    for link in map(read_link, host.one(req.list_links(master=master.index)).found):
        if (found := _PLUGIN_END.fullmatch(link.name)) is not None:
            for request in req.rename(link.index, host_ifname(found[1], "", legacy=True)):
                host.one(request)


def recognise(
    host: RouteSocket, end: HostEnd, records: Mapping[str, Attachment], owner_of: OwnerLookup
) -> Adopted | None:
    """Find the container behind a host end; return None if the link is not a container's.

    ``records`` has the node's records by the names of their links.

    Raises:
        NetlinkError: the kernel refused to show the container's end.
        ConfigError: the stored addresses cannot be read.
    """
    seen = container_end(host, end.link)
    if seen is None or not seen.addresses:
        return None
    name = end.link.name
    record = records.get(name)
    if record is not None and record.mac in ("", seen.mac):
        # adopted by an earlier run, or the alias was changed
        alias = Alias(record.container, record.ifname, record.label)
        return Adopted(alias, end, marked=end.link.alias == str(alias))
    if end.link.alias:
        found = Alias.parse(end.link.alias)
        if found is None or found.ifname != seen.ifname:
            return None  # a user's own link, whose name only looks like a container's
        return Adopted(found, end, marked=True)
    return Adopted(Alias(_container(name, seen, owner_of), seen.ifname), end, marked=False)


def _container(name: str, seen: ContainerEnd, owner_of: OwnerLookup) -> str:
    """Find the container's id by its addresses; return the link's name if the id is not known."""
    suffix = name.removeprefix(HOST_PREFIX)
    for address in seen.addresses:
        ident = owner_of(int(address.ip)) if isinstance(address, IPv4Interface) else None
        if ident is None or ident == str(address.ip) or not _is_id(ident):
            continue
        if ident.startswith(suffix) or suffix.isdecimal() or len(ident) <= _SHORT_ID_LEN:
            return ident
    return name


def _is_id(text: str) -> bool:
    try:
        check_container_id(text)
    except ConfigError:
        return False
    return True
