"""Installs the compiled policy tables in nftables, and restores them if another program edits them.

If a change may have come from another program, the enforcer replaces both tables. The rules stay in
the kernel when this process ends. The next process replaces them in a single transaction.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import anyio

from weftnet.base.errors import NftError
from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Notification
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.nft_chains import dump_chains, dump_rules
from weftnet.linux.packet_filter.nft_counters import list_counters
from weftnet.linux.packet_filter.nft_events import NftEvents
from weftnet.linux.packet_filter.nft_parts import Part
from weftnet.linux.packet_filter.table_owner import TableOwner
from weftnet.linux.packet_filter.tables import Table
from weftnet.policy.kernel.layout import (
    BRIDGED,
    NAME,
    OPTIONAL,
    ROUTED,
    Tables,
    reduced,
)

log = logging.getLogger(__name__)

_RETRY_S: Final = 2.0
#: The pause before a repair while another program keeps reverting the repairs.
_CONFLICT_PAUSE_S: Final = 5.0


class Enforcer:
    """The owner of the two policy tables. It does not touch them before the first :meth:`apply`.

    ``prepare`` is awaited before each transaction. Its argument is True if the tables in the kernel
    are unknown and will be replaced entirely. ``on_lapse`` is called before the repair of tables
    that may have let denied connections begin.
    """

    def __init__(
        self,
        prepare: Callable[[bool], Awaitable[None]] | None = None,
        on_lapse: Callable[[], None] = lambda: None,
    ) -> None:
        self._prepare = prepare
        self._on_lapse = on_lapse
        self._installed = Notification()
        self._lock = anyio.Lock()
        self._wanted: Tables | None = None
        self._owner = TableOwner("network policy", NAME, (ROUTED, BRIDGED), reduced, on_lapse)
        #: Whether the last ``compute`` has raised.
        self._has_failed = False
        self._repairs = Reconciler(
            "restore the rules of network policy",
            self._repair,
            interval_s=lambda: _RETRY_S if self.problem else None,
        )
        #: Why the tables are not applied; "" if they are.
        self.problem = ""

    @property
    def repairs(self) -> int:
        """How often another program had changed the tables."""
        return self._owner.repairs

    @property
    def missing(self) -> frozenset[Part]:
        """The nftables features that the kernel lacks. Rules that need them are left out."""
        return self._owner.missing

    async def probe_missing(self, *, at_once: bool = False) -> None:
        """Check whether missing nftables features have appeared, and if so install their rules.

        Without ``at_once``, the check runs at most once a minute.
        """
        if not self.missing:
            return
        async with self._lock:
            await self._owner.probe_missing(at_once=at_once)
            await self._restore()

    async def apply(self, compute: Callable[[], Tables]) -> None:
        """Compute tables in a worker thread, and apply them in place of the current ones.

        Live sets (:class:`weftnet.linux.packet_filter.tables.LiveSet`) may be changed only within
        ``compute``, because only then is no repair reading them. If ``compute`` raises, the current
        rules stay, and the next call replaces the tables entirely.

        Raises:
            NftError: the kernel refused; the current rules stay, and :meth:`watch` tries again.
        """
        async with self._lock:
            if self._has_failed:
                self._owner.present = None
            self._has_failed = True
            self._wanted = await run_in_thread(compute)
            self._has_failed = False
            await self._install()

    async def refusal(self, compute: Callable[[], Sequence[Table]]) -> str:
        """Check tables in a dry run. Return the kernel's error, or "" if it would accept them.

        Raises:
            NftError: nft cannot be started.
        """
        try:
            async with self._lock:
                await self._owner.transact(await run_in_thread(compute), check=True)
        except NftError as err:
            if err.operation == "run" and err.errno:
                raise
            return str(err)
        return ""

    async def has_tables(self) -> bool:
        """Return whether the kernel may have the tables, perhaps of an earlier process."""
        try:
            return any(each["chain"]["table"] == NAME for each in await nft.list_chains())
        except NftError:  # the first transaction will report the error
            return True

    async def wait_installed(self) -> None:
        """Wait until the kernel has the tables, which after a flush means until their repair."""
        while True:
            async with self._lock:
                self._owner.poll()
                if self._owner.present is not None:
                    return
            await self._installed.wait()

    async def counters(self) -> dict[str, int]:
        """Return the number of packets that each of the tables' counters has counted.

        Raises:
            NftError: the counters cannot be listed.
        """
        found = Counter[str]()
        for table in self._owner.present or ():
            if table.counters and not (table.family == BRIDGED and Part.BRIDGE in self.missing):
                found.update(await nft.ask_kernel(list_counters, table.family, NAME))
        return dict(found)

    async def watch(self) -> None:
        """Repair the tables whenever another program has changed them, until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._repairs.run)
            await keep_running("watch the rules of network policy", self._follow)

    async def _follow(self) -> None:
        with NftEvents() as events:
            await events.watch(self._repairs.request, pause_s=0, at_once=True)

    async def _repair(self) -> None:
        async with self._lock:
            if self._owner.poll() and self._owner.has_conflict:
                await anyio.sleep(_CONFLICT_PAUSE_S)
            await self._restore()

    # --- called with the lock held ---------------------------------------------------------------

    async def _restore(self) -> None:
        if self._wanted is not None and self._owner.present is None:
            with suppress(NftError):  # the error is logged, and watch() tries again
                await self._install()

    async def _install(self) -> None:
        wanted, owner = self._wanted, self._owner
        assert wanted is not None
        owner.poll()
        if owner.present is None and not await run_in_thread(_are_intact):
            self._on_lapse()
        if self._prepare is not None:
            await self._prepare(owner.present is None)
        try:
            await owner.install(
                wanted.both, OPTIONAL | {Part.INET} if wanted.is_empty else OPTIONAL
            )
        except NftError as err:
            self._set_problem(str(err))
            raise
        self._set_problem("")
        self._installed.notify_all()

    def _set_problem(self, problem: str) -> None:
        if problem and problem != self.problem:
            log.error("network policy is not enforced", extra=kv(err=problem))
        elif self.problem and not problem:
            log.info("network policy is enforced again")
        self.problem = problem


def _are_intact() -> bool:
    """Return whether the kernel has both tables, and a rule in each of their chains. Blocks.

    A policy whose rules match nothing has an empty chain too, which only costs a needless sweep.
    """
    with suppress(OSError):  # the next transaction will report the error
        own = [each for each in dump_chains("") if each["table"] == NAME]
        for family in (ROUTED, BRIDGED):
            chains = {each["name"] for each in own if each["family"] == family}
            if not chains or chains - {rule.chain for rule in dump_rules(family, NAME)}:
                return False
    return True
