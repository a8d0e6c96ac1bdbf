"""Releases the addresses of containers that ended without a detach.

Nobody runs ``weft detach`` for a container that ends by itself, and a runtime may crash before it
can report the end. While the node runs, :mod:`weftnet.containers.liveness` finds such containers.
When the node starts, :mod:`weftnet.containers.recovery` finds them.

An *ident* is the name under which the allocator holds an address, such as a container's ID.

Ref: docs/protocol/attachments.md#records-and-recovery,
docs/protocol/addresses.md#requests.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Container, Iterable, Sequence
from pathlib import Path

import anyio

from weftnet.base.errors import WeftError
from weftnet.base.log import kv
from weftnet.containers.attachments import Attachments, Detaching
from weftnet.containers.liveness import sources
from weftnet.containers.liveness.service import ContainerLiveness, LivenessVerdict
from weftnet.containers.records import Attachment, Key, has_link, has_namespace
from weftnet.containers.watch import PortWatch
from weftnet.ipam.mapping import ring_addresses_of
from weftnet.ipam.service import IpamService
from weftnet.ipam.store import IpamChange

log = logging.getLogger(__name__)


class AttachmentReleases:
    """Releases the addresses of attachments whose bridge port (veth host end) is gone.

    The attachments in ``persistent`` keep their addresses. ``checked`` has the idents that have
    requested addresses with ``check-alive`` (see :class:`CheckAlive`).
    """

    def __init__(
        self,
        attachments: Attachments,
        liveness: ContainerLiveness,
        checked: Container[str],
        persistent: Container[Key],
        ports: PortWatch,
    ) -> None:
        self._registry, self._host = attachments.registry, attachments.host
        self._allocations = attachments.allocations
        self._checked = checked
        self._persistent = persistent
        #: The attachments whose grace period has ended, and that are not released yet.
        self.overdue: set[Key] = set()
        source = sources.ports(self._registry, self._host, persistent, ports.is_deleted)
        self.watches = liveness.subscribe(source, self._release)
        ports.presence_changed.connect(self.watches.request_check)
        self._registry.changed.connect(self._on_record)

    async def release_further(self, container: str, records: Iterable[Attachment]) -> None:
        """Release the addresses that a container has requested with ``check-alive``.

        Do nothing if one of the container's attachments in ``records`` still has its port. The
        addresses of the attachments themselves stay allocated. Raises WeftError if the disk fails.
        """
        if container not in self._checked or container in self._allocations.other_ipams.idents:
            return
        own = [record for record in records if record.container == container]
        if not any(map(has_link, own)):
            attached = ring_addresses_of(each for record in own for each in record.addresses)
            for address in await self._allocations.held(container):
                if address.ip not in attached:
                    await self._allocations.release(container, address)

    def _on_record(self, key: Key) -> None:
        self.overdue.discard(key)
        if self._registry.get(*key) is None:
            self.watches.discard(key)
        else:
            self.watches.add(key)

    async def _release(self, verdict: LivenessVerdict[Key]) -> bool:
        container, ifname = key = verdict.key
        host = self._host
        if self._registry.is_changing(container):
            return False
        async with self._registry.lock(container) as locked:
            record = locked.get(ifname)
            if record is None or not verdict.is_current() or has_link(record):
                return False
            is_running = await host.run(has_namespace, record, host.files)
            if is_running and record.network:
                return False  # Its runtime still shows the address, and will detach the container.
            self.overdue.add(key)
            addresses = " ".join(map(str, record.addresses))
            try:
                await self.release_further(container, self._registry.by_container[container])
                if key in self._persistent:
                    return True
                if await host.run(self._allocations.other_ipams.release, [record]):
                    return False
                with anyio.CancelScope(shield=True):
                    await Detaching(locked, host, self._allocations).remove(record)
            except WeftError as err:
                log.warning(
                    "cannot release the addresses of an ended container, will retry",
                    extra=kv(container=container, addrs=addresses, err=err),
                )
                return False
            log.info(
                "container has ended, its addresses are free",
                extra=kv(container=container, ifname=ifname, addrs=addresses),
            )
            return True


class CheckAlive:
    """Watches the containers that other programs have attached; tells the allocator if one ends.

    Weave Net's script and plugin request addresses with ``check-alive=true``, and create the
    interface themselves. Only the runtimes at ``sockets`` can tell whether such a container runs.
    ``stored`` maps each such address to its ident, and ``idents`` counts each ident's addresses.
    """

    def __init__(
        self,
        ipam: IpamService,
        stored: dict[int, str],
        liveness: ContainerLiveness,
        sockets: Sequence[Path],
        is_attached: Callable[[str], bool],
    ) -> None:
        self.idents = Counter(stored.values())
        self._ident_at = stored
        self._ipam = ipam
        self._is_attached = is_attached
        source = sources.runtimes(sockets, is_attached)
        self.watches = liveness.subscribe(source, self._on_ended, self._on_running)
        for ident in self.idents:
            self._watch(ident)
        ipam.committed.connect(self._on_commit)
        ipam.requested.connect(self._watch)

    def _watch(self, ident: str) -> None:
        if ident in self.idents and sources.RUNTIME_ID.fullmatch(ident):
            self._ipam.container_started(ident)  # a new watch presumes that its container runs
            self.watches.add(ident)

    def _on_commit(self, change: IpamChange) -> None:
        changed = (*change.addrs_gone, *(allocation.addr for allocation in change.allocations))
        for addr in tuple(self._ident_at) if change.reset else changed:
            if (ident := self._ident_at.pop(addr, None)) is not None:
                self.idents[ident] -= 1
                if not self.idents[ident]:
                    del self.idents[ident]
                    self.watches.discard(ident)
        for allocation in change.allocations:
            if allocation.is_container:
                self._ident_at[allocation.addr] = allocation.ident
                self.idents[allocation.ident] += 1
                self._watch(allocation.ident)

    async def _on_ended(self, verdict: LivenessVerdict[str]) -> bool:
        if self._is_attached(verdict.key):
            return False
        self._ipam.container_died(verdict.key)
        return True

    async def _on_running(self, verdict: LivenessVerdict[str]) -> bool:
        self._ipam.container_started(verdict.key)
        return True
