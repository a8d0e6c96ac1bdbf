"""Recovers the attachments when the node starts, by correcting the records to match the kernel.

An attachment exists if the host end of its veth pair exists, with the right name and alias. The
alias is a link attribute in which the node names the container. The kernel deletes the pair with
the container's namespace, so there is no need to ask a runtime or to open a path. Recovery has two
steps:

1. :func:`prepare` runs before addresses are allocated. It finds the existing attachments and the
   addresses in use, and restores the names of renamed host ends. It deletes the veth pairs that the
   node was still creating when it stopped.
2. :class:`Recovery` runs once addresses can be allocated. It releases the addresses of containers
   that are gone, claims the addresses that are in use, and writes the records. If the disk refuses
   a write, the node retries while it runs. The affected addresses stay allocated until then.

An attachment may have no record, for example after the state file was lost. The node *adopts* such
an attachment with the addresses that its interface has, because they are in use. A node that has
replaced Weave Net in place adopts Weave Net's attachments in the same way (:func:`recognise`).

Ref: docs/protocol/attachments.md#records-and-recovery,
docs/internals/testing.md#weave-nets-smoke-tests (rows 310, 320, 370).
"""

from __future__ import annotations

import errno
import logging
import re
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from ipaddress import IPv4Address, IPv4Interface
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.attempts import attempt_all, attempt_together
from weftnet.base.errors import AllocationError, ConfigError, NotStoredError
from weftnet.base.ip import Interface
from weftnet.base.log import kv
from weftnet.containers.allocations import Allocations
from weftnet.containers.attachments import Attachments
from weftnet.containers.interfaces import Attacher
from weftnet.containers.inventory import (
    ContainerEnd,
    HostEnd,
    addresses_on,
    container_end,
    host_ends,
    restore_names,
)
from weftnet.containers.persistent.entries import PersistentEntry
from weftnet.containers.records import Attachment, AttachmentStore, Key
from weftnet.ipam.idents import expose_ident
from weftnet.ipam.mapping import AddressMapping, ring_addresses_of
from weftnet.ipam.store import Allocation
from weftnet.linux import link_requests as req
from weftnet.linux.interface_names import HOST_PREFIX, Alias, check_container_id, host_ifname
from weftnet.linux.links import find_link, read_link
from weftnet.linux.rtnetlink import RouteSocket

log = logging.getLogger(__name__)


#: A function that returns the ident (the owner's name) under which an address is stored.
OwnerLookup = Callable[[int], str | None]
_SHORT_ID_LEN: Final = 4
_PLUGIN_END: Final = re.compile("vethwl([0-9a-f]{9})")


class Adopted(msgspec.Struct, frozen=True):
    """A container whose host end has a name that does not show the container's id.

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
        """Return a copy that uses the link's name as the id. Use it if the real id is taken."""
        return Adopted(Alias(self.end.link.name, self.alias.ifname), self.end, marked=False)

    def mark(self, host: RouteSocket) -> None:
        """Write the alias onto the link, unless the link has it already.

        Raises:
            NetlinkError: the kernel refused.
        """
        if not self.marked:
            link = self.end.link
            host.one(req.set_alias(link.index, link.name, str(self.alias)))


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

    Weave Net names its host ends ``vethwepl`` and up to seven more characters:

        weave-net (CNI)                       the beginning of the container's id
        weave-net, id shorter than five       random digits
        weave attach, weave run, the proxy    the number of a process in the container

    The host ends of its Docker plugin are named ``vethwl`` and the beginning of the endpoint's id.
    The node renames them beforehand, because the packet filter recognises ports by their names.

    None of these links has an alias. Such a link on the bridge is therefore assumed to belong to a
    container if its other end is in another namespace and has addresses. The container's id is
    looked up by address in Weave Net's state file. Without that file, the link's name serves as the
    id. The link then gets this node's alias, and the container is treated like any other.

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


class Recovered(msgspec.Struct):
    """The attachments that :func:`prepare` has found, for :class:`Recovery`.

    - ``store``: the table of records in the state file.
    - ``alive``: the records of the existing attachments.
    - ``gone``: the records of attachments that no longer exist.
    - ``adopted``: the keys of existing attachments that had no record.
    - ``persistent``: the entries of the persistent attachments.
    - ``gateways``: the addresses of the node's own bridge that the state file has allocated
      under the ident of another bridge (see :func:`_own_gateways`).
    """

    store: AttachmentStore
    attacher: Attacher
    alive: list[Attachment] = msgspec.field(default_factory=list)
    gone: list[Attachment] = msgspec.field(default_factory=list)
    adopted: set[Key] = msgspec.field(default_factory=set)
    persistent: dict[Key, PersistentEntry] = msgspec.field(default_factory=dict)
    gateways: list[IPv4Interface] = msgspec.field(default_factory=list)

    def addresses_in_use(self, mapping: AddressMapping) -> list[Allocation]:
        """List the addresses in use on this host, in IPv4 form. The allocator starts with them."""
        found: dict[IPv4Address, tuple[str, IPv4Interface]] = {}
        for record in self.alive:  # if two have one address, the one that had a record wins
            for ring_address in filter(None, map(mapping.ring_address, record.addresses)):
                found.setdefault(ring_address.ip, (record.ident, ring_address))
        in_use = [*found.values(), *((expose_ident(), each) for each in self.gateways)]
        return [
            Allocation(int(each.ip), each.network.prefixlen, ident, is_container=False)
            for ident, each in in_use
        ]


