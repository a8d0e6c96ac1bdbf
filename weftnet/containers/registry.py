"""The registry of a node's attachments: their records, a lock for each container, and watchers.

Any task may read the registry. A record changes only through the :class:`LockedContainer` that
:meth:`AttachmentRegistry.lock` yields, and it is on disk before readers and watchers see it.

Ref: docs/protocol/attachments.md#records-and-recovery.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable

import anyio

from weftnet.base.ip import Address, Network
from weftnet.base.keyed_locks import KeyedLocks
from weftnet.base.signals import Signal
from weftnet.containers.host_access import HostAccess
from weftnet.containers.record_index import RecordIndex
from weftnet.containers.records import Attachment, AttachmentStore, Key
from weftnet.host.firewall.ports import Port, Ports
from weftnet.state.commits import Change


def ports_of(records: Iterable[Attachment]) -> dict[str, Port]:
    """Return the packet filter's data for each attachment, by the name of its veth's host end."""
    return {
        record.host_ifname: Port(record.mac, tuple(record.addresses), record.bridge)
        for record in records
    }


class AttachmentRegistry:
    """The records of all attachments. Call its methods in the event loop's thread."""

    def __init__(self, store: AttachmentStore, host: HostAccess) -> None:
        self._store = store
        self._host = host
        self._records: dict[Key, Attachment] = {}
        self.by_container = RecordIndex[str](lambda record: [record.container])
        self.by_ident = RecordIndex[str](lambda record: [record.ident])
        self.by_bridge = RecordIndex[str](lambda record: [record.bridge])
        self.by_mac = RecordIndex[str](lambda record: [record.mac])
        self.by_ip = RecordIndex[Address](lambda record: (each.ip for each in record.addresses))
        self.by_subnet = RecordIndex[Network](
            lambda record: (each.network for each in record.addresses)
        )
        self._by_port = RecordIndex[str](lambda one: [one.host_ifname])
        self._ports: dict[str, Port] = {}
        #: The version of each record that is currently in the indexes.
        self._indexed: dict[Key, Attachment] = {}
        self._followers: list[tuple[RecordIndex[bool], Callable[[list[Attachment]], None]]] = []
        #: Emits the key of each record that is added, replaced or deleted.
        self.changed = Signal[[Key]]()
        self._opened = anyio.Event()
        self._locks = KeyedLocks()
        #: Container → number of tasks that are in :meth:`lock`, or wait to enter it.
        self._changing = Counter[str]()
        self._watchers: list[Callable[[Ports], None]] = []

    def open(self, records: Iterable[Attachment]) -> None:
        """Load the recovered attachments, and start to grant locks."""
        self._records = {record.key: record for record in records}
        self._opened.set()
        self._notify(*self._records, is_first=True)

    @property
    def records(self) -> list[Attachment]:
        """The records of all attachments, oldest first."""
        return list(self._records.values())

    def get(self, container: str, ifname: str) -> Attachment | None:
        """Return the record of one attachment, or None."""
        return self._records.get((container, ifname))

    def of_containers(self, containers: Iterable[str] | None) -> list[Attachment]:
        """List the attachments of some containers; None stands for all."""
        if containers is None:
            return self.records
        return [record for container in containers for record in self.by_container.find(container)]

    def at_port(self, name: str) -> Attachment | None:
        """Return the oldest record with this host end, or None."""
        return next(iter(self._by_port.find(name)), None)

    def has_ident(self, ident: str) -> bool:
        """Return whether an attachment has its addresses under this ident."""
        return ident in self.by_ident

    def ports(self) -> Ports:
        """Return the ports of all containers by host end. The returned mapping is kept current."""
        return self._ports

    async def stored(self) -> list[Attachment]:
        """Read the records on disk, including those that are not published to readers yet.

        Raises:
            ConfigError: the records cannot be read.
        """
        return await self._host.run(self._store.load)

    def watch(self, watcher: Callable[[Ports], None]) -> None:
        """Call ``watcher`` with :meth:`ports` once the registry is open, and after each change."""
        self._watchers.append(watcher)
        if self._opened.is_set():
            watcher(self.ports())

    def follow(
        self, selects: Callable[[Attachment], bool], follower: Callable[[list[Attachment]], None]
    ) -> None:
        """Call ``follower`` with the selected records once the registry is open.

        The follower is called again whenever a selected record changes, and only then.
        """
        index = RecordIndex[bool](lambda one: [True] if selects(one) else [])
        for key, record in self._indexed.items():
            index.replace(key, None, record)
        self._followers.append((index, follower))
        if self._opened.is_set():
            follower(index.find(True))

    @contextlib.asynccontextmanager
    async def lock(self, container: str) -> AsyncIterator[LockedContainer]:
        """Wait for the lock of a container; yield the handle that changes its records."""
        await self._opened.wait()
        self._changing[container] += 1
        try:
            async with self._locks.hold(container):
                with contextlib.closing(LockedContainer(self, container)) as locked:
                    yield locked
        finally:
            self._changing[container] -= 1
            if not self._changing[container]:
                del self._changing[container]

    @contextlib.asynccontextmanager
    async def unchanged(self, container: str) -> AsyncIterator[None]:
        """Wait for the lock of a container, and keep its records as they are during the block.

        Unlike :meth:`lock`, this does not make :meth:`is_changing` true, so ``weft audit`` does
        not skip the container.
        """
        await self._opened.wait()
        async with self._locks.hold(container):
            yield

    def is_changing(self, container: str) -> bool:
        """Return whether a task is in :meth:`lock` for this container, or waits to enter it."""
        return container in self._changing

    def _notify(self, *keys: Key, is_first: bool = False) -> None:
        changes = [(key, self._indexed.pop(key, None), self._records.get(key)) for key in keys]
        for change in changes:
            self._index(*change)
        due = [
            (index, follower)
            for index, follower in self._followers
            if sum(index.replace(*each) for each in changes) or is_first
        ]
        for key in keys:
            self.changed.emit(key)
        for index, follower in due:
            follower(index.find(True))
        for watcher in self._watchers:
            watcher(self._ports)

    def _index(self, key: Key, before: Attachment | None, record: Attachment | None) -> None:
        if record is not None:
            self._indexed[key] = record
        by_name = (self.by_container, self.by_ident, self.by_bridge, self.by_mac, self._by_port)
        for index in (*by_name, self.by_ip, self.by_subnet):
            index.replace(key, before, record)
        # While an attachment is being renamed, two records have the same host end.
        for name in {one.host_ifname for one in (before, record) if one is not None}:
            if records := self._by_port.find(name):
                self._ports |= ports_of(records)
            else:
                del self._ports[name]


