"""Watches the containers' bridge ports, and repairs their bridge, state, hairpin mode and MTU.

A port is the host end of a container's veth pair. The kernel notifies the node of each link that
changes, and the node compares only that link with its record. All ports are checked once a minute,
because some settings change without a notification, and notifications can get lost. All ports are
also checked after a bridge was recreated, because a new bridge has no ports. A port is set down
and kept down if another container also has its container's address.

No other module observes the ports. Others subscribe here to learn when a port vanishes or returns.

Ref: docs/reference/host.md#bridge-settings,
docs/protocol/attachments.md#records-and-recovery.
"""

from __future__ import annotations

import errno
import logging
import socket
import time
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from typing import Final

import anyio
import msgspec

from weftnet.base.errors import NetlinkError
from weftnet.base.log import kv
from weftnet.base.reconciler import keep_running
from weftnet.base.signals import Signal
from weftnet.base.text import list_some
from weftnet.containers.duplicates import DuplicateAddresses
from weftnet.containers.host_access import HostAccess
from weftnet.containers.interfaces import logged
from weftnet.containers.records import Attachment, Key, has_link
from weftnet.containers.registry import AttachmentRegistry
from weftnet.containers.verify import guard_port, is_as_desired, repair_host_end
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.linux import link_requests as req
from weftnet.linux import uapi
from weftnet.linux.devices import index_of
from weftnet.linux.event_socket import EventSocket
from weftnet.linux.interface_names import HOST_PREFIX, Alias
from weftnet.linux.link_events import is_deletion
from weftnet.linux.links import Link, read_link
from weftnet.linux.netlink import split
from weftnet.linux.rtnetlink import RouteSocket

log = logging.getLogger(__name__)


#: If one port needs this number of repairs within a minute, the node assumes that another program
#: keeps changing the port.
OFTEN: Final = 5
_PERIOD_S: Final = 60.0
#: Minimum interval between two repairs of such a port.
_REPAIR_PAUSE_S: Final = 5.0
#: The socket's buffer size, which holds the notifications of several thousand links.
_BUFFER_LEN: Final = 8 << 20
#: Time between two checks of all ports.
CHECK_INTERVAL_S: Final = 60.0
#: Pause after each check, because notifications come in bursts.
_DEBOUNCE_S: Final = 0.05
#: Pause before another check of a container that is being attached or detached.
_BUSY_S: Final = 0.5


class _Port(msgspec.Struct):
    container: str
    what: str
    repaired_s: deque[float] = msgspec.field(default_factory=lambda: deque(maxlen=OFTEN))

    def is_undone(self, now: float) -> bool:
        return len(self.repaired_s) == OFTEN and now - self.repaired_s[0] < _PERIOD_S


class Repairs:
    """The repairs of all ports. ``count`` is their number so far."""

    def __init__(self) -> None:
        self.count = 0
        self._ports: dict[str, _Port] = {}

    def note(self, port: str, container: str, what: str, now: float) -> None:
        """Record a repair; ``what`` describes it for people."""
        self.count += 1
        known = self._ports.setdefault(port, _Port(container, what))
        known.container, known.what = container, what
        known.repaired_s.append(now)

    def due_at(self, port: str, now: float) -> float:
        """Return the earliest time at which a port may be repaired again."""
        known = self._ports.get(port)
        if known is None or not known.is_undone(now):
            return now
        return max(now, known.repaired_s[-1] + _REPAIR_PAUSE_S)

    def warnings(self, now: float) -> tuple[NodeWarning, ...]:
        """Return a warning about ports whose repairs are undone repeatedly."""
        for port, known in list(self._ports.items()):
            if now - known.repaired_s[-1] >= _PERIOD_S:
                del self._ports[port]
        undone = [(port, known) for port, known in self._ports.items() if known.is_undone(now)]
        if not undone:
            return ()
        port, known = undone[0]
        containers = list_some([each.container for _, each in undone], 1)
        text = (
            f"port {port} of container {containers}: another program keeps changing it, "
            f"and the node keeps repairing it (last: {known.what})"
        )
        remedy = "have NetworkManager or systemd-networkd leave vethwe* alone"
        return (NodeWarning(WarningCode.PORT_CHANGED, text, remedy, port),)


def list_ports() -> list[Link]:
    """List the host ends of all containers in the caller's namespace.

    Raises:
        NetlinkError: the kernel refused to list its links.
    """
    with RouteSocket() as host:
        return list(filter(_is_port, host.listed(req.list_links(), read_link)))


def _is_port(link: Link) -> bool:
    return link.name.startswith(HOST_PREFIX)


