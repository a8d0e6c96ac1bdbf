"""Recovery of attachments at the start, and the background tasks that monitor and repair them."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Container

import anyio
from anyio.abc import TaskStatus
from msgspec.structs import replace

from weftnet.containers.attachments import Attachments, AttachmentsView
from weftnet.containers.check_alive import CheckAlive
from weftnet.containers.ended import EndedContainers
from weftnet.containers.interfaces import logged
from weftnet.containers.mtus import MtuKeeper
from weftnet.containers.records import Key
from weftnet.containers.recovery import Recovered, reconcile, release_leftovers
from weftnet.containers.watch import PortWatch
from weftnet.linux.devices import index_of
from weftnet.state.store import StateStore


class AttachmentMonitor:
    """The background tasks of a node's attachments. Run each object once.

    ``found`` has the attachments that existed at the start. ``own_bridge`` is the node's own.
    ``checked`` lists
    the idents that have asked for ``check-alive``. Attachments in ``persistent`` outlast their
    containers' stops.
    """

    def __init__(
        self,
        attachments: Attachments,
        found: Recovered,
        state: StateStore,
        own_bridge: str,
        *,
        checked: Callable[[], Collection[str]] = tuple,
        persistent: Container[Key] = (),
    ) -> None:
        self.attachments = attachments
        self._found = found
        registry, host, allocations = (
            attachments.registry,
            attachments.host,
            attachments.allocations,
        )
        self._ports = PortWatch(registry, host)
        self._check_alive = CheckAlive(host, allocations, checked)
        self.ended = EndedContainers(registry, host, allocations, self._check_alive, persistent)
        #: Its owner runs it, since only that knows the MTU of new containers.
        self.mtus = MtuKeeper(registry, host, state, own_bridge)
        #: Name → index of each bridge that containers are on.
        self._bridges: dict[str, int] = {}

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Work until cancelled. The task counts as started when containers can be attached.

        Raises:
            ConfigError: the records of existing attachments cannot be written.
        """
        await release_leftovers(self._found, self.attachments.host, self.attachments.allocations)
        records = (*self._found.alive, *self._found.gone)
        for container in {record.container for record in self._found.gone}:
            with logged("cannot release address"):
                await self._check_alive.release(container, records)
        await reconcile(self._found, self.attachments)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._ports.run)
            tasks.start_soon(self.ended.run)
            task_status.started()

    def request_repair(self) -> None:
        """Request a check of all ports, because the bridge may have been recreated without them."""
        self._ports.request_check()
        self.mtus.request_check()

    def view(self) -> AttachmentsView:
        """Return the numbers of attachments and operations, with all warnings about them."""
        repairs = self._ports.repairs
        warnings = (*repairs.warnings(time.monotonic()), *self.mtus.warnings())
        return replace(self.attachments.view(), repairs=repairs.count, warnings=warnings)

    def links_changed(self) -> None:
        """Check ports and ended containers after links or addresses have changed.

        Ports are checked only if a bridge is new.
        """
        names = {record.bridge for record in self.attachments.registry.records}
        found = {name: index_of(name) for name in names}
        if any(index not in (0, self._bridges.get(name)) for name, index in found.items()):
            self._ports.request_check()
        self._bridges = found
        self.ended.request_check()
