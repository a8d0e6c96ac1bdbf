"""Installation of the compiled tables, and their repair when another program changes them.

The kernel numbers the transactions of all programs, and each change that it reports has such a
number. So the enforcer knows its own changes, and need not list its tables, which may be large.
After a change that may be somebody else's, both tables are replaced by what they should be.

The rules stay in force when this process ends. The next one replaces them in a single transaction.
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
#: So many repairs within a minute mean that another program undoes each of them.
_REPAIRS_MAX: Final = 20
_REPAIRS_WITHIN_S: Final = 60.0
_QUARREL_S: Final = 5.0


class Enforcer:
    """The keeper of the two tables; they are not touched before the first :meth:`apply`."""

    def __init__(self) -> None:
        self._lock = anyio.Lock()
        self._wanted: Tables | None = None
        #: The tables in the kernel, None if these are not known.
        self._present: Tables | None = None
        self._own = OwnChanges()
        self._repaired_at: deque[float] = deque(maxlen=_REPAIRS_MAX)
        #: How often another program had changed the tables.
        self.repairs = 0
        #: Why the tables are not in force; "" if they are.
        self.problem = ""

    async def apply(self, tables: Tables) -> None:
        """Put these tables in force instead of the present ones.

        Raises:
            NftError: the kernel refused; the present rules stay, and :meth:`watch` tries again.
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
            self._tell(f"watch nftables: {err.strerror or err}")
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
        async with self._lock:  # an own transaction may be under way, whose number is not known yet
            generations = {each.generation for each in changes if _is_ours(each)}
            if lost:
                generations.add(read_generation())
            foreign = any(each not in self._own for each in generations)
            if self._wanted is None or not (foreign or self.problem):
                return
            if foreign and self._present is not None:
                self.repairs += 1
                log.warning(
                    "network policy restored",
                    extra=kv(reason="changed by somebody else", attempt=self.repairs),
                )
                await self._wait_in_quarrel()
            self._present = None
            try:
                await self._install()
            except NftError:  # told already; the next round tries again
                return

    async def _wait_in_quarrel(self) -> None:
        """Wait a little if another program undoes each repair."""
        now = anyio.current_time()
        recent = self._repaired_at
        if len(recent) == _REPAIRS_MAX and now - recent[0] < _REPAIRS_WITHIN_S:
            await anyio.sleep(_QUARREL_S)
        recent.append(now)

    # --- under the lock --------------------------------------------------------------------------

    async def _install(self) -> None:
        try:
            await self._replace_or_change()
        except NftError as err:
            self._tell(str(err))
            raise
        self._tell("")

    async def _replace_or_change(self) -> None:
        wanted, present, self._present = self._wanted, self._present, None
        assert wanted is not None
        if present is not None:
            try:
                await self._own.transact(wanted.changes(present))
                self._present = wanted
                return
            except NftError as err:  # the kernel has something else than we believe
                log.debug("tables not changed, they are replaced", extra=kv(err=str(err)))
        await self._own.transact(wanted.replace())
        self._present = wanted

    def _tell(self, problem: str) -> None:
        if problem and problem != self.problem:
            log.error("network policy is not in force", extra=kv(err=problem))
        elif self.problem and not problem:
            log.info("network policy is in force again")
        self.problem = problem


def _is_ours(change: TableChange) -> bool:
    return change.table == NAME and change.family in _FAMILIES
