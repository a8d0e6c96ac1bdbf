"""Applies the packet filter rules of one bridge, and repairs them if another program changes them.

The caller passes the whole desired state as :class:`HostRules`. A check restores the node's tables
if another program has changed them, and opens the chains of other programs for the bridge. A failed
transaction changes nothing, and the next call tries again. If the kernel lacks an optional part of
nftables, the rules that need that part are left out (:mod:`.missing_parts`).
:mod:`weftnet.host.firewall.reconciler` decides when to check.

Ref: docs/protocol/packet-filter.md#tables.
"""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from ipaddress import ip_interface
from typing import Final

import anyio
import msgspec

from weftnet.base.errors import NftError, PlatformError
from weftnet.base.ip import Family, Network
from weftnet.base.log import kv
from weftnet.base.signals import Signal
from weftnet.base.threads import run_in_thread
from weftnet.host.firewall import (
    direct_access,
    firewalld,
    flush_rules,
    missing_parts,
    reverse_path,
    ruleset,
    third_party,
)
from weftnet.host.firewall.chain_analysis import Chain, third_party_chains
from weftnet.host.firewall.chain_editors import by_table, read_table
from weftnet.host.firewall.chain_flows import Overlay
from weftnet.host.firewall.chain_openings import plan
from weftnet.host.firewall.layout import Layout
from weftnet.host.firewall.ruleset import Exposed, HostRules
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import legacy_in_use
from weftnet.linux.packet_filter.nft_events import FAMILIES, TableChange
from weftnet.linux.packet_filter.nft_parts import Part
from weftnet.linux.packet_filter.table_owner import TableOwner
from weftnet.linux.packet_filter.table_watch import delete_tables
from weftnet.linux.packet_filter.tables import Table
from weftnet.linux.settings.forwarding import uplinks
from weftnet.linux.settings.ipv6 import kernel_families
from weftnet.options.common import DEFAULT_BRIDGE

log = logging.getLogger(__name__)

_HOOKS: Final = ("input", "output")
RECONCILE_S: Final = 60.0
#: Limits the cost of rereading other programs' tables, such as long ban lists. After a check that
#: has read N rules, changes in those tables cause no new check for N / _RULES_PER_S seconds.
_RULES_PER_S: Final = 2000
#: The families of the node's tables.
_FAMILIES: Final = (Family.IPV4.nft, "bridge", Family.IPV6.nft)


async def try_rules(rules: HostRules, ranges: Iterable[Network]) -> frozenset[Part]:
    """Test whether the kernel accepts the tables of a host with an address in each of ``ranges``.

    Nothing is changed. Return the optional parts of nftables that the kernel lacks.

    Raises:
        NftError: the kernel refuses the tables.
    """
    exposed = tuple(Exposed(ip_interface(str(each))) for each in ranges)
    rules = replace(rules, exposed=exposed, untracked=frozenset(Family))
    owner = TableOwner("packet filter", rules.table, _FAMILIES)
    tables = Layout(kernel_families()).tables(rules)
    await owner.replace(tables, missing_parts.optional_for(rules), check=True)
    return owner.missing


class FirewallStatistics(msgspec.Struct):
    """The counters of a packet filter.

    ``reconciles`` counts checks, ``restored`` those that found a table of the node changed or
    missing, and ``failures`` the checks and updates that failed.
    """

    reconciles: int = 0
    restored: int = 0
    failures: int = 0


