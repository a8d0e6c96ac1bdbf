"""Attaches and detaches persistent attachments, and restores them when their containers restart.

An attachment is *persistent* if the node watches its container in Docker or podman, and attaches it
again at each start. While the container is stopped, the attachment keeps its record, and thus its
addresses and DNS names. The attachment ends when it is detached, or when the container is removed.

Ref: docs/protocol/attachments.md#persistent-attachments.
"""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from typing import Final

import anyio
import msgspec
from msgspec.structs import replace

from weftnet.base.errors import ConfigError, WeftError
from weftnet.base.ip import Interface
from weftnet.base.keyed_locks import KeyedLocks
from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.signals import Signal
from weftnet.containers.attaching import AttachRequest
from weftnet.containers.attachments import Attachments
from weftnet.containers.interfaces import logged
from weftnet.containers.inventory import addresses_on, is_other_end_in
from weftnet.containers.liveness.core import ContainerState, Observation
from weftnet.containers.liveness.origins import Origin, OriginWatch
from weftnet.containers.liveness.service import ContainerLiveness, LivenessVerdict
from weftnet.containers.local_networks import NetworkReferences
from weftnet.containers.persistent.default_route import has_default_route, set_default_routes
from weftnet.containers.persistent.entries import EntryStore, PersistentEntry
from weftnet.containers.persistent.hosts_file import HostsOptions, open_hosts, rewrite
from weftnet.containers.records import Attachment, Key, has_link
from weftnet.containers.runtimes.description import Rename
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.address_spec import AddressSpec, FixedAddress
from weftnet.ipam.mapping import ring_addresses_of
from weftnet.linux.errors import NetnsGoneError
from weftnet.linux.links import find_link
from weftnet.linux.netns import Netns

log = logging.getLogger(__name__)

#: Longest wait to claim a restarted container's address again, if the allocator has lost it.
_CLAIM_TIMEOUT_S: Final = 5.0
_ID_SHOWN_LEN: Final = 12
_OF_PROCESS: Final = re.compile("/proc/([0-9]+)/ns/net")


class Wanted(msgspec.Struct, frozen=True):
    """What a request asks for besides the interface; the fields are those of a PersistentEntry.

    If ``default_route`` is None, the container gets a default route only if the attachment is
    persistent.
    """

    origin: Origin | None = None
    hosts: HostsOptions | None = None
    aliases: tuple[str, ...] | None = None
    default_route: bool | None = None


