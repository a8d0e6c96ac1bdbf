"""This module has the task that tracks whether the host has a per-packet rule.

``__init__.py`` defines such rules. The router switches its flow cache off while one exists.
"""

from __future__ import annotations

import errno
import struct
import time
from collections.abc import Callable
from typing import Final

import anyio

from weftnet.base.ip import Family
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Trigger
from weftnet.linux.packet_filter.per_packet.legacy import LegacyTables
from weftnet.linux.packet_filter.per_packet.nftables import Nftables
from weftnet.linux.packet_filter.per_packet.rules import cached_traffic

_POLL_S: Final = 0.2
#: The polling interval while a rule keeps the flow cache off. A delay is harmless then.
_POLL_WHILE_OFF_S: Final = 2.0
#: Interval at which nftables is read from scratch while the flow cache is off. This is needed
#: because the kernel sends no notification when it removes a table whose owning process has ended.
_REREAD_WHILE_OFF_S: Final = 60.0
#: The exceptions that the decoders raise for data with an unknown layout.
UNREADABLE: Final = (LookupError, struct.error)
_UNSUPPORTED: Final = (errno.EPROTONOSUPPORT, errno.EOPNOTSUPP, errno.EINVAL)


class Scanner:
    """Searches the packet filters of a family in the calling thread's namespace. Calls block."""

    def __init__(self, bridge: str, vxlan_port: int, family: Family) -> None:
        self._traffic = cached_traffic(bridge, vxlan_port, family)
        self._legacy = LegacyTables(self._traffic)
        self._nftables: Nftables | None = None
        self._has_nftables = True
        self._read_at = 0.0

    def find(self) -> str:
        """Describe a per-packet rule or an error in reading the rules, or return "" for neither."""
        try:
            return self._find_in_nftables() or self._legacy.find()
        except Exception as err:  # noqa: BLE001  any failure has to switch the flow cache off
            self.close()
            return f"the packet filter cannot be read: {err}"

    def _find_in_nftables(self) -> str:
        if self._nftables is None and self._has_nftables:
            try:
                self._nftables, self._read_at = Nftables(self._traffic), time.monotonic()
            except OSError as err:
                if err.errno not in _UNSUPPORTED:
                    raise
                self._has_nftables = False  # Do not try again, since each attempt runs modprobe.
        if self._nftables is None:
            return ""
        reason = self._nftables.find()
        if reason and time.monotonic() - self._read_at > _REREAD_WHILE_OFF_S:
            self.close()
        return reason

    def close(self) -> None:
        """Close the sockets; the next search reads everything again."""
        if self._nftables is not None:
            self._nftables.close()
            self._nftables = None


class PerPacketRules:
    """Tracks whether another program's rule has to see every packet of the cached traffic.

    That traffic is the flows of one family on ``bridge``, and the VXLAN datagrams to
    ``vxlan_port``. ``reason`` describes such a rule. It is "" if there is none, or if nothing has
    been checked yet. ``on_change`` is called whenever ``reason`` has changed.
    """

    def __init__(
        self, bridge: str, vxlan_port: int, family: Family, on_change: Callable[[], None]
    ) -> None:
        self.reason = ""
        self._scanner = Scanner(bridge, vxlan_port, family)
        self._on_change = on_change
        self._is_active = False
        self._wake = Trigger()
        self._lock = anyio.Lock()

    def set_active(self, is_active: bool, /) -> None:
        """Record whether any flows are cached.

        The rules are polled only while flows are cached, or while ``reason`` is not empty.
        """
        if is_active != self._is_active:
            self._is_active = is_active
            self._wake.set()

    async def check(self) -> None:
        """Bring ``reason`` up to date."""
        async with self._lock:
            reason = await run_in_thread(self._scanner.find)
            if reason != self.reason:
                self.reason = reason
                self._wake.set()
                self._on_change()

    async def run(self) -> None:
        """Poll the rules until cancelled."""
        try:
            while True:
                polling_s = _POLL_S if self._is_active else None
                if not await self._wake.wait(_POLL_WHILE_OFF_S if self.reason else polling_s):
                    await self.check()
        finally:
            with anyio.CancelScope(shield=True):
                async with self._lock:
                    self._scanner.close()
