"""Installs the tables of :mod:`weftnet.host.firewall.flush_rules`, and repairs after a flush.

The guard lets only running traffic pass while the canary is missing. So the canary gets its rules
back only after the main tables have been restored. The guard ends with this process, and therefore
never holds up a host whose node is down.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from typing import Final

import anyio

from weftnet.base.errors import NftError
from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler, Work
from weftnet.base.threads import run_in_thread
from weftnet.host.firewall import flush_rules
from weftnet.linux import uapi
from weftnet.linux.netlink import NetlinkSocket
from weftnet.linux.packet_filter.nft_events import TableChange
from weftnet.linux.packet_filter.nft_netlink import CREATE, DELETE, OWN, change_tables
from weftnet.linux.packet_filter.table_watch import NetlinkTable, delete_tables

log = logging.getLogger(__name__)

#: Minimum time between two repairs, in case another program flushes the ruleset in a loop.
_PAUSE_S: Final = 0.1


class FlushGuard:
    """The guard and canary tables of the node's own bridge."""

    def __init__(self, bridge: str) -> None:
        #: For each owner of main tables, a function that returns once the kernel has its tables.
        self.restorers: list[Work] = []
        self.bridge = bridge
        self._is_wanted, self._is_supported = False, True
        #: The socket that owns the guard; None while there is no guard.
        self._owner: NetlinkSocket | None = None
        name = flush_rules.canary_name(bridge)
        self._canary = {family: NetlinkTable(family, name) for family in flush_rules.HOOKS}
        self._is_filled = self._is_running = False
        self._switching = anyio.Lock()
        self._rounds = Reconciler(
            "guard against a flush of the ruleset",
            self._reconcile,
            pause_s=_PAUSE_S,
            expected=(NftError, OSError),
        )

    async def want(self, *, is_wanted: bool) -> None:
        """Install or remove the guard at once. If that fails, :meth:`run` tries again."""
        if is_wanted != self._is_wanted:
            self._is_wanted = is_wanted
            self._rounds.request()
            with suppress(NftError, OSError):
                await self._switch()

    def notify(self, changes: Iterable[TableChange], *, lost: bool) -> None:
        """Check the canary if these notifications of nftables may concern it."""
        canary = flush_rules.canary_name(self.bridge)
        if lost or any(each.table == canary for each in changes):
            self._rounds.request()

    async def run(self) -> None:
        """Keep the tables until cancelled, and remove them then."""
        self._is_running = True
        try:
            await self._rounds.run()
        finally:
            self._is_running = False
            with anyio.CancelScope(shield=True):
                await self._switch()

    async def _switch(self) -> None:
        async with self._switching:
            if self._is_running and self._is_wanted and self._is_supported:
                if self._owner is None:
                    await run_in_thread(self._install)
            elif self._owner is not None:
                await run_in_thread(self._remove)

    async def _reconcile(self) -> None:
        await self._switch()
        if self._owner is not None and not await run_in_thread(self._has_canary):
            # Create the empty tables first. Another flush during the repair then deletes them, so
            # that they cannot be filled, and its notification starts the next round.
            await run_in_thread(self._empty_canary)
            for restore in self.restorers:
                await restore()
            with suppress(FileNotFoundError):
                await run_in_thread(self._fill_canary)

    def _install(self) -> None:
        name = flush_rules.guard_name(self.bridge)
        self._owner = owner = NetlinkSocket(uapi.NETLINK_NETFILTER)
        with ExitStack() as on_failure:
            on_failure.callback(self._close)
            try:
                # Own the guard first, to leave the canary of a running predecessor alone.
                families = flush_rules.HOOKS
                change_tables(owner, name, dict.fromkeys(families, (CREATE, DELETE, OWN)))
                on_failure.callback(self._remove)
                self._empty_canary()
                self._fill_canary()
                change_tables(
                    owner, name, {at: flush_rules.guard(at, self.bridge) for at in families}
                )
            except PermissionError:
                raise
            except OSError as err:
                self._is_supported = False
                log.info("the kernel cannot guard against a flush", extra=kv(err=str(err)))
            else:
                on_failure.pop_all()

    def _close(self) -> None:
        if self._owner is not None:
            self._owner.close()
            self._owner = None

    def _remove(self) -> None:
        if self._owner is not None:
            self._close()
            # If this fails, the canary stays. Without a guard, it has no effect.
            delete_tables(flush_rules.canary_name(self.bridge), self._canary)

    def _empty_canary(self) -> None:
        self._is_filled = False
        for table in self._canary.values():
            table.replace(())

    def _fill_canary(self) -> None:
        for family, table in self._canary.items():
            table.change(flush_rules.canary(family))
        self._is_filled = True

    def _has_canary(self) -> bool:
        return self._is_filled and all(each.is_intact() for each in self._canary.values())