class PortEvent(msgspec.Struct, frozen=True):
    """The new state of a port, or its last state if the port was deleted."""

    link: Link
    is_deleted: bool


class PortEvents(EventSocket):
    """A socket for notifications about containers' ports, including renamed ones.

    Raises:
        NetlinkError: the socket cannot be opened.
    """

    def __init__(self) -> None:
        try:
            super().__init__(socket.NETLINK_ROUTE, uapi.RTMGRP_LINK, buffer_bytes=_BUFFER_LEN)
        except OSError as err:
            raise _watch_error(err) from err

    async def wait(self) -> list[PortEvent] | None:
        """Wait for changes, and return them in their order.

        None means that notifications were lost, so that any port may have changed.
        """
        try:
            datagrams, lost = await self.receive()
        except OSError as err:
            raise _watch_error(err) from err
        if lost:
            return None
        events = (
            PortEvent(read_link(message), is_deletion(message))
            for datagram in datagrams
            for kind, _, _, message in split(datagram)
            if kind in (uapi.RTM_NEWLINK, uapi.RTM_DELLINK)
        )
        return [each for each in events if _is_port(each.link) or each.link.alias]


def _watch_error(err: OSError) -> NetlinkError:
    return NetlinkError("watch", "links", err.strerror or str(err), err.errno or 0)