class PersistentAttachments:
    """The persistent attachments, beginning with the stored ``entries``.

    ``gateway_left`` is emitted after a default route was removed. The functions in ``on_rename``
    are awaited after a container was renamed. A gateway is chosen and set inside the context
    manager ``attaching``, which keeps the gateway's address allocated meanwhile. Call all methods
    in the event loop's thread.
    """

    def __init__(
        self,
        attachments: Attachments,
        store: EntryStore,
        entries: dict[Key, PersistentEntry],
        liveness: ContainerLiveness,
        attaching: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
        networks: NetworkReferences | None = None,
    ) -> None:
        self._networks = networks
        self._attaching = attaching
        self.attachments = attachments
        self.entries = entries
        self.on_rename: list[Rename] = []
        self.gateway_left = Signal[[]]()
        self._registry, self._host = attachments.registry, attachments.host
        self._store = store
        #: Locks by container. They are taken before the registry's locks, and are never held while
        #: a user's request waits for an address.
        self._locks = KeyedLocks()
        self._origins = OriginWatch(liveness, self._host.files, self._on_state, self._on_error)
        for key, entry in entries.items():
            self._origins.follow(key, entry.origin)
        self._links = Reconciler("follow the links of persistent attachments", self._check_links)
        #: The stopped containers and the addresses of their bridges, at the last check.
        self._stopped: set[Key] = set()
        self._on_bridges: dict[str, tuple[Interface, ...]] = {}
        #: Why containers cannot be attached again.
        self._problems: dict[Key, str] = {}

    async def run(self) -> None:
        """Attach restarted containers again, until cancelled. The bridge has to exist."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(keep_running, "follow container runtimes", self._origins.run)
            await self._links.run()

    def links_changed(self) -> None:
        """Request a check whether the addresses of the bridges have changed."""
        self._links.request()

    def ports_changed(self, keys: Collection[Key] | None) -> None:
        """Check these attachments for lost interfaces; None stands for all."""
        for key in {*self.entries, *self._stopped} if keys is None else keys:
            record = self._registry.get(*key) if key in self.entries else None
            if record is None or has_link(record):
                self._stopped.discard(key)
            elif key not in self._stopped or keys is not None:
                self._stopped.add(key)
                self._origins.watches.request_check([key])

    def warnings(self) -> Iterator[NodeWarning]:
        """Yield a warning for each container that cannot be attached again."""
        for key, problem in self._problems.items():
            if key in self._origins.watches and (record := self._registry.get(*key)) is not None:
                name = record.label or record.container[:_ID_SHOWN_LEN]
                text = f"container {name} cannot be attached as before: {problem}"
                remedy = f"the node keeps trying until 'weft detach --all --name {key[1]} {name}'"
                yield NodeWarning(WarningCode.REATTACH_FAILED, text, remedy, name)

    def stopped(self) -> list[Attachment]:
        """Return the records of persistent attachments that have no interface now."""
        records = (self._registry.get(*key) for key in self.entries)
        return [record for record in records if record is not None and not has_link(record)]

    # --- requests --------------------------------------------------------------------------------

    async def attach(self, request: AttachRequest, wanted: Wanted) -> tuple[Attachment, str]:
        """Attach a container; return the record, and the reason if it cannot be persistent.

        Raises:
            WeftError: as :meth:`Attachments.attach`, or the hosts file cannot be written.
        """
        key = (request.container, request.ifname)
        netns = request.netns
        if netns is None or (key not in self.entries and wanted == Wanted()):
            return await self.attachments.attach(request), ""
        request.check()
        problem = await self._check(request.container, netns, wanted)
        async with self._locks.hold(request.container):
            before = self._registry.get(*key)
            if before is not None and (entry := self.entries.get(key)) is not None:
                # Restore the old interface first, so that the request adds to it. If that fails,
                # the request replaces the old attachment.
                with contextlib.suppress(WeftError):
                    await self._restore(before, entry, netns, before.label)
        record = await self.attachments.attach(request)
        with anyio.CancelScope(shield=True):
            async with self._locks.hold(request.container):
                if self._registry.get(*key) is not None:
                    await self._keep(record, netns, request.mtu, wanted, persists=not problem)
                    await self._follow_name(record, "" if before is None else before.label)
        return record, "" if key in self.entries else problem

    async def _check(self, container: str, netns: Netns, wanted: Wanted) -> str:
        """Validate a request. Return why the attachment cannot be persistent, or "" if it can."""
        files = self._host.files
        if (hosts := wanted.hosts) is not None:
            hosts.check()
            pid = _pid_of(netns.path)

            def probe() -> None:
                with open_hosts(files, pid, hosts.path):
                    pass

            await self._host.run(probe)
        if wanted.origin is None:
            return ""
        wanted.origin.check()
        try:
            seen = await self._origins.observe(wanted.origin, container)
        except WeftError as err:
            return f"the node cannot follow its runtime: {err}"
        return "" if seen.state is ContainerState.RUNNING else "the node does not see its process"

    async def _keep(
        self, record: Attachment, netns: Netns, mtu: int | None, wanted: Wanted, *, persists: bool
    ) -> None:
        """Store the entry of an attachment that was just made, and apply it."""
        entry = self.entries.get(record.key)
        if entry is None and persists and wanted.origin is not None and not record.network:
            entry = PersistentEntry(wanted.origin, "", ())
        if entry is None:
            await self._host.run(self._write_hosts, record, wanted.hosts, netns)
            if wanted.default_route is not None:
                await self._route(record, netns, wanted=wanted.default_route)
            return
        aliases = entry.aliases
        if wanted.aliases is not None:
            aliases = tuple(dict.fromkeys((*(aliases or ()), *wanted.aliases)))
        chosen = (each for each in (mtu, entry.mtu) if each == record.mtu)
        entry = replace(
            entry.following(record),
            origin=wanted.origin or entry.origin,
            mtu=next(chosen, None),
            hosts=entry.hosts if wanted.hosts is None else wanted.hosts.after(entry.hosts),
            aliases=aliases,
            default_route=entry.default_route and wanted.default_route is not False,
        )
        await self._put(record.key, entry)
        await self._host.run(self._write_hosts, record, entry.hosts, netns)
        await self._route(record, netns, wanted=entry.default_route)

    async def detach(
        self,
        container: str,
        ifname: str,
        specs: Sequence[AddressSpec],
        *,
        everything: bool,
        netns: Netns | None,
    ) -> list[Interface]:
        """Detach as :meth:`Attachments.detach` does. A restart does not restore what is removed."""
        key = (container, ifname)
        async with self._locks.hold(container):
            before = self._registry.get(*key)
            is_running = before is not None and has_link(before)
            async with self._rerouting(before if is_running and not everything else None):
                gone = await self.attachments.detach(
                    *key, specs, everything=everything, netns=netns
                )
            if (entry := self.entries.get(key)) is None:
                return gone
            with anyio.CancelScope(shield=True):
                record = self._registry.get(*key)
                await self._put(key, None if record is None else entry.following(record))
                if entry.hosts is not None and before is not None and is_running:
                    hosts = HostsOptions(path=entry.hosts.path) if record is None else entry.hosts
                    with logged("cannot change the container's hosts file"):
                        await self._host.run(self._write_hosts_of, record or before, hosts)
        return gone

    @contextlib.asynccontextmanager
    async def _rerouting(self, before: Attachment | None) -> AsyncIterator[None]:
        """After the block, move the default route to a network that the attachment is still on."""
        with contextlib.ExitStack() as held:
            routed = None
            if before is not None and len(before.addresses) > 1:
                with contextlib.suppress(WeftError):  # the detach reports a lost namespace
                    netns = held.enter_context(self._host.files.netns(before.netns))
                    is_same = netns.ident == before.netns_id
                    if is_same and await self._host.run(has_default_route, netns):
                        routed = netns
            yield
            if before and routed and (record := self._registry.get(*before.key)):
                with logged("cannot change the container's default route"):
                    await self._route(record, routed, wanted=True)

    # --- the runtime -----------------------------------------------------------------------------

    async def _check_links(self) -> None:
        by_bridge = self._registry.by_bridge
        now = {
            bridge: await self._host.run(addresses_on, self._host.netlink, bridge)
            for bridge in list(by_bridge if self.entries else ())
        }
        changed = (bridge for bridge in now if now[bridge] != self._on_bridges.get(bridge))
        self._origins.watches.request_check(
            one.key for bridge in changed for one in by_bridge.find(bridge)
        )
        self._on_bridges = now

    async def _on_state(self, verdict: LivenessVerdict[Key]) -> bool:
        key = verdict.key
        async with self._locks.hold(key[0]):
            if not verdict.is_current() or self._registry.is_changing(key[0]):
                return False
            try:
                await self._reconcile(key, verdict.seen)
            except WeftError as err:
                self._on_error(key, err)
                return False
            self._problems.pop(key, None)
            return True

    def _on_error(self, key: Key, err: WeftError) -> None:
        if key in self.entries and self._problems.get(key) != str(err):
            self._problems[key] = str(err)
            fields = kv(container=key[0], ifname=key[1], err=err)
            log.warning("cannot attach container again, will retry", extra=fields)

    async def _reconcile(self, key: Key, seen: Observation) -> None:
        """Make an attachment match its container's state."""
        record = self._registry.get(*key)
        if seen.state is ContainerState.GONE or record is None:
            await self._end(key, record)
            return
        label = seen.name or record.label
        if label != record.label:
            await self._relabel(record, label)
        with contextlib.suppress(NetnsGoneError):  # the container has just stopped
            if seen.state is ContainerState.RUNNING:
                with self._host.files.netns(f"/proc/{seen.pid}/ns/net") as netns:
                    await self._start(record, self.entries[key], netns, label)

    async def _start(
        self, record: Attachment, entry: PersistentEntry, netns: Netns, label: str
    ) -> None:
        """Restore a running container's hosts file, interface and default route.

        The interface and the route are restored even if the hosts file cannot be written.
        """
        # The hosts file comes first, because programs take the interface as a sign of readiness.
        try:
            await self._host.run(self._write_hosts, record, entry.hosts, netns)
        finally:
            await self._restore(record, entry, netns, label)
            await self._route(record, netns, wanted=entry.default_route)

    async def _restore(
        self, record: Attachment, entry: PersistentEntry, netns: Netns, label: str
    ) -> None:
        """Create a record's interface in ``netns``, unless it is there and has this label."""
        is_there = await self._host.run(self._is_in, record, netns)
        if is_there and label == record.label and record.netns == netns.path:
            return
        claims: tuple[AddressSpec, ...] = ()
        if not is_there and not await self._is_reserved(record):
            claims = tuple(map(FixedAddress, record.addresses))
        await self.attachments.attach(
            AttachRequest(
                container=record.container,
                netns=netns,
                ifname=record.ifname,
                bridge=record.bridge,
                addresses=claims,
                fixed=() if claims else record.addresses,
                routes=record.routes,
                mtu=entry.mtu,
                mac=record.mac or None,  # so the neighbours' ARP entries stay right
                hairpin=record.hairpin,
                multicast_route=record.multicast_route,
                label=label,
                timeout_s=_CLAIM_TIMEOUT_S,
                restores=True,
            )
        )
        if not is_there:
            log.info("container attached again", extra=_fields(record))

    async def _is_reserved(self, record: Attachment) -> bool:
        """Return whether the allocator still holds all addresses of a record for it."""
        allocations = self.attachments.allocations
        if allocations.allocator is None:
            return True
        held = ring_addresses_of(await allocations.held(record.ident))
        held -= {each.ip for each in allocations.allocator.refused(record.ident)}
        return not allocations.mapping.not_among(record.addresses, held)

    async def _end(self, key: Key, record: Attachment | None) -> None:
        with anyio.CancelScope(shield=True):
            if record is not None:
                await self.attachments.detach(*key, everything=True)
                log.info("container was removed, its addresses are free", extra=_fields(record))
            await self._put(key, None)

    async def _relabel(self, before: Attachment, label: str) -> None:
        async with self._registry.lock(before.container) as locked:
            if (record := locked.get(before.ifname)) is None:
                return
            if record.label != label:
                await locked.put(record := replace(record, label=label))
        await self._follow_name(record, before.label)

    async def _follow_name(self, record: Attachment, old: str) -> None:
        """Replace the DNS name of a renamed container."""
        entry = self.entries.get(record.key)
        if entry is None or entry.aliases is None:
            return
        if old and old != record.label:
            for rename in self.on_rename:
                await rename(record.container, [record.label], {old} - {*entry.aliases})

    # --- helpers ---------------------------------------------------------------------------------

    async def _put(self, key: Key, entry: PersistentEntry | None) -> None:
        if entry is None:
            await self._store.put(key, None)
            del self.entries[key]
            self._problems.pop(key, None)
        elif entry != self.entries.get(key):
            await self._store.put(key, entry)
            self.entries[key] = entry
        self._origins.follow(key, None if entry is None else entry.origin)

    async def _route(self, record: Attachment, netns: Netns, *, wanted: bool) -> None:
        routed = record if wanted else replace(record, addresses=())
        named = None if self._networks is None else self._networks.next_hops(record)

        def apply() -> bool:
            on_bridge = addresses_on(self._host.netlink, record.bridge)
            return set_default_routes(netns, routed, on_bridge, named)

        with self._attaching():
            if await self._host.run(apply):
                self.gateway_left.emit()

    def _is_in(self, record: Attachment, netns: Netns) -> bool:
        link = find_link(self._host.netlink, record.host_ifname)
        return link is not None and is_other_end_in(self._host.netlink, link, netns)

    def _write_hosts(self, record: Attachment, hosts: HostsOptions | None, netns: Netns) -> None:
        if hosts is not None:
            with open_hosts(self._host.files, _pid_of(netns.path), hosts.path) as file:
                rewrite(file, record.ifname, hosts, (str(each.ip) for each in record.addresses))

    def _write_hosts_of(self, record: Attachment, hosts: HostsOptions) -> None:
        with contextlib.suppress(NetnsGoneError), self._host.files.netns(record.netns) as netns:
            if netns.ident == record.netns_id:
                self._write_hosts(record, hosts, netns)


def _pid_of(netns_path: str) -> int:
    if (found := _OF_PROCESS.fullmatch(netns_path)) is None:
        raise ConfigError("hosts: the file is found through a process; give pid instead of netns")
    return int(found[1])


def _fields(record: Attachment) -> dict[str, object]:
    addresses = " ".join(map(str, record.addresses))
    return kv(container=record.label or record.container, ifname=record.ifname, addrs=addresses)