def prepare(
    store: AttachmentStore,
    attacher: Attacher,
    bridge: str,
    owner_of: OwnerLookup = lambda _: None,
) -> Recovered:
    """Find the existing attachments by comparing the records with the kernel's interfaces.

    This blocks, and deletes only veth pairs that were never finished. Attachments without a
    record belong to this node if they are on ``bridge`` or on no bridge. ``owner_of`` returns the
    ident for which an address was stored.

    Raises:
        ConfigError: the records cannot be read.
        NetlinkError: the kernel refused to list its links or addresses.
    """
    records = {record.key: record for record in store.load()}
    by_link = {record.host_ifname: record for record in records.values()}
    if lost := {
        one.key: name for name, one in by_link.items() if not find_link(attacher.host, name)
    }:
        restore_names(attacher.host, lost)  # they may have been renamed while the node was down
    rename_plugin_ends(attacher.host, bridge)
    found = Recovered(store, attacher, gateways=_own_gateways(attacher.host, bridge, owner_of))
    ends: dict[Key, HostEnd] = {}
    others: list[HostEnd] = []
    for end in host_ends(attacher.host, expected=by_link):
        if end.alias is not None:
            key = (end.alias.container, end.alias.ifname)
            if key in records or end.bridge in ("", bridge):
                ends[key] = end
        elif _is_half_made(end, records.values()):
            _delete(attacher.host, end)
        elif (
            end.bridge == bridge or end.link.name in by_link or (end.link.alias and not end.bridge)
        ):
            others.append(end)
    for end in others:
        adoption = recognise(attacher.host, end, by_link, owner_of)
        if adoption is not None:
            adoption = adoption if adoption.key not in ends else adoption.by_link()
            adoption.mark(attacher.host)
            ends[adoption.key] = end
    for record in records.values():
        end_of = ends.pop(record.key, None)
        if end_of is None:
            found.gone.append(record)
        elif record.under_way is None:
            found.alive.append(replace(record, host_ifname=end_of.link.name))
        elif not (addresses := _addresses(attacher.host, end_of)) or not record.addresses:
            # the attach request never succeeded, so nothing relies on this interface
            _delete(attacher.host, end_of)
            found.gone.append(record)
        else:
            found.alive.append(replace(record, addresses=addresses))
    idents = {record.ident for record in found.alive}
    for (container, ifname), end_of in ends.items():
        addresses = _addresses(attacher.host, end_of)
        if not addresses:
            _delete(attacher.host, end_of)
            continue
        ident = container if container not in idents else f"{container}:{ifname}"
        idents.add(ident)
        adopted = Attachment(container, ifname, ident, bridge, end_of.link.name)
        found.alive.append(_seen(attacher.host, end_of, adopted))
        found.adopted.add((container, ifname))
    return found


def _own_gateways(host: RouteSocket, bridge: str, owner_of: OwnerLookup) -> list[IPv4Interface]:
    """Find addresses of the node's own bridge that are allocated to the ident of another bridge.

    A state file can have such allocations if the node's bridge is not called ``weave``.
    """
    return [
        each
        for each in addresses_on(host, bridge)
        if isinstance(each, IPv4Interface) and owner_of(int(each.ip)) == expose_ident(bridge)
    ]


