"""Repair of containers' ports after changes: their bridge, state, hairpin mode and MTU.

The kernel notifies the node of each link that changes, and only that link is compared. All ports
are checked once a minute, because some settings change without a notification, and notifications
can get lost. They are also checked after a bridge was recreated, since it has lost its ports.

Source of truth: docs/reference/host.md#bridge-settings,
docs/protocol/attachments.md#records-and-recovery.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Mapping
from typing import Final

import anyio

from weftnet.base.errors import NetlinkError
from weftnet.base.log import kv
from weftnet.containers.host_access import HostAccess
from weftnet.containers.ports import PortEvents, list_ports
from weftnet.containers.records import Attachment
from weftnet.containers.registry import AttachmentRegistry
from weftnet.containers.repairs import Repairs
from weftnet.containers.verify import guard_port, is_as_desired, repair_host_end
from weftnet.linux.devices import index_of
from weftnet.linux.links import Link

log = logging.getLogger(__name__)

#: Time between two checks of all ports.
CHECK_INTERVAL_S: Final = 60.0
#: Pause after each check, because notifications come in bursts.
_DEBOUNCE_S: Final = 0.05
#: Pause before another check of a container that is being attached or detached.
_BUSY_S: Final = 0.5


class PortWatch:
    """The task that repairs containers' ports. Runs in the event loop's thread."""

    def __init__(self, registry: AttachmentRegistry, host: HostAccess) -> None:
        self.repairs = Repairs()
        self._registry = registry
        self._host = host
        self._waiting = anyio.CancelScope()
        self._all_due = True  # ports may have changed while the node did not run
        #: Port → time of its next check.
        self._due: dict[str, float] = {}

    def request_check(self) -> None:
        """Request a check of all ports, because a bridge may have been recreated."""
        self._all_due = True
        self._waiting.cancel()

    async def run(self) -> None:
        """Check and repair ports after notifications of the kernel, until cancelled."""
        with PortEvents() as events:
            checked_s = time.monotonic()
            while True:
                changed_links: Mapping[str, Link] | None = {}
                now = time.monotonic()
                timeout_s = min((checked_s + CHECK_INTERVAL_S, *self._due.values())) - now
                if not self._all_due:
                    with anyio.move_on_after(max(0.0, timeout_s)) as self._waiting:
                        changed_links = await events.wait()
                now = time.monotonic()
                try:
                    if (
                        self._all_due
                        or changed_links is None
                        or now >= checked_s + CHECK_INTERVAL_S
                    ):
                        self._all_due = False
                        checked_s = now
                        await self.check_all()
                    else:
                        await self._check_changed(changed_links, now)
                except NetlinkError as err:
                    log.warning("cannot check containers' ports", extra=kv(err=err))
                await anyio.sleep(_DEBOUNCE_S)

    async def check_all(self) -> list[str]:
        """Check all ports and repair them; return the changes as phrases.

        Raises:
            NetlinkError: the kernel refused to list its links.
        """
        self._due.clear()
        ports = {port.name: port for port in await self._host.run(list_ports)}
        records = {record.host_ifname: record for record in self._registry.records}
        changed = await self._host.run(_guard, ports.keys() & records.keys())
        return changed + await self._repair(_drifted(ports, records))

    async def _check_changed(self, changed_links: Mapping[str, Link], now: float) -> None:
        due = [port for port, when in self._due.items() if when <= now]
        for port in due:
            del self._due[port]
        if changed_links or due:
            records = {record.host_ifname: record for record in self._registry.records}
            again = [records[port] for port in due if port in records and port not in changed_links]
            await self._repair([*_drifted(changed_links, records), *again])

    async def _repair(self, records: Iterable[Attachment]) -> list[str]:
        changed: list[str] = []
        for record in records:
            port, now = record.host_ifname, time.monotonic()
            due_s = self.repairs.due_at(port, now)
            if self._registry.is_locked(record.container):
                due_s = now + _BUSY_S
            if due_s > now:
                self._due[port] = due_s
                continue
            try:
                found = await self._host.run(
                    repair_host_end, self._host.netlink, record.desired(), host_name=port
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
