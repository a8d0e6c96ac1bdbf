"""Release of the addresses of containers that ended without a detach.

Nobody runs ``weft detach`` for a container that ends by itself, and a runtime may crash before it
can report the end. But the kernel deletes the host end of the pair with the container's namespace.
A container that is back within :data:`ENDED_S` seconds was only restarted and keeps its addresses.
A persistent attachment (:mod:`weftnet.containers.persistent`) keeps its own for any time.

Containers that end while the node does not run are found at its start
(:mod:`weftnet.containers.recovery`).
"""

from __future__ import annotations

import logging
import math
from collections.abc import Container
from typing import Final

import anyio

from weftnet.base.errors import NetlinkError, WeftError
from weftnet.base.log import kv
from weftnet.base.trigger import Trigger
from weftnet.containers.allocations import Allocations
from weftnet.containers.check_alive import CheckAlive
from weftnet.containers.detaching import Detaching
from weftnet.containers.host_access import HostAccess
from weftnet.containers.inventory import restore_names
from weftnet.containers.records import Attachment, Key, has_link
from weftnet.containers.registry import AttachmentRegistry
from weftnet.containers.watch import CHECK_INTERVAL_S

log = logging.getLogger(__name__)

#: Time for which an ended container keeps its addresses.
ENDED_S: Final = 30.0
#: Delay before a retry if the container was locked or an address could not be released.
_RETRY_S: Final = 5.0


class EndedContainers:
    """The task that releases the addresses of ended containers. Runs in the event loop's thread."""

    def __init__(
        self,
        registry: AttachmentRegistry,
        host: HostAccess,
        allocations: Allocations,
        check_alive: CheckAlive,
        persistent: Container[Key],
    ) -> None:
        self._check_alive = check_alive
        self._persistent = persistent
        self._registry = registry
        self._host = host
        self._allocations = allocations
        #: Attachments without their host end → time at which their addresses are released.
        self._due: dict[Attachment, float] = {}
        self._trigger = Trigger()

    def request_check(self) -> None:
        """Request a check, because links of the host have changed."""
        self._trigger.set()

    async def run(self) -> None:
        """Check for ended containers until cancelled.

        Checks run after link changes, when a release is due, and once a minute.
        """
        while True:
            await self.check(anyio.current_time())
            now = anyio.current_time()
            await self._trigger.wait(min((now + CHECK_INTERVAL_S, *self._due.values())) - now)

    async def check(self, now: float) -> None:
        """Find containers that have ended, and release the addresses that are due."""
        records = self._registry.records
        gone = await self._host.run(lambda: [one for one in records if not has_link(one)])
        if fresh := [one for one in gone if one not in self._due]:
            back = await self._host.run(self._restore_names, fresh)
            gone = [one for one in gone if one.host_ifname not in back]
        self._due = {one: self._due.get(one, now + ENDED_S) for one in gone}
        for record, due_at in list(self._due.items()):
            if due_at > now:
                continue
            if not await self._release(record):
                self._due[record] = now + _RETRY_S
            elif record.key in self._persistent:
                self._due[record] = math.inf

    def _restore_names(self, records: list[Attachment]) -> list[str]:
        """Restore the names of renamed host ends, since their containers still run.

        Returns the restored names.
        """
        host = self._host.netlink
        try:
            back = restore_names(host, {one.key: one.host_ifname for one in records})
        except NetlinkError as err:
            log.warning("cannot check for renamed container interfaces", extra=kv(err=err))
            return []
        for name in back:
            log.warning("container interface was renamed, name restored", extra=kv(ifname=name))
        return back

    async def _release(self, record: Attachment) -> bool:
        """Release the addresses of an ended container; return False if a retry is needed."""
        if self._registry.is_locked(record.container):
            return False
        async with self._registry.lock(record.container) as locked:
            if locked.get(record.ifname) != record or has_link(record):
                return True  # the container is back
            addresses = " ".join(map(str, record.addresses))
            name_again = {record.key: record.host_ifname}
            try:
                if await self._host.run(restore_names, self._host.netlink, name_again):
                    return True  # the container still runs; only its host end was renamed
                await self._check_alive.release(record.container, self._registry.records)
                if record.key in self._persistent:
                    return True
                if await self._host.run(self._allocations.other_ipams.release, [record]):
                    return False
                with anyio.CancelScope(shield=True):
                    await Detaching(locked, self._host, self._allocations).remove(record)
            except WeftError as err:
                log.warning(
                    "cannot release the addresses of an ended container, will retry",
                    extra=kv(container=record.container, addrs=addresses, err=err),
                )
                return False
            log.info(
                "container has ended, its addresses are free",
                extra=kv(container=record.container, ifname=record.ifname, addrs=addresses),
            )
            return True