class Firewall:
    """The node's tables for one bridge, and its accept rules in third-party chains."""

    def __init__(
        self, rules: HostRules, backend: third_party.Backend = third_party.Backend.AUTO
    ) -> None:
        #: The desired rules. A check sets four of their fields from what it finds on the host:
        #: ``strict``, ``untracked``, ``isolated_bridges`` and ``foreign_nat``.
        self.rules = rules
        self._backend = backend
        self._layout = Layout(kernel_families())
        self._tables = TableOwner("packet filter", rules.table, _FAMILIES, trusts_handles=True)
        guards = ((each, flush_rules.guard_name(rules.bridge)) for each in flush_rules.HOOKS)
        own = (*_own_tables(rules.bridge), *_own_tables(DEFAULT_BRIDGE), *guards)
        self._own = {(FAMILIES[family], name) for family, name in own}
        #: Emitted when tables have been restored that another program had changed.
        self.restored = Signal[[]]()
        #: The missing parts of nftables whose rules were left out. A change emits the signal below.
        self.missing: frozenset[Part] = frozenset()
        self.missing_changed = Signal[[]]()
        self._lock = anyio.Lock()
        #: The rules in the kernel; None if they are unknown, as after a failure.
        self._installed: HostRules | None = None
        self._tracking_due_s = 0.0
        self.statistics = FirewallStatistics()
        #: Third-party chains that drop packets, and that have got accept rules for the bridge.
        self.opened: list[str] = []
        #: Explicit denies in third-party chains that stop a part of the overlay's traffic.
        self.denies: list[third_party.Blocker] = []
        self._recheck_from = 0.0
        #: Table and name of each third-party chain that the last check read.
        self._read: set[tuple[str, str]] = set()
        #: Reason why the packet filter is incomplete; "" if it is complete.
        self.problem = ""
        #: True while the problem is that the node's own tables cannot be installed or verified.
        self.has_failed = False
        #: Set when the node's own rules have been applied for the first time.
        self.applied = anyio.Event()

    @property
    def has_conflict(self) -> bool:
        """True if repairs are so frequent that another program must be reverting them."""
        return self._tables.has_conflict

    @property
    def recheck_delay_s(self) -> float:
        """The time to wait before checking a change in third-party chains; see ``_RULES_PER_S``."""
        return max(0.0, self._recheck_from - time.monotonic())

    async def apply(self, rules: HostRules) -> None:
        """Make ``rules`` the desired state, and return when the kernel has them.

        Raises:
            NftError: the rules could not be applied; they remain the desired state.
        """
        async with self._transaction():
            self.rules = replace(
                rules,
                strict=self.rules.strict,
                untracked=self.rules.untracked,
                isolated_bridges=self.rules.isolated_bridges,
                foreign_nat=self.rules.foreign_nat,
            )
            if self._installed is None or self._installed.has_docker != rules.has_docker:
                await self._reconcile()
            elif self._installed != self.rules:
                await self._install()

    async def reconcile(self) -> bool:
        """Check and repair the packet filter; return whether a table had to be repaired.

        Raises the same errors as :meth:`apply`.
        """
        async with self._transaction():
            return await self._reconcile()

    async def probe_missing(self) -> None:
        """Add the rules for missing parts of nftables that have become available.

        Raises the same errors as :meth:`apply`.
        """
        async with self._transaction():
            await self._tables.probe_missing(at_once=True)
            await self._install()

    async def is_damaged(self) -> bool:
        """Return whether another program has changed the node's tables since the last call."""
        async with self._lock:
            return self._tables.poll()

    def is_affected(self, change: TableChange) -> bool:
        """Return whether a change in another program's table calls for a check."""
        is_filtered = any(change.family == FAMILIES[each] for each in (*_FAMILIES, "inet"))
        return (change.family, change.table) not in self._own and (
            # a third-party chain may have begun to drop packets
            (change.structural and is_filtered)
            or (change.table, change.chain) in self._read
            or (bool(self.rules.joined) and change.table in direct_access.TABLES)
        )

    @asynccontextmanager
    async def _transaction(self) -> AsyncIterator[None]:
        """Hold the lock, and record a failure in ``problem``."""
        async with self._lock:
            try:
                yield
            except NftError as err:
                self._installed, self.has_failed = None, True
                self._set_problem(str(err))
                raise
            self.has_failed = False

    # Under the lock ------------------------------------------------------------------------------

    def _set_problem(self, problem: str) -> None:
        if problem and self.problem != problem:
            log.error("packet filter incomplete", extra=kv(err=problem))
        self.statistics.failures += bool(problem)
        self.problem = problem

    async def _reconcile(self) -> bool:
        self.statistics.reconciles += 1
        # Repair the node's own tables first, since networks are not isolated while
        # they are missing.
        repairs = self._tables.repairs
        await self._tables.probe_missing()
        if self._installed == self.rules:
            await self._install()
        await self._choose_tracking()
        try:
            refused = await self._open_third_party()
        except NftError as err:  # Go on, to install the node's own rules regardless.
            refused = [str(err)]
        await self._install()
        self._set_problem("; ".join(refused))
        return self._tables.repairs != repairs

    async def _choose_tracking(self) -> None:
        """Decide in which families VXLAN is exempt from conntrack.

        The decision is made at most once in ``RECONCILE_S``, since kube-proxy changes rules often.
        """
        if time.monotonic() >= self._tracking_due_s:
            self._tracking_due_s = time.monotonic() + RECONCILE_S
            tracked = await tracked_families(self.rules.bridge)
            self.rules = replace(self.rules, untracked=frozenset(Family) - tracked)

    async def _open_third_party(self) -> list[str]:
        """Open third-party chains for the bridge; return the reasons why some stay closed."""
        rules = self.rules
        overlay = Overlay(
            rules.bridge, rules.networks, rules.with_ipv6, uplinks(), rules.has_docker
        )
        self.rules = rules = replace(rules, foreign_nat=await third_party.nat_families())
        found = await third_party.open_chains(overlay, self._backend)
        self.denies = found.denies
        self._recheck_from = time.monotonic() + found.rule_count // _RULES_PER_S
        if found.chains != self.opened:
            chains = ", ".join(found.chains) or "none"
            log.info("third-party chains opened", extra=kv(chains=chains))
        self.opened = found.chains
        self._read = found.read
        if found.changed:
            self._tables.note_repair()
        # ``isolated_bridges`` are the bridges that container runtimes isolate from their other
        # networks. If a table could not be read, keep the bridges that were found earlier, because
        # that table may still have rules that isolate them.
        kept = rules.isolated_bridges if found.refused else frozenset()
        self.rules = replace(
            rules, strict=frozenset(found.strict), isolated_bridges=kept | found.isolated_bridges
        )
        if self.rules.has_unrouted_ipv6 and self._backend is not third_party.Backend.LEGACY:
            found.refused += map(str, await reverse_path.find_filters())
        try:
            found.refused += await direct_access.open_joined(overlay, rules.joined, self._backend)
        except NftError as err:
            found.refused.append(str(err))
        return found.refused

    async def _install(self) -> None:
        """Install the desired tables. If the kernel refuses them, replace each that it accepts."""
        owner, self._installed = self._tables, None
        tables = self._layout.tables(self.rules)
        try:
            await owner.install(tables, missing_parts.optional_for(self.rules))
        except NftError:
            for table in tables:
                with suppress(NftError):
                    await owner.transact([table])
            raise
        self._installed = self.rules
        self.applied.set()
        self._set_missing(owner.missing)
        if self.statistics.restored != owner.repairs:
            self.statistics.restored = owner.repairs
            self.restored.emit()

    def _set_missing(self, parts: frozenset[Part]) -> None:
        if parts != self.missing:
            for each in missing_parts.warnings(parts - self.missing):
                log.warning("packet filter reduced", extra=kv(reason=each.text))
            self.missing = parts
            self.missing_changed.emit()