class LockedContainer:
    """The right to change the records of one container, valid while its lock is held.

    A change of several steps first *stages* a record: it writes the record to disk without showing
    it to readers, so that recovery finds it after a crash. The change ends with :meth:`publish` or
    :meth:`roll_back`. If the disk cannot be written, the async methods raise ConfigError and change
    nothing.
    """

    def __init__(self, registry: AttachmentRegistry, container: str) -> None:
        self.container = container
        self._registry = registry
        self._is_open = True
        self._prepared: Change | None = None

    def close(self) -> None:
        """Invalidate the handle."""
        self._is_open = False

    @property
    def is_attached(self) -> bool:
        """True if the container has any attachment."""
        return self.container in self._registry.by_container

    def get(self, ifname: str) -> Attachment | None:
        """Return the record of one of the container's interfaces, or None."""
        return self._registry.get(self.container, ifname)

    async def stage(self, record: Attachment) -> None:
        """Write a record to disk only; readers still see the earlier one."""
        registry = self._checked(record)
        await registry._store.write(record.key, record)

    def prepare(self, record: Attachment) -> None:
        """Stage a record with the next flush of the state file, before any later change in it.

        The caller must then call :meth:`await_prepared` or :meth:`roll_back`.
        """
        self._prepared = self._checked(record)._store.prepare(record.key, record)

    async def await_prepared(self) -> None:
        """Wait until the prepared record is on disk."""
        if self._prepared is not None:
            await self._registry._store.finish(self._prepared)
            self._prepared = None

    def publish(self, record: Attachment) -> None:
        """Show a staged record to readers, and notify the watchers."""
        registry = self._checked(record)
        registry._records[record.key] = record
        registry._notify(record.key)

    async def roll_back(self, staged: Attachment) -> None:
        """Replace a staged record on disk by the published one; delete it if there is none."""
        registry = self._checked(staged)
        prepared, self._prepared = self._prepared, None
        if prepared is not None and await registry._store.withdraw(prepared):
            return
        if (published := self.get(staged.ifname)) is not None:
            await self.stage(published)
        else:
            await registry._store.write(staged.key, None)

    def roll_back_later(self, staged: Attachment) -> None:
        """Queue a roll-back that the disk has refused, to be written with the next transaction."""
        self._checked(staged)._store.prepare(staged.key, self.get(staged.ifname))

    async def put(self, record: Attachment) -> None:
        """Stage and publish a record."""
        await self.stage(record)
        self.publish(record)

    async def forget(self, record: Attachment) -> None:
        """Delete a published record, and notify the watchers."""
        registry = self._checked(record)
        await registry._store.write(record.key, None)
        del registry._records[record.key]
        registry._notify(record.key)

    def _checked(self, record: Attachment) -> AttachmentRegistry:
        if not self._is_open or record.container != self.container:
            raise RuntimeError(f"the lock of container {record.container} is not held")
        return self._registry
