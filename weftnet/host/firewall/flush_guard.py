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
from weftnet.linux.packet_filter.nft_chains import is_dormant, read_handles
from weftnet.linux.packet_filter.nft_events import TableChange
from weftnet.linux.packet_filter.nft_netlink import CREATE, DELETE, OWN, Message, change_table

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
        self._canary_handles: list[list[int]] = []
        self._is_running = False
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
            await run_in_thread(self._change_canary, [CREATE, DELETE, CREATE])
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
                for family in flush_rules.HOOKS:
                    change_table(owner, name, [CREATE, DELETE, OWN], family)
                on_failure.callback(self._remove)
                self._fill_canary(CREATE, DELETE, CREATE)
                for family in flush_rules.HOOKS:
                    change_table(owner, name, flush_rules.guard(family, self.bridge), family)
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
            with suppress(OSError):  # A canary without a guard has no effect.
                self._change_canary([CREATE, DELETE])

    def _change_canary(self, messages: list[Message]) -> None:
        self._canary_handles = []
        with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
            for family in flush_rules.HOOKS:
                change_table(kernel, flush_rules.canary_name(self.bridge), messages, family)

    def _fill_canary(self, *first: Message) -> None:
        name = flush_rules.canary_name(self.bridge)
        with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
            for family in flush_rules.HOOKS:
                change_table(kernel, name, [*first, *flush_rules.canary(family)], family)
        self._canary_handles = self._read_canary()

    def _read_canary(self) -> list[list[int]]:
        name = flush_rules.canary_name(self.bridge)
        return [[] if is_dormant(at, name) else read_handles(at, name) for at in flush_rules.HOOKS]

    def _has_canary(self) -> bool:
        found = self._read_canary()
        return all(found) and found == self._canary_handles