async def uninstall(bridge: str) -> None:
    """Remove the rules that a previous process left for a bridge; only log a failure."""
    await run_in_thread(delete_tables, ruleset.table_name(bridge), _FAMILIES)
    try:
        await third_party.close_chains(bridge)
        await direct_access.close(bridge)
    except NftError as err:
        log.warning("packet filter not removed", extra=kv(err=str(err)))


async def remove_rules(bridge: str, *, keep_zone: bool = False) -> list[str]:
    """Remove the rules for a bridge from all packet filters; describe what was removed.

    Each part is tried, even if another one fails.

    Raises:
        PlatformError: the first failure.
    """
    removed: list[str] = []
    errors: list[PlatformError] = []
    for family, name in _own_tables(bridge) if nft.have_nft() else ():
        try:
            if await nft.list_table(family, name) is not None:
                await nft.transact(Table(family, name).replace())
                removed.append(f"table {family} {name}")
        except PlatformError as err:
            errors.append(err)
    zone = () if keep_zone else (firewalld.forget,)
    for undo in (third_party.close_chains, direct_access.close, *zone):
        try:
            await undo(bridge)
        except PlatformError as err:
            errors.append(err)
    if errors:
        raise errors[0]
    return removed


def _own_tables(bridge: str) -> Iterator[tuple[str, str]]:
    """Yield the family and name of each table that a node may leave for a bridge."""
    yield from ((family, ruleset.table_name(bridge)) for family in _FAMILIES)
    yield from ((family.nft, ruleset.dns_table_name(bridge)) for family in Family)
    yield from ((family, flush_rules.canary_name(bridge)) for family in flush_rules.HOOKS)
    if bridge == DEFAULT_BRIDGE:
        yield from ((family, ruleset.POLICY_TABLE) for family in FAMILIES)
        yield from ((family.nft, ruleset.DIVERSION_TABLE) for family in Family)


async def tracked_families(bridge: str) -> set[Family]:
    """Return the families in which a third-party chain may drop the host's packets by default.

    The node normally exempts VXLAN from conntrack. The source port of a VXLAN datagram differs for
    each connection of a container, so each connection would use two more conntrack entries. But a
    chain that drops by default may accept the VXLAN port only in the state "new", which an
    untracked datagram does not have. In the returned families, VXLAN therefore stays tracked.
    """
    try:
        chains = third_party_chains(await nft.list_chains("filter"), _HOOKS)
    except NftError:
        return set(Family)
    for family in Family:
        if legacy_in_use(family.nft):
            chains += [Chain(family.nft, "filter", hook.upper(), hook, True) for hook in _HOOKS]
    found: set[Family] = set()
    for group in by_table(chains):
        if not found.issuperset(group[0].ip_families) and await _may_drop(group, bridge):
            found.update(group[0].ip_families)
    return found


async def _may_drop(chains: list[Chain], bridge: str) -> bool:
    try:
        editor = await read_table(chains)
    except NftError:
        return True
    return any(plan(each, editor.table, Overlay(bridge)).drops for each in chains)
