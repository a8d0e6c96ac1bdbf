"""Installation of the node's packet filter, and its repair when another program changes it.

The kernel reports changes of tables on a netlink socket. If one of the node's tables differs from
its state after the last installation, the whole table is replaced. Everything is also checked once
a minute, since changes by legacy iptables are not reported. A transaction that fails changes
nothing, and the next check tries again.

Source of truth: docs/protocol/node.md#packet-filter;
docs/protocol/addresses.md#owned-ranges-on-the-host.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from contextlib import suppress
from typing import Any, Final

import anyio
import msgspec
from anyio.abc import TaskStatus
from msgspec.structs import replace

from weftnet.base.errors import NftError
from weftnet.base.log import kv
from weftnet.host.firewall import bridge_table, direct_access, foreign, ruleset, tracking
from weftnet.host.firewall.owned import Delta
from weftnet.host.firewall.ports import Ports
from weftnet.host.firewall.ruleset import HostRules
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.nft_events import NftEvents, TableChange
from weftnet.linux.packet_filter.own_changes import OwnChanges

log = logging.getLogger(__name__)

RECONCILE_S: Final = 60.0
#: Delay between a change and the check, since changes come in bursts.
_SETTLE_S: Final = 0.1
_RETRY_S: Final = 5.0
#: So many repairs within RECONCILE_S mean that another program undoes each of them.
_REPAIRS_MAX: Final = 20
CONTESTED: Final = (
    "another program undoes the node's rules again and again; to see which one, run: nft monitor"
)
_OUR_FAMILIES: Final = {"ip": 2, "bridge": 7, "ip6": 10}
#: Numbers of the families inet, IPv4, bridge and IPv6.
_WATCHED_FAMILIES: Final = (1, 2, 7, 10)


class FirewallStatistics(msgspec.Struct):
    """The counters of a packet filter.

    ``reconciles`` counts checks, ``restored`` those that found a table of the node changed or
    missing, and ``failures`` transactions and listings that failed.
    """

    reconciles: int = 0
    restored: int = 0
    failures: int = 0


class Firewall:
    """The node's two tables for one bridge, and its accept rules in foreign chains."""

    def __init__(self, rules: HostRules, backend: foreign.Backend = foreign.Backend.AUTO) -> None:
        self._rules = rules
        self._ports: Ports = {}
        self._backend = backend
        self._lock = anyio.Lock()
        #: Family → fingerprint of the table after the last transaction; None for no table.
        self._seen: dict[str, str | None] = {}
        self._port_changes = OwnChanges()
        self._installed = False
        self._tracking_due_s = 0.0
        self._restored_at: deque[float] = deque(maxlen=_REPAIRS_MAX)
        self.statistics = FirewallStatistics()
        #: Delay before the next check while something is wrong.
        self._retry_s = _RETRY_S
        #: Foreign chains that drop packets and were opened for the bridge.
        self.opened: list[str] = []
        #: Table and name of each foreign chain that was read last time.
        self._read: set[tuple[str, str]] = set()
        #: Reason why the packet filter is incomplete; "" if it is complete.
        self.problem = ""
        #: Set when the node's own rules have been applied for the first time.
        self.applied = anyio.Event()

    @property
    def rules(self) -> HostRules:
        """The wanted rules."""
        return self._rules

    def preset(self, **fields: Any) -> None:
        """Set fields of :class:`HostRules` before the first installation."""
        self._rules = replace(self._rules, **fields)

    async def change(self, **fields: Any) -> None:
        """Set fields of :class:`HostRules` and install the rules.

        Raises:
            NftError: the rules could not be installed; the next check tries again.
        """
        async with self._lock:
            self._rules = replace(self._rules, **fields)
            await self._install()

    async def change_local_ranges(self, delta: Delta) -> None:
        """Update the owned ranges in the kernel by their difference. Raises as :meth:`change`."""
        async with self._lock:
            self._rules = replace(self._rules, local_ranges=delta.wanted)
            table = self._rules.table
            commands = ruleset.local_elements(table, "delete", delta.removed)
            commands += ruleset.local_elements(table, "add", delta.added)
            if not self._installed:
                await self._install()
                return
            try:
                await nft.transact(commands)
            except NftError as err:  # the set in the kernel was changed: replace the whole table
                log.debug("set not changed, table is replaced", extra=kv(err=str(err)))
                await self._install()
                return
            await self._remember()

    async def change_ports(self, ports: Ports) -> None:
        """Set the containers on the bridge. Raises as :meth:`change`.

        Containers change often, but the rules do not while all are in one subnet. Then nothing is
        installed.
        """
        async with self._lock:
            before, self._ports = self._bridge_table(), dict(ports)
            if self._installed and self._bridge_table() == before:
                return
            await self._install(only_bridged=True)

    async def reconcile(self) -> bool:
        """Check and repair the packet filter; return whether a table had to be repaired.

        Raises as :meth:`change`.
        """
        if self._backend is foreign.Backend.NONE:
            return False
        async with self._lock:
            self.statistics.reconciles += 1
            before = self._rules
            await self._choose_tracking()
            refused: list[str] = []
            try:
                refused = await self._open_foreign()
            except NftError as err:  # the node's own rules are still installed
                refused = [str(err)]
            known = self._installed and before == self._rules
            restored = known and not await self._is_intact()
            if restored or not known:
                await self._install()
            self.statistics.failures += bool(refused)
            self._tell("; ".join(refused))
            if restored:
                self.statistics.restored += 1
                self._restored_at.append(time.monotonic())
                log.warning(
                    "packet filter restored",
                    extra=kv(reason="changed by somebody else", attempt=self.statistics.restored),
                )
            return restored

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Install the rules, then watch them until cancelled; never fails."""
        if self._backend is foreign.Backend.NONE:
            await self._retire()
            task_status.started()
            await anyio.sleep_forever()
        try:
            events = NftEvents()
        except OSError as err:
            self._failed(NftError("watch", "nftables", err.strerror or str(err), err.errno or 0))
            await self.look()
            task_status.started()
            await self._poll()
            return
        with events:
            await self.look()
            task_status.started()
            while True:
                await self._reason_to_look(events)
                await self.look()

    async def _poll(self) -> None:
        while True:
            await anyio.sleep(self._pause_s())
            await self.look()

    async def _reason_to_look(self, events: NftEvents) -> None:
        """Wait for a relevant change: a minute at most, and less after a failure."""
        with anyio.move_on_after(self._pause_s() if self.problem else RECONCILE_S):
            await self._news(events)
            # if another program undoes each repair, wait before the next one
            await anyio.sleep(_RETRY_S if self.is_contested else 0)

    @property
    def is_contested(self) -> bool:
        """True after so many repairs lately that another program must be undoing them."""
        recent, now_s = self._restored_at, time.monotonic()
        return len(recent) == _REPAIRS_MAX and now_s - recent[0] < 2 * RECONCILE_S

    async def _retire(self) -> None:
        """Remove the rules of a previous process, since the user wants none."""
        table = self._rules.table
        try:
            for family in _OUR_FAMILIES:
                if nft.have_nft() and await self._listed(family) is not None:
                    named = {"table": {"family": family, "name": table}}
                    await nft.transact([{"add": named}, {"delete": named}])
            await foreign.close_chains(self._rules.bridge)
            await direct_access.close(self._rules.bridge)
        except NftError as err:
            log.warning("packet filter not removed", extra=kv(err=str(err)))
        log.info("packet filter left alone", extra=kv(reason=foreign.BACKEND_VARIABLE))

    async def _news(self, events: NftEvents) -> None:
        """Wait for a change that may concern the node's rules."""
        while True:
            changes, lost = await events.wait()
            generations = {each.generation for each in changes if self._matters(each)}
            # A check starts several programs, and would compete with the new container's start.
            async with self._lock:  # the number of a running transaction is not known yet
                suspect = any(each not in self._port_changes for each in generations)
            if lost or suspect:
                await anyio.sleep(_SETTLE_S)
                return

    def _matters(self, change: TableChange) -> bool:
        return (
            (change.table == self._rules.table and change.family in _OUR_FAMILIES.values())
            # a foreign chain may drop packets now
            or (
                change.structural
                and change.family in _WATCHED_FAMILIES
                and change.table != ruleset.POLICY_TABLE
            )
            or (change.table, change.chain) in self._read
            or (bool(self._rules.joined) and change.table in direct_access.TABLES)
        )

    async def look(self) -> None:
        """Check and repair the packet filter; keep the reason of a failure in ``problem``."""
        try:
            await self.reconcile()
        except NftError as err:
            self._failed(err)

    def _failed(self, err: NftError) -> None:
        self.statistics.failures += 1
        self._tell(str(err))

    def _tell(self, problem: str) -> None:
        """Store the present problem and log a new one; "" stands for none."""
        if problem and self.problem != problem:
            log.error("packet filter incomplete", extra=kv(err=problem))
        if not problem:
            self._retry_s = _RETRY_S
        self.problem = problem

    def _pause_s(self) -> float:
        """Return the delay before the next check: longer each time that the problem persists."""
        pause_s = self._retry_s
        if self.problem:
            self._retry_s = min(2 * pause_s, RECONCILE_S)
        return pause_s

    # Under the lock ------------------------------------------------------------------------------

    async def _choose_tracking(self) -> None:
        """Decide about tracking, but not after each change: kube-proxy makes many."""
        if time.monotonic() >= self._tracking_due_s:
            self._tracking_due_s = time.monotonic() + RECONCILE_S
            needed = await tracking.is_needed(self._rules.bridge)
            self._rules = replace(self._rules, untracked=not needed)

    async def _open_foreign(self) -> list[str]:
        """Open foreign chains for the bridge; return the reasons why some stay closed."""
        bridge = self._rules.bridge
        found = await foreign.open_chains(bridge, self._backend)
        if found.chains != self.opened:
            log.info("foreign chains opened", extra=kv(chains=", ".join(found.chains) or "none"))
        self.opened = found.chains
        self._read = found.read
        if found.changed:
            self._restored_at.append(time.monotonic())
        self._rules = replace(self._rules, strict=found.strict)
        try:
            await direct_access.open_joined(bridge, self._rules.joined, self._backend)
        except NftError as err:
            found.refused.append(str(err))
        return found.refused

    def _bridge_table(self) -> list[Command]:
        return bridge_table.replace_table(self._rules, self._ports)

    async def _install(self, *, only_bridged: bool = False) -> None:
        if self._backend is foreign.Backend.NONE:
            return
        tables = [self._bridge_table()]
        try:
            if only_bridged and self._installed:
                await self._port_changes.transact(tables[0])
                await self._remember_table(bridge_table.FAMILY, tables[0])
                return
            tables.append(ruleset.replace_table(self._rules))
            if self._rules.joined or await self._listed(ruleset.IPV6) is not None:
                tables.append(ruleset.replace_ipv6_table(self._rules))
            await _replace(tables)
            self._installed = True
            self.applied.set()
            await self._remember()
        except NftError as err:
            self._installed = False  # the next check tries again
            self._failed(err)
            raise

    async def _remember(self) -> None:
        wanted = {
            ruleset.FAMILY: ruleset.replace_table(self._rules),
            bridge_table.FAMILY: self._bridge_table(),
        }
        if self._rules.joined:
            wanted[ruleset.IPV6] = ruleset.replace_ipv6_table(self._rules)
        self._seen.clear()
        for family, commands in wanted.items():
            await self._remember_table(family, commands)

    async def _remember_table(self, family: str, commands: list[Command]) -> None:
        listing = await self._listed(family)
        # changed meanwhile: "" equals no fingerprint, so the next check repairs the table
        self._seen[family] = nft.fingerprint(listing) if nft.holds(listing, commands) else ""

    async def _is_intact(self) -> bool:
        for family, seen in self._seen.items():
            if nft.fingerprint(await self._listed(family)) != seen:
                return False
        return True

    async def _listed(self, family: str) -> nft.Listing | None:
        return await nft.list_table(family, self._rules.table)


async def _replace(tables: list[list[Command]]) -> None:
    """Replace all tables at once; if the kernel refuses, replace each that it accepts.

    Raises:
        NftError: the kernel refused the common transaction.
    """
    try:
        await nft.transact([command for commands in tables for command in commands])
    except NftError:
        for commands in tables:  # a kernel may lack one of the families
            with suppress(NftError):
                await nft.transact(commands)
        raise


class IdleFirewall(Firewall):
    """A stand-in that stores the wanted rules but leaves the packet filter to another program."""

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Do nothing until cancelled."""
        task_status.started()
        await anyio.sleep_forever()

    async def reconcile(self) -> bool:
        """Return False, since nothing is ever repaired."""
        return False

    async def change_local_ranges(self, delta: Delta) -> None:
        """Store the owned ranges without installing them."""
        self._rules = replace(self._rules, local_ranges=delta.wanted)

    async def _install(self, *, only_bridged: bool = False) -> None:
        pass
