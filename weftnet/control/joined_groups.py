"""The groups that the kernel lists for this host's containers, in addition to snooped ones.

A listener whose firewall drops queries reports only when it joins. A new router has missed that
report, and a running one forgets it when the listener's MAC address expires. So control reads the
namespaces before it first lists the host's groups, and before it takes a group off that list.

Source of truth: docs/protocol/floods.md#groups-in-the-kernel.
"""

from __future__ import annotations

import itertools
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import anyio.to_thread

from weftnet.base.errors import WeftError
from weftnet.base.timer_scale import scaled
from weftnet.base.trigger import Trigger
from weftnet.containers.attachments import Attachments
from weftnet.containers.records import Attachment
from weftnet.contract.floods import GROUPS_MAX
from weftnet.contract.ipc import Listeners
from weftnet.linux.devices import index_of
from weftnet.linux.memberships import joined_groups

#: Time between readings while they add something: the router notices no leave of such a group.
REREAD_S: Final = scaled(60.0)
_UNREAD: Final = Listeners(None, "the groups of its containers are being read")
_TOO_MANY: Final = Listeners(None, "containers have joined too many groups")
_LINK_SCOPE: Final = 2


class JoinedGroups:
    """The listeners on ``bridge``. ``other_ports`` lists its ports that are no attachments."""

    def __init__(
        self,
        bridge: str,
        attachments: Attachments,
        other_ports: Callable[[], list[str]],
        on_change: Callable[[], None],
    ) -> None:
        self._bridge = bridge
        self._attachments = attachments
        self._other_ports = other_ports
        self._on_change = on_change
        self._snooped: frozenset[int] | None = None
        self._listed = _UNREAD
        self._outdated = Trigger()
        #: The interfaces whose first reports the router may have missed; None for all.
        self._older: frozenset[int] | None = None

    def router_started(self) -> None:
        """Note the interfaces that are older than a router that has begun to forward."""
        self._older = None
        with suppress(OSError):
            self._older = frozenset(index for index, _ in socket.if_nameindex())

    def complete(self, snooped: Listeners) -> Listeners:
        """Take what the router has snooped, and return it together with the kernel's groups."""
        if snooped.groups is None:
            self._snooped = None
            return snooped
        before, self._snooped = self._snooped, frozenset(snooped.groups)
        if before is None or not before <= self._snooped:
            self._listed = _UNREAD if before is None else _united(self._listed, before)
            self._outdated.set()
        return _united(self._listed, self._snooped)

    async def run(self) -> None:
        """Read the kernel's groups whenever they are needed, until cancelled."""
        while True:
            listed, snooped = self._listed.groups, self._snooped
            adds = snooped is not None and (listed is None or not snooped.issuperset(listed))
            await self._outdated.wait(REREAD_S if adds else None)
            records = [
                each for each in self._attachments.registry.records if each.bridge == self._bridge
            ]
            found = await anyio.to_thread.run_sync(self._read, records, self._other_ports())
            if not self._outdated.is_set():
                self._listed = found
                self._on_change()

    def _read(self, records: list[Attachment], other_ports: list[str]) -> Listeners:
        try:
            groups = _groups(index_of(self._bridge))
        except OSError:
            return _unreadable(self._bridge)
        unread = set(other_ports)
        for record in records:
            unread.add(record.host_ifname)
            with (
                suppress(WeftError, OSError),
                self._attachments.host.files.netns(record.netns) as netns,
            ):
                if netns.ident == record.netns_id:
                    # on all interfaces, since a listener may use one that is stacked on ours
                    groups |= netns.run(_groups)
                    unread.remove(record.host_ifname)
        older = self._older
        for port in sorted(unread):
            if (index := index_of(port)) and (older is None or index in older):
                return _unreadable(port)
        return _united(Listeners(()), groups)


def _unreadable(port: str) -> Listeners:
    return Listeners(None, f"the groups that were joined behind {port} cannot be read")


def _united(listeners: Listeners, more: Iterable[int]) -> Listeners:
    if listeners.groups is None:
        return listeners
    groups = {*listeners.groups, *more}
    return _TOO_MANY if len(groups) > GROUPS_MAX else Listeners(tuple(sorted(groups)))


def _groups(interface: int | None = None) -> set[int]:
    """Return the last 32 bits of the caller's groups; at most one more than a record can list."""
    found: set[int] = set()
    for index, group in itertools.takewhile(lambda _: len(found) <= GROUPS_MAX, joined_groups()):
        if interface in (None, index) and _is_beyond_link(group):
            found.add(int.from_bytes(group[-4:]))
    return found


def _is_beyond_link(group: bytes) -> bool:
    """Return False for the groups that are always flooded."""
    return group[:3] != b"\xe0\0\0" if len(group) == 4 else group[1] & 0xF > _LINK_SCOPE