class Recovery:
    """The second step of recovery for the attachments ``found``.

    The constructor loads their records into the registry, which then grants locks.

    ``release_further`` releases the addresses that a container has apart from its attachments. Its
    arguments are the container's id and all known records.
    """

    def __init__(
        self,
        found: Recovered,
        attachments: Attachments,
        release_further: Callable[[str, list[Attachment]], Awaitable[None]] | None = None,
    ) -> None:
        self._found = found
        self._attachments = attachments
        self._release_further = release_further
        self._gone = {record.key: record for record in found.gone}
        self._alive = {record.key: record for record in found.alive}
        #: The containers that are gone, and whose addresses another IPAM still has.
        self._in_other_ipams: set[Key] | None = None
        attachments.registry.open(record.finished() for record in found.alive)

    async def reconcile(self) -> None:
        """Do the remaining work. The first call must come before any attach.

        Raises:
            WeftError: the first failure, after all attachments were tried.
        """
        # Release all in one call, because each call reads whole directories.
        if self._in_other_ipams is None:
            release = self._attachments.allocations.other_ipams.release
            self._in_other_ipams = await self._attachments.host.run(release, self._found.gone)
        gone = map(self._release, [*self._gone.values()])
        alive = map(self._keep, [*self._alive.values()])
        # releases come first: a running container may have the address of one that is gone
        await attempt_all(map(attempt_together, (gone, alive)))

    async def _release(self, record: Attachment) -> None:
        """Release the addresses of a container that is gone, unless it is attached again."""
        attachments, registry = self._attachments, self._attachments.registry
        host, allocations = attachments.host, attachments.allocations
        async with registry.lock(record.container) as locked:
            if locked.get(record.ifname) is None:
                if self._release_further is not None:
                    known = [*registry.records, *self._found.gone]
                    await self._release_further(record.container, known)
                if not self._is_reused(record):
                    await allocations.release_all(record)
                is_left = record.key in (self._in_other_ipams or ())
                left = await host.run(allocations.other_ipams.release, [record]) if is_left else ()
                if left:
                    raise AllocationError(f"host-local keeps the addresses of {record.container}")
                await self._found.store.write(record.key, None)
                log.info("container is gone, its addresses are free", extra=_fields(record))
        del self._gone[record.key]

    def _is_reused(self, record: Attachment) -> bool:
        """Return whether another interface now holds addresses under a record's ident."""
        attachments = self._attachments
        others = (each for each in attachments.registry.records if each.ident == record.ident)
        return (
            record.ident in attachments.attaching
            or record.ident in attachments.allocations.other_ipams.idents
            or any(
                ring_addresses_of(each.addresses) & ring_addresses_of(record.addresses)
                for each in others
            )
        )

    async def _keep(self, found: Attachment) -> None:
        """Claim the addresses of an existing attachment, and complete its record on disk."""
        async with self._attachments.registry.lock(found.container) as locked:
            if (record := locked.get(found.ifname)) is not None:
                is_unchanged = record == found.finished()
                await _claim(self._attachments.allocations, found if is_unchanged else record)
                is_adopted = found.key in self._found.adopted
                if is_adopted or found.under_way is not None:
                    await locked.stage(record)
                    log.warning(
                        "container found attached without a record"
                        if is_adopted
                        else "attachment found unfinished",
                        extra=_fields(record),
                    )
        del self._alive[found.key]


async def _claim(allocations: Allocations, record: Attachment) -> None:
    """Claim the addresses of an existing attachment; release those of an unfinished change."""
    if allocations.allocator is None:
        return
    held = await allocations.held(record.ident)
    if record.under_way is not None:
        keep = ring_addresses_of((*record.under_way, *record.addresses))
        for each in held:
            if each.ip not in keep:
                await allocations.release(record.ident, each)
    for ring_address in dict.fromkeys(map(allocations.mapping.ring_address, record.addresses)):
        if ring_address is not None and ring_address not in held:
            try:
                await allocations.allocator.claim(
                    record.ident, ring_address, no_error_on_unknown=True
                )
            except NotStoredError:
                raise
            except AllocationError as err:
                log.error(
                    "container uses an address that cannot be claimed for it",
                    extra=_fields(record, err),
                )


def _is_half_made(end: HostEnd, records: Iterable[Attachment]) -> bool:
    """Return whether a host end has no alias and belongs to an unfinished attachment."""
    return not end.link.alias and any(
        record.under_way is not None and record.host_ifname == end.link.name for record in records
    )


def _addresses(host: RouteSocket, end: HostEnd) -> tuple[Interface, ...]:
    seen = container_end(host, end.link)
    return () if seen is None else seen.addresses


def _seen(host: RouteSocket, end: HostEnd, record: Attachment) -> Attachment:
    """Complete a record with the properties that the interfaces have."""
    seen = container_end(host, end.link)
    if seen is None:
        return record  # the container is exiting
    return replace(
        record,
        mac=seen.mac,
        mtu=seen.mtu,
        hairpin=end.link.hairpin,
        addresses=seen.addresses,
        label=end.alias.label if end.alias is not None else "",
        made_at_s=time.time(),
    )


def _delete(host: RouteSocket, end: HostEnd) -> None:
    log.warning("unfinished attachment removed", extra=kv(ifname=end.link.name))
    host.one(req.delete_link(end.link.index, end.link.name), errno.ENODEV)


def _fields(record: Attachment, err: Exception | None = None) -> dict[str, object]:
    addresses = " ".join(map(str, record.addresses)) or None
    return kv(container=record.container, ifname=record.ifname, addrs=addresses, err=err)
