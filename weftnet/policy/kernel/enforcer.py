"""Installs the compiled policy tables in nftables, and restores them if another program edits them.

The kernel gives each nftables transaction a generation number, and includes it in each change
notification. The enforcer uses these numbers to recognise its own changes, so it never has to list
its tables, which may be large. If a change may have come from another program, the enforcer
replaces both tables.

The rules stay in the kernel when this process ends. The next process replaces them atomically, in
a single transaction.
"""

from __future__ import annotations

import logging
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final

import anyio

from weftnet.base.errors import NftError
from weftnet.base.log import kv
from weftnet.base.reconciler import keep_running
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Notification
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.nft_chains import dump_chains, dump_rules
from weftnet.linux.packet_filter.nft_counters import read_counters
from weftnet.linux.packet_filter.nft_elements import (
    ELEMENTS_MAX,
    ElementChange,
    ElementWriter,
)
from weftnet.linux.packet_filter.nft_events import FAMILIES, NftEvents, TableChange, read_generation
from weftnet.linux.packet_filter.nft_parts import Part
from weftnet.linux.packet_filter.own_changes import GENERATIONS, OwnChanges
from weftnet.policy.kernel.layout import (
    BRIDGED,
    NAME,
    OPTIONAL,
    ROUTED,
    ChangedSet,
    Tables,
    reduced,
)
from weftnet.policy.kernel.tables import Table

log = logging.getLogger(__name__)

