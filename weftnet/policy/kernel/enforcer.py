"""Installation of the compiled tables, and their repair when another program changes them.

The kernel gives each nftables transaction a generation number and reports it with each change. So
the enforcer recognises its own changes without listing its tables, which may be large. After a
change that may be another program's, it replaces both tables.

The rules stay in the kernel when this process ends. The next one replaces them in a single
transaction.
"""

from __future__ import annotations

import logging
from collections import deque
from typing import Final

import anyio

from weftnet.base.errors import NftError
from weftnet.base.log import kv
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.nft_events import NftEvents, TableChange, read_generation
from weftnet.linux.packet_filter.own_changes import OwnChanges
from weftnet.policy.kernel.compiler import NAME, ROUTED, Tables

log = logging.getLogger(__name__)

#: Numbers of the families inet and bridge.
_FAMILIES: Final = (1, 7)
_RETRY_S: Final = 2.0
#: So many repairs within a minute mean that another program reverts each of them.
_REPAIRS_MAX: Final = 20
_REPAIRS_WITHIN_S: Final = 60.0
_CONFLICT_PAUSE_S: Final = 5.0


class Enforcer:
    """The owner of the two tables; they are not touched before the first :meth:`apply`."""

    def __init__(self) -> None:
        self._lock = anyio.Lock()
        self._wanted: Tables | None = None
        #: The tables in the kernel, None if these are not known.
        self._present: Tables | None = None
        self._own = OwnChanges()
        self._repaired_at: deque[float] = deque(maxlen=_REPAIRS_MAX)
        #: How often another program had changed the tables.
        self.repairs = 0
        #: Why the tables are not applied; "" if they are.
        self.problem = ""

    async def apply(self, tables: Tables) -> None:
        """Apply these tables in place of the current ones.

        Raises:
            NftError: the kernel refused; the current rules stay, and :meth:`watch` tries again.
        """
        async with self._lock:
            self._wanted = tables
            await self._install()

    async def counters(self) -> dict[str, int]:
        """Return the number of packets that each of the tables' counters has counted.

        Raises:
            NftError: the counters cannot be listed.
        """
        if self._present is None or self._present.is_empty:
            return {}
        return await nft.list_counters(ROUTED, NAME)

    async def watch(self) -> None:
        """Repair the tables whenever another program has changed them, until cancelled."""
        try:
            events = NftEvents()
        except OSError as err:
            self._set_problem(f"watch nftables: {err.strerror or err}")
            return
        with events:
            while True:
                changes: list[TableChange] = []
                lost = False
                with anyio.move_on_after(_RETRY_S if self.problem else None):
                    changes, lost = await events.wait()
                await self._repair(changes, lost=lost)

    async def _repair(self, changes: list[TableChange], *, lost: bool) -> None:
        if not (lost or self.problem or any(map(_is_ours, changes))):
            return
        async with (
            self._lock
        ):  # one of our transactions may be in flight, its generation still unknown
            generations = {each.generation for each in changes if _is_ours(each)}
            if lost:
                generations.add(read_generation())
            external = any(each not in self._own for each in generations)
            if self._wanted is None or not (external or self.problem):
                return
            if external and self._present is not None:
                self.repairs += 1
                log.warning(
                    "network policy restored",
                    extra=kv(reason="changed by another program", attempt=self.repairs),
                )
                await self._pause_on_conflict()
            self._present = None
            try:
                await self._install()
            except NftError:  # already logged; the next round retries
                return

    async def _pause_on_conflict(self) -> None:
        """Pause if another program keeps reverting the repairs."""
        now = anyio.current_time()
        recent = self._repaired_at
        if len(recent) == _REPAIRS_MAX and now - recent[0] < _REPAIRS_WITHIN_S:
            await anyio.sleep(_CONFLICT_PAUSE_S)
        recent.append(now)

    # --- under the lock --------------------------------------------------------------------------

    async def _install(self) -> None:
        try:
            await self._replace_or_change()
        except NftError as err:
            self._set_problem(str(err))
            raise
        self._set_problem("")

    async def _replace_or_change(self) -> None:
        wanted, present, self._present = self._wanted, self._present, None
        assert wanted is not None
        if present is not None:
            try:
                await self._own.transact(wanted.changes(present))
                self._present = wanted
                return
            except NftError as err:  # the kernel's tables differ from our copy
                log.debug("incremental update failed, replacing the tables", extra=kv(err=str(err)))
        await self._own.transact(wanted.replace())
        self._present = wanted

    def _set_problem(self, problem: str) -> None:
        if problem and problem != self.problem:
            log.error("network policy is not enforced", extra=kv(err=problem))
        elif self.problem and not problem:
            log.info("network policy is enforced again")
        self.problem = problem


def _is_ours(change: TableChange) -> bool:
    return change.table == NAME and change.family in _FAMILIES