class PortWatch:
    """The task that repairs containers' ports. Runs in the event loop's thread."""

    def __init__(
        self,
        registry: AttachmentRegistry,
        host: HostAccess,
        addresses: DuplicateAddresses | None = None,
    ) -> None:
        self.repairs = Repairs()
        self._registry = registry
        self._host = host
        self._waiting = anyio.CancelScope()
        self._all_due = False
        #: Port → time of its next check.
        self._due: dict[str, float] = {}
        self._addresses = addresses
        self._has_checked = False
        #: Emits the keys of attachments whose port has vanished or returned. None means that any
        #: attachment may be affected, or that ``duplicates`` has changed.
        self.presence_changed = Signal[[Collection[Key] | None]]()
        #: The attachments whose port has gone, and whether it was deleted rather than renamed.
        self._missing: dict[Key, bool] = {}
        registry.changed.connect(self._forget_detached)
        if addresses is not None:
            addresses.changed.connect(self.request_check)

    @property
    def duplicates(self) -> Collection[str]:
        """The ports that are down because of a duplicate address."""
        return () if self._addresses is None else self._addresses.disconnected

    def is_connected(self, record: Attachment) -> bool:
        """Return whether an attachment has its port, and the node does not keep that port down."""
        return record.host_ifname not in self.duplicates and has_link(record)

    def has_ended(self, ident: str) -> bool:
        """Return whether an ident has attachments, all of which have lost their ports."""
        found = list(self._registry.by_ident.find(ident))
        return bool(found) and all(one.key in self._missing and not has_link(one) for one in found)

    def is_deleted(self, key: Key) -> bool:
        """Return whether the kernel has reported the deletion of an attachment's port."""
        return self._missing.get(key, False)

    def _forget_detached(self, key: Key) -> None:
        if self._registry.get(*key) is None:
            self._missing.pop(key, None)

    def request_check(self) -> None:
        """Request a check of all ports, for example because a bridge may have been recreated."""
        self._all_due = True
        self._waiting.cancel()

    async def run(self) -> None:
        """Check and repair ports after notifications of the kernel, until cancelled."""
        await keep_running("repair the ports of containers", self._watch)

    async def _watch(self) -> None:
        self._all_due = True  # ports may have changed while nobody was watching
        self._missing.clear()
        with PortEvents() as events:
            checked_s = time.monotonic()
            while True:
                received: list[PortEvent] | None = []
                now = time.monotonic()
                timeout_s = min((checked_s + CHECK_INTERVAL_S, *self._due.values())) - now
                if not self._all_due:
                    with anyio.move_on_after(max(0.0, timeout_s)) as self._waiting:
                        received = await events.wait()
                if received is None:
                    self._missing.clear()
                self._follow_presence(received or ())
                now = time.monotonic()
                if self._all_due or received is None or now >= checked_s + CHECK_INTERVAL_S:
                    self._all_due = False
                    checked_s = now
                    await self.check_all()
                else:
                    last = {each.link.name: each for each in received}
                    links = {name: each.link for name, each in last.items() if not each.is_deleted}
                    await self._check_changed(links, now)
                await anyio.sleep(_DEBOUNCE_S)

    def _follow_presence(self, events: Iterable[PortEvent]) -> None:
        changed: set[Key] = set()
        for event in events:
            record = self._registry.at_port(event.link.name)
            if record is None and (alias := Alias.parse(event.link.alias)) is not None:
                record = self._registry.get(alias.container, alias.ifname)
            if record is None:
                continue
            if event.is_deleted or event.link.name != record.host_ifname:
                self._missing[record.key] = event.is_deleted
                changed.add(record.key)
            elif self._missing.pop(record.key, None) is not None:
                changed.add(record.key)
        if changed:
            self.presence_changed.emit(changed)

    async def check_all(self) -> list[str]:
        """Check all ports and repair them; return the changes as phrases.

        Raises:
            NetlinkError: the kernel refused to list its links, or to set one down.
        """
        self._due.clear()
        ports = {port.name: port for port in await self._host.run(list_ports)}
        records = {record.host_ifname: record for record in self._registry.records}
        attached = ports.keys() & records.keys()
        for name in records.keys() - attached:
            self._missing.setdefault(records[name].key, False)
        announcing = await self._disconnect([(ports[name], records[name]) for name in attached])
        self.presence_changed.emit(None)
        changed = await self._host.run(_guard, attached)
        changed += await self._repair(_drifted(ports, records))
        for record in announcing:
            with logged("cannot announce the addresses of a container"):
                await self._host.run(self._announce, record)
        return changed

    async def _disconnect(self, attached: list[tuple[Link, Attachment]]) -> list[Attachment]:
        """Set the ports of duplicates down; list the containers that have to be announced."""
        if self._addresses is None:
            return []
        if not self._has_checked:
            # The set of duplicates is not stored. After a restart, treat every port that is down as
            # a former duplicate.
            self._addresses.restore([record for port, record in attached if not port.up])
            self._has_checked = True
        announcing = self._addresses.decide([record for _, record in attached])
        for port, record in attached:
            if port.up and port.name in self.duplicates:
                request = req.set_down(port.index, port.name)
                await self._host.run(self._host.netlink.one, request, errno.ENODEV)
                fields = kv(container=record.label or record.container, ifname=port.name)
                log.warning("container's port set down: its address is a duplicate", extra=fields)
        return announcing

    def _announce(self, record: Attachment) -> None:
        if record.netns:
            with self._host.files.netns(record.netns) as netns:
                if netns.ident == record.netns_id:
                    self._host.attacher.finish(netns, record.host_ifname)

    async def _check_changed(self, changed_links: Mapping[str, Link], now: float) -> None:
        if any(link.up and name in self.duplicates for name, link in changed_links.items()):
            self.request_check()
        due = [port for port, when in self._due.items() if when <= now]
        for port in due:
            del self._due[port]
        if changed_links or due:
            found = filter(None, map(self._registry.at_port, (*changed_links, *due)))
            records = {record.host_ifname: record for record in found}
            again = [records[port] for port in due if port in records and port not in changed_links]
            await self._repair([*_drifted(changed_links, records), *again])

    async def _repair(self, records: Iterable[Attachment]) -> list[str]:
        changed: list[str] = []
        for record in records:
            port, now = record.host_ifname, time.monotonic()
            if port in self.duplicates:
                continue
            due_s = self.repairs.due_at(port, now)
            if self._registry.is_changing(record.container):
                due_s = now + _BUSY_S
            if due_s > now:
                self._due[port] = due_s
                continue
            try:
                async with self._registry.unchanged(record.container):
                    # the record may have changed since the port was compared with it
                    current = self._registry.get(*record.key)
                    if current is None or current.host_ifname != port:
                        continue
                    found = await self._host.run(
                        repair_host_end, self._host.netlink, current.desired(), host_name=port
                    )
            except NetlinkError as err:
                fields = kv(container=record.container, ifname=port, err=err)
                log.warning("cannot repair container's port", extra=fields)
                continue
            if found:
                what = ", ".join(found)
                self.repairs.note(port, record.label or record.container, what, now)
                fields = kv(container=record.container, what=what)
                log.info("container's port repaired", extra=fields)
            changed += found
        return changed


def _drifted(ports: Mapping[str, Link], records: Mapping[str, Attachment]) -> list[Attachment]:
    """List the attachments whose port differs from its desired state."""
    bridges: dict[str, int] = {}
    drifted = []
    for name in ports.keys() & records.keys():
        record = records[name]
        if record.bridge not in bridges:
            bridges[record.bridge] = index_of(record.bridge)
        if not is_as_desired(ports[name], record.desired(), bridges[record.bridge]):
            drifted.append(record)
    return drifted


def _guard(ports: Iterable[str]) -> list[str]:
    return [text for port in ports for text in guard_port(port)]
