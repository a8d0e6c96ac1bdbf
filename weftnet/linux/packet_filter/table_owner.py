"""This module installs :class:`Table` objects in the kernel, and restores them.

An update writes only the difference from the installed tables. If that consists of set elements, it
goes by netlink, because ``nft`` reads all tables, chains and sets of the host before each
transaction, which takes ten milliseconds or more. If the kernel's tables are unknown, or another
program has changed them, one transaction replaces them, so there is no moment without rules.

The tables stay in the kernel when this process ends.

Ref: docs/protocol/packet-filter.md#tables.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence, Set
from contextlib import suppress
from typing import Final

from weftnet.base.errors import NftError
from weftnet.base.log import kv
from weftnet.base.threads import run_in_thread
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.nft_netlink import change_tables
from weftnet.linux.packet_filter.nft_parts import Part, without
from weftnet.linux.packet_filter.table_watch import Damage, TableWatch
from weftnet.linux.packet_filter.tables import Table, transaction

log = logging.getLogger(__name__)

#: This many repairs within _REPAIRS_WITHIN_S mean that another program keeps reverting them.
_REPAIRS_MAX: Final = 20
_REPAIRS_WITHIN_S: Final = 120.0
#: Interval between checks whether missing parts of nftables have become available.
_PROBE_S: Final = 60.0


class TableOwner:
    """The tables of one name, one for each family. The caller serialises all calls.

    ``subject`` names the tables in the log. ``reduce`` adapts a transaction to a kernel that lacks
    some parts of nftables. ``on_damage`` is called before the repair of tables that another program
    has certainly changed. If notifications are lost, the tables are replaced; with
    ``trusts_handles``, only if the handle of a table or rule has changed.
    """

    def __init__(
        self,
        subject: str,
        name: str,
        families: Collection[str],
        reduce: Callable[[list[Command], Collection[Part]], list[Command]] = without,
        on_damage: Callable[[], None] = lambda: None,
        *,
        trusts_handles: bool = False,
    ) -> None:
        self._subject = subject
        self._watch = TableWatch(name, families)
        self._reduce = reduce
        self._on_damage = on_damage
        self._trusts_handles = trusts_handles
        #: The tables in the kernel; None if they are unknown, and will be replaced.
        self.present: Sequence[Table] | None = None
        #: The optional parts of nftables that the kernel lacks; see :mod:`.nft_parts`.
        self.missing: frozenset[Part] = frozenset()
        self._probe_at = 0.0
        self._is_damaged = False
        #: How often the tables were restored after another program had changed them.
        self.repairs = 0
        self._repaired_at: deque[float] = deque(maxlen=_REPAIRS_MAX)

    @property
    def has_conflict(self) -> bool:
        """True if repairs are so frequent that another program must be reverting them."""
        recent = self._repaired_at
        return len(recent) == _REPAIRS_MAX and time.monotonic() - recent[0] < _REPAIRS_WITHIN_S

    def note_repair(self) -> None:
        """Count a repair towards :attr:`has_conflict`."""
        self._repaired_at.append(time.monotonic())

    def poll(self) -> bool:
        """Return whether another program has changed the tables since the last call."""
        if damage := self._watch.poll():
            self._is_damaged |= self.present is not None
            self.present = None
        if damage is Damage.CERTAIN:
            self._on_damage()
        return bool(damage)

    async def probe_missing(self, *, at_once: bool = False) -> None:
        """Have the tables replaced if a missing part of nftables has become available.

        Unless ``at_once`` is set, the parts are probed at most once a minute.
        """
        if self.missing and (at_once or time.monotonic() >= self._probe_at):
            self._probe_at = time.monotonic() + _PROBE_S
            with suppress(NftError):
                if (missing := await nft.find_missing(self.missing)) != self.missing:
                    self.missing, self.present = missing, None

    async def install(self, wanted: Sequence[Table], optional: Set[Part]) -> None:
        """Give the kernel these tables, without the rules that need a missing ``optional`` part.

        Raises:
            NftError: the kernel refused, and nothing has changed.
        """
        self.poll()
        present, self.present = self.present, None
        if not (present and self.missing <= optional and await self._update(present, wanted)):
            self._is_damaged |= self.poll() and present is not None
            await self.replace(wanted, optional)
        for table in wanted:
            for live in table.changed_sets():
                live.commit()
        self.present = wanted
        if self._is_damaged:
            self._is_damaged, self.repairs = False, self.repairs + 1
            self.note_repair()
            fields = kv(reason="changed by another program", attempt=self.repairs)
            log.warning(f"{self._subject} restored", extra=fields)  # noqa: G004  a fixed text

    async def replace(
        self, wanted: Sequence[Table], optional: Set[Part], *, check: bool = False
    ) -> None:
        """Replace tables, and try again whenever a further ``optional`` part proves missing.

        With ``check``, the kernel commits nothing. May raise NftError.
        """
        self.missing &= optional
        while True:
            try:
                return await self.transact(wanted, check=check)
            except nft.MissingPartsError as err:
                if not (found := (err.parts & optional) - self.missing):
                    raise
                self.missing |= found
                self._probe_at = time.monotonic() + _PROBE_S

    async def transact(
        self, wanted: Sequence[Table], present: Sequence[Table] = (), *, check: bool = False
    ) -> None:
        """Have ``nft`` turn ``present`` into ``wanted``, or replace them. May raise NftError."""
        commands = await run_in_thread(
            lambda: self._reduce(transaction(wanted, present), self.missing)
        )
        if check:
            await nft.transact(commands, check=True)
        elif commands:
            with self._watch.changing():
                await nft.transact(commands)
            if self._trusts_handles:
                await run_in_thread(self._watch.remember_handles)

    async def _update(self, present: Sequence[Table], wanted: Sequence[Table]) -> bool:
        """Write the difference; return False if the kernel refuses it."""
        if present == wanted and not any(table.changed_sets() for table in wanted):
            return True
        try:
            if not await run_in_thread(self._write_elements, present, wanted):
                await self.transact(wanted, present)
        except (NftError, OSError) as err:
            log.debug("update of nftables refused, replacing the tables", extra=kv(err=str(err)))
            return False
        return True

    def _write_elements(self, present: Sequence[Table], wanted: Sequence[Table]) -> bool:
        """Write the difference by netlink; return False if it needs ``nft``. This call blocks."""
        lacking = {each.family for each in self.missing if not each.keys}
        changes = {}
        for before, table in zip(present, wanted, strict=True):
            if (messages := table.element_changes(before)) is None or not self._watch.kernel:
                return False
            if messages and table.family not in lacking:
                changes[table.family] = messages
        if changes and self._watch.kernel:
            with self._watch.changing():
                change_tables(self._watch.kernel, self._watch.name, changes)
        return True