_RETRY_S: Final = 2.0
#: _REPAIRS_MAX repairs within _REPAIRS_WITHIN_S mean that another program keeps undoing
#: the repairs.
_REPAIRS_MAX: Final = 20
_REPAIRS_WITHIN_S: Final = 60.0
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
        #: The tables in the kernel, None if these are not known.
        self._present: Tables | None = None
        #: Whether the last ``compute`` has raised, and whether ``_watch`` has run before.
        self._has_failed = self._has_watched = False
        self._own = OwnChanges()
        self._missing = nft.MissingParts()
        #: Open while the tables are watched.
        self._writer: ElementWriter | None = None
        self._repaired_at: deque[float] = deque(maxlen=_REPAIRS_MAX)
        #: How often another program had changed the tables.
        self.repairs = 0
        #: Why the tables are not applied; "" if they are.
        self.problem = ""

    @property
    def missing(self) -> frozenset[Part]:
        """The nftables features that the kernel lacks. Rules that need them are left out."""
        return self._missing.parts

    async def probe_missing(self, *, at_once: bool = False) -> None:
        """Check whether missing nftables features have appeared, and if so install their rules.

        Without ``at_once``, the check runs at most once a minute.
        """
        if not self.missing:
            return
        async with self._lock:
            if await self._missing.have_appeared(at_once=at_once):
                await self._replace()

    async def apply(self, compute: Callable[[], Tables]) -> None:
        """Compute tables in a worker thread, and apply them in place of the current ones.

        Live sets (:class:`weftnet.policy.kernel.tables.LiveSet`) may be changed only within
        ``compute``, because only then is no repair reading them. If ``compute`` raises, the current
        rules stay, and the next call replaces the tables entirely.

        Raises:
            NftError: the kernel refused; the current rules stay, and :meth:`watch` tries again.
        """
        async with self._lock:
            if self._has_failed:
                self._present = None
            self._has_failed = True
            self._wanted = await run_in_thread(compute)
            self._has_failed = False
            await self._install()

    async def refusal(self, compute: Callable[[], Iterable[Table]]) -> str:
        """Check tables in a dry run. Return the kernel's error, or "" if it would accept them.

        Raises:
            NftError: nft cannot be started.
        """

        def commands() -> list[nft.Command]:
            return reduced(
                [command for table in compute() for command in table.replace()], self.missing
            )

        try:
            async with self._lock:
                await nft.transact(await run_in_thread(commands), check=True)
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
                present = self._present
                if present is not None and (present.is_empty or await self.has_tables()):
                    return
            await self._installed.wait()

    async def counters(self) -> dict[str, int]:
        """Return the number of packets that each of the tables' counters has counted.

        Raises:
            NftError: the counters cannot be listed.
        """
        found = Counter[str]()
        for table in () if self._present is None else self._present.both:
            if table.counters and not self._lacks(table.family):
                found.update(await read_counters(table.family, NAME))
        return dict(found)

    def _lacks(self, family: str) -> bool:
        return family == BRIDGED and Part.BRIDGE in self.missing

    async def watch(self) -> None:
        """Repair the tables whenever another program has changed them, until cancelled."""
        await keep_running("watch the rules of network policy", self._watch)

    async def _watch(self) -> None:
        is_repeated, self._has_watched = self._has_watched, True
        with ExitStack() as sockets:
            events = sockets.enter_context(NftEvents())
            self._writer = sockets.enter_context(ElementWriter())
            sockets.callback(setattr, self, "_writer", None)
            if is_repeated and self._wanted is not None:  # changes since the last watch were missed
                async with self._lock:
                    await self._replace()
            while True:
                changes: list[TableChange] = []
                lost = False
                with anyio.move_on_after(_RETRY_S if self.problem else None):
                    changes, lost = await events.wait()
                await self._repair(changes, lost=lost)

    async def _repair(self, changes: list[TableChange], *, lost: bool) -> None:
        if not (lost or self.problem or any(map(_is_ours, changes))):
            return
        # If notifications were lost, they are of the current generation or earlier. Later
        # notifications will be queued.
        lost_until = read_generation() if lost else None
        async with self._lock:  # wait for a running transaction of ours to record its generation
            generations = dict.fromkeys(each.generation for each in changes if _is_ours(each))
            is_changed = not all(map(self._own.claim, generations))
            external = is_changed or self._may_have_missed(changes, lost_until)
            if self._wanted is None or not (external or self.problem):
                return
            if is_changed:
                self._on_lapse()
            if external and self._present is not None:
                self.repairs += 1
                log.warning(
                    "network policy restored",
                    extra=kv(reason="changed by another program", attempt=self.repairs),
                )
                await self._pause_on_conflict()
            await self._replace()

    def _may_have_missed(self, changes: list[TableChange], lost_until: int | None) -> bool:
        """Return whether the lost notifications may be those of another program."""
        if lost_until is None:
            return False
        last = changes[-1].generation if changes else lost_until
        unseen = range(last, last + (lost_until - last) % GENERATIONS + 1)
        return not all(each in self._own for each in unseen)

    async def _pause_on_conflict(self) -> None:
        """Pause if another program keeps reverting the repairs."""
        now = anyio.current_time()
        recent = self._repaired_at
        if len(recent) == _REPAIRS_MAX and now - recent[0] < _REPAIRS_WITHIN_S:
            await anyio.sleep(_CONFLICT_PAUSE_S)
        recent.append(now)

    # --- called with the lock held ---------------------------------------------------------------

    async def _replace(self) -> None:
        self._present = None
        with suppress(NftError):  # the error is logged, and watch() tries again
            await self._install()

    async def _install(self) -> None:
        if self._present is None and not await run_in_thread(_are_intact):
            self._on_lapse()
        if self._prepare is not None:
            await self._prepare(self._present is None)
        try:
            await self._replace_or_change()
        except NftError as err:
            self._set_problem(str(err))
            raise
        self._set_problem("")
        self._installed.notify_all()

    async def _replace_or_change(self) -> None:
        wanted, present, self._present = self._wanted, self._present, None
        assert wanted is not None
        changed = wanted.changed_sets()
        if (
            present is None
            or present.is_empty != wanted.is_empty
            or not await self._change(present, wanted, changed)
        ):
            optional = OPTIONAL | {Part.INET} if wanted.is_empty else OPTIONAL
            await self._missing.attempt(partial(self._transact, wanted.replace), optional)
        for *_, live in changed:
            live.commit()
        self._present = wanted

    async def _transact(self, commands: Callable[[], list[nft.Command]]) -> None:
        missing = self.missing
        await self._own.transact(await run_in_thread(lambda: reduced(commands(), missing)))

    async def _change(self, present: Tables, wanted: Tables, changed: list[ChangedSet]) -> bool:
        """Write the differences from ``present`` to ``wanted``. Return False if that fails."""
        try:
            elements = _element_changes(changed) if wanted is present else None
            if elements is None or self._writer is None:
                await self._transact(partial(wanted.changes, present))
            elif elements := [each for each in elements if not self._lacks(each.family)]:
                self._own.record(*await run_in_thread(self._writer.write, elements))
        except (NftError, OSError) as err:
            log.debug("incremental update failed, replacing the tables", extra=kv(err=str(err)))
            return False
        return True

    def _set_problem(self, problem: str) -> None:
        if problem and problem != self.problem:
            log.error("network policy is not enforced", extra=kv(err=problem))
        elif self.problem and not problem:
            log.info("network policy is enforced again")
        self.problem = problem


def _element_changes(changed: list[ChangedSet]) -> list[ElementChange] | None:
    """Return the changes of live sets, or None if they do not fit into one netlink datagram."""
    if sum(len(live.deleted) + len(live.added) for *_, live in changed) > ELEMENTS_MAX:
        return None
    return [
        ElementChange(
            family, NAME, name, [*map(kind.pack, live.deleted)], [*map(kind.pack, live.added)]
        )
        for family, name, kind, live in changed
    ]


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


def _is_ours(change: TableChange) -> bool:
    return change.table == NAME and change.family in (FAMILIES[ROUTED], FAMILIES[BRIDGED])
