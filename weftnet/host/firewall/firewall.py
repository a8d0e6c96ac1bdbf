"""Applies the packet filter rules of one bridge, and repairs them if another program changes them.

The caller passes the whole desired state as :class:`HostRules`. A check compares each of the node's
nftables tables with its state after the last transaction, and replaces the whole table if it
differs. A failed transaction changes nothing, and the next call tries again. If the kernel lacks an
optional part of nftables, the rules that need that part are left out
(:mod:`weftnet.host.firewall.missing_parts`). :mod:`weftnet.host.firewall.reconciler` decides when
to check.

Ref: docs/protocol/packet-filter.md#tables.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import AsyncIterator, Iterable, Set
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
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
    bridge_table,
    direct_access,
    drops,
    firewalld,
    flush_rules,
    missing_parts,
    network_sets,
    reverse_path,
    ruleset,
    third_party,
)
from weftnet.host.firewall.chain_analysis import Chain, third_party_chains
from weftnet.host.firewall.chain_editors import by_table, read_table
from weftnet.host.firewall.chain_flows import Overlay
from weftnet.host.firewall.chain_openings import plan
from weftnet.host.firewall.ruleset import Exposed, HostRules
from weftnet.linux import uapi
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import legacy_in_use
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.nft_elements import ElementChange, ElementWriter
from weftnet.linux.packet_filter.nft_events import FAMILIES, TableChange
from weftnet.linux.packet_filter.nft_parts import Part, without
from weftnet.linux.packet_filter.own_changes import OwnChanges
from weftnet.linux.settings.forwarding import uplinks
from weftnet.linux.settings.ipv6 import kernel_families
from weftnet.options.common import DEFAULT_BRIDGE

log = logging.getLogger(__name__)

_HOOKS: Final = ("input", "output")
RECONCILE_S: Final = 60.0
#: If this many repairs occur within twice ``RECONCILE_S``, another program keeps reverting them.
_REPAIRS_MAX: Final = 20
#: Limits the cost of rereading other programs' tables, such as long ban lists. After a check that
#: has read N rules, changes in those tables cause no new check for N / _RULES_PER_S seconds.
_RULES_PER_S: Final = 2000
#: The families of the node's tables, with their numbers in notifications.
TABLE_FAMILIES: Final = {
    Family.IPV4.nft: uapi.NFPROTO_IPV4,
    bridge_table.FAMILY: uapi.NFPROTO_BRIDGE,
    Family.IPV6.nft: uapi.NFPROTO_IPV6,
}
#: Maximum number of set elements in one netlink update. Even with the longest kind of element, this
#: number fits into one netlink attribute.
_ELEMENTS_MAX: Final = 700


def desired_tables(
    rules: HostRules, families: Iterable[Family] = tuple(Family), missing: Set[Part] = frozenset()
) -> dict[str, list[Command]]:
    """Return, by family, the transaction that replaces each table the kernel supports. Pure."""
    tables = {bridge_table.FAMILY: bridge_table.replace_table(rules)}
    tables |= {each.nft: ruleset.replace_table(rules, each) for each in families}
    return {family: kept for family, each in tables.items() if (kept := without(each, missing))}


async def try_rules(rules: HostRules, ranges: Iterable[Network]) -> frozenset[Part]:
    """Test whether the kernel accepts the tables of a host with an address in each of ``ranges``.

    Nothing is changed. Return the optional parts of nftables that the kernel lacks.

    Raises:
        NftError: the kernel refuses the tables.
    """
    exposed = tuple(Exposed(ip_interface(str(each))) for each in ranges)
    rules, missing = (
        replace(rules, exposed=exposed, untracked=frozenset(Family)),
        nft.MissingParts(),
    )

    async def check() -> None:
        tables = desired_tables(rules, kernel_families(), missing.parts)
        await nft.transact([command for each in tables.values() for command in each], check=True)

    await missing.attempt(check, missing_parts.optional_for(rules))
    return missing.parts


def refill_table(old: list[Command], new: list[Command]) -> list[Command]:
    """Return a transaction that turns one result of :func:`desired_tables` into another. Pure.

    The transaction keeps the existing chains, unless the new table lacks one of them. The reason is
    that deleting a base chain makes the kernel drop the packets in all netfilter queues of the
    namespace, such as the DNS responses that network policy reads. It also keeps the counters of
    :mod:`weftnet.host.firewall.drops`.
    """
    if any(chain not in _added(new, "chain") for chain in _added(old, "chain")):
        return new
    kept = [{"add": {"set": each}} for each in _added(old, "set") if each["name"] == drops.SET]
    sets = ({key: each[key] for key in ("family", "table", "name")} for each in _added(old, "set"))
    return [
        {"flush": {"table": _added(old, "table")[0]}},
        *({"delete": {"set": each}} for each in sets if each["name"] != drops.SET),
        *(each for each in new if "add" in each and each not in kept),
    ]


def _added(commands: list[Command], kind: str) -> list[Command]:
    return [each["add"][kind] for each in commands if kind in each.get("add", ())]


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
        #: The desired rules. A check sets three of their fields from what it finds on the host:
        #: ``strict``, ``untracked`` and ``isolated_bridges``. :class:`HostRules` explains them.
        self.rules = rules
        self._backend = backend
        self._families = kernel_families()
        self._missing = nft.MissingParts()
        #: The missing parts of nftables whose rules were left out. A change emits the signal below.
        self.missing: frozenset[Part] = frozenset()
        self.missing_changed = Signal[[]]()
        self._lock = anyio.Lock()
        #: The rules in the kernel; None if they are unknown, as after a failure.
        self._installed: HostRules | None = None
        #: For each family, the fingerprint (normalised listing) of its table after the last
        #: transaction.
        self._fingerprints: dict[str, str | None] = {}
        #: Family → the commands that built the installed table, without the elements of its sets.
        self._tables: dict[str, list[Command]] = {}
        #: The elements of the sets in :mod:`weftnet.host.firewall.network_sets`.
        self._elements: Set[network_sets.Element] = set()
        self._contents = network_sets.Contents()
        self._port_rules = bridge_table.PortRules()
        #: An optional netlink socket from the caller, which changes elements much faster than nft.
        self.writer: ElementWriter | None = None
        self._own_changes = OwnChanges()
        self._tracking_due_s = 0.0
        self._repaired_at: deque[float] = deque(maxlen=_REPAIRS_MAX)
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
        recent, now_s = self._repaired_at, time.monotonic()
        return len(recent) == _REPAIRS_MAX and now_s - recent[0] < 2 * RECONCILE_S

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
            )
            if self._installed is None or self._installed.has_docker != rules.has_docker:
                await self._reconcile()
            elif self._installed != self.rules:
                await self._update(self._installed)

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
            if await self._missing.have_appeared(at_once=True):
                await self._replace_tables()

    async def is_affected(self, changes: Iterable[TableChange]) -> bool:
        """Return whether these nftables notifications call for a check.

        The node's own updates do not. A check runs several programs, which would slow down the
        start of the container for which the update was made.
        """
        # Wait for a running transaction to end. Its generation, the counter value that identifies
        # it in notifications, is not known before then.
        async with self._lock:
            own = self._own_changes
            # We learn the generation of our transaction by reading the counter before and after
            # it. If the network policy code changes its rules in between, we know only a range of
            # generations. OwnChanges.claim() allows for that.
            return not all(
                own.claim(each.generation) if self._is_own(each) else each.generation in own
                for each in changes
                if self._matters(each)
            )

    def _is_own(self, change: TableChange) -> bool:
        return change.table == self.rules.table and change.family in TABLE_FAMILIES.values()

    def _matters(self, change: TableChange) -> bool:
        is_our_family = change.family in TABLE_FAMILIES.values()
        return (
            self._is_own(change)
            # a third-party chain may have begun to drop packets
            or (
                change.structural
                and (is_our_family or change.family == uapi.NFPROTO_INET)
                and change.table
                not in (
                    ruleset.POLICY_TABLE,
                    ruleset.DIVERSION_TABLE,
                    ruleset.dns_table_name(self.rules.bridge),
                    flush_rules.canary_name(self.rules.bridge),
                    flush_rules.guard_name(self.rules.bridge),
                )
            )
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
        restored = self._installed == self.rules and not await self._is_intact()
        if await self._missing.have_appeared() or restored:
            await self._replace_tables()
        await self._choose_tracking()
        try:
            refused = await self._open_third_party()
        except NftError as err:  # Go on, to install the node's own rules regardless.
            refused = [str(err)]
        if self._installed is None:
            await self._replace_tables()
        elif self._installed != self.rules:
            await self._update(self._installed)
        self._set_problem("; ".join(refused))
        if restored:
            self.statistics.restored += 1
            self._repaired_at.append(time.monotonic())
            log.warning(
                "packet filter restored",
                extra=kv(reason="changed by another program", attempt=self.statistics.restored),
            )
        return restored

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
        found = await third_party.open_chains(overlay, self._backend)
        self.denies = found.denies
        self._recheck_from = time.monotonic() + found.rule_count // _RULES_PER_S
        if found.chains != self.opened:
            chains = ", ".join(found.chains) or "none"
            log.info("third-party chains opened", extra=kv(chains=chains))
        self.opened = found.chains
        self._read = found.read
        if found.changed:
            self._repaired_at.append(time.monotonic())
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

    async def _update(self, old: HostRules) -> None:
        """Change the installed rules to the desired ones.

        The containers change often, so such changes are applied without replacing the tables.
        """
        new, self._installed = self.rules, None
        only_ports = replace(old, ports=new.ports) == new
        if not self.missing <= missing_parts.optional_for(new):
            await self._replace_tables()
        elif only_ports and self._port_rules.of(old) == self._port_rules.of(new):
            await self._change({})
        else:
            tables = desired_tables(new, () if only_ports else self._families, self.missing)
            await self._change(
                {family: table for family, table in tables.items() if table != self._tables[family]}
            )
        self._installed = new

    async def _change(self, tables: dict[str, list[Command]]) -> None:
        """Give ``tables`` their new content, and update the set elements of the other tables."""
        before = self._elements
        self._compute_elements()
        changes = network_sets.changes(
            self.rules.table, self.rules.isolation, before, self._elements
        )
        kept = self._tables.keys() - tables.keys()
        if not await self._write([each for each in changes if each.family in kept]):
            tables = self._tables | tables
        commands: list[Command] = []
        for family, table in tables.items():
            commands += refill_table(self._tables[family], table) + self._fill_sets(family)
        try:
            await self._own_changes.transact(commands)
        except NftError:  # another program has changed a table
            await self._replace_tables()
            return
        for family, table in tables.items():
            await self._take_fingerprint(family, table)

    async def _write(self, changes: list[ElementChange]) -> bool:
        """Change elements by netlink; return False if nft has to do it."""
        count = sum(len(each.added) + len(each.deleted) for each in changes)
        if self.writer is None or not 0 < count <= _ELEMENTS_MAX:
            return not count
        try:
            self._own_changes.record(*await run_in_thread(self.writer.write, changes))
        except OSError as err:
            log.debug("nftables transaction refused", extra=kv(err=str(err)))
            return False
        return True

    def _compute_elements(self) -> None:
        rules = self.rules
        self._elements = self._contents.elements(
            rules.isolation,
            rules.anycast,
            rules.host_addresses,
            rules.ports,
            port_security=rules.port_security,
            no_masq_local=rules.no_masq_local or bool(rules.no_masq_cidrs),
        )

    def _fill_sets(self, family: str) -> list[Command]:
        return network_sets.fill_sets(family, self.rules.table, self._elements)

    async def _replace_tables(self) -> None:
        """Replace all tables at once; if the kernel refuses, replace each that it accepts."""
        self._installed = None
        self._compute_elements()

        async def replace_all() -> None:
            self._tables = desired_tables(self.rules, self._families, self._missing.parts)
            await nft.transact(
                [command for family in self._tables for command in self._filled(family)]
            )

        try:
            await self._missing.attempt(replace_all, missing_parts.optional_for(self.rules))
        except NftError:
            for family in self._tables:
                await _try(self._filled(family))
            raise
        self.applied.set()
        self._set_missing(self._missing.parts)
        self._fingerprints.clear()
        for family, commands in self._tables.items():
            await self._take_fingerprint(family, commands)
        self._installed = self.rules

    def _filled(self, family: str) -> list[Command]:
        return self._tables[family] + self._fill_sets(family)

    def _set_missing(self, parts: frozenset[Part]) -> None:
        if parts != self.missing:
            for each in missing_parts.warnings(parts - self.missing):
                log.warning("packet filter reduced", extra=kv(reason=each.text))
            self.missing = parts
            self.missing_changed.emit()

    async def _take_fingerprint(self, family: str, commands: list[Command]) -> None:
        self._tables[family] = commands
        listing = await self._list(family)
        # If another program has already changed the table, store "". No real fingerprint is empty,
        # so the next check finds a difference and repairs the table.
        is_ours = nft.holds(listing, commands)
        self._fingerprints[family] = nft.fingerprint(listing) if is_ours else ""

    async def _is_intact(self) -> bool:
        for family, expected in self._fingerprints.items():
            if nft.fingerprint(await self._list(family)) != expected:
                return False
        rules = self.rules
        read = partial(network_sets.read, port_security=rules.port_security)
        wanted = {each for each in self._elements if each[0][0] in self._tables}
        return await run_in_thread(read, rules.table, rules.isolation, self._tables) == wanted

    async def _list(self, family: str) -> nft.Listing | None:
        listing = await nft.list_table(family, self.rules.table)
        network_sets.remove_elements(family, listing or [])
        return listing


async def _try(commands: list[Command]) -> bool:
    try:
        await nft.transact(commands)
    except NftError as err:
        log.debug("nftables transaction refused", extra=kv(err=str(err)))
        return False
    return True


async def uninstall(bridge: str) -> None:
    """Remove the rules that a previous process left for a bridge; only log a failure."""
    table = ruleset.table_name(bridge)
    try:
        for family in TABLE_FAMILIES:
            if nft.have_nft() and await nft.list_table(family, table) is not None:
                await nft.transact(ruleset.delete_table(family, table))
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
    if nft.have_nft():
        table = ruleset.table_name(bridge)
        tables = [(family, table) for family in TABLE_FAMILIES]
        tables += [(family, ruleset.dns_table_name(bridge)) for family in ("ip", "ip6")]
        tables += [(family, flush_rules.canary_name(bridge)) for family in flush_rules.HOOKS]
        if bridge == DEFAULT_BRIDGE:
            tables += [(family, ruleset.POLICY_TABLE) for family in FAMILIES]
            tables += [(family, ruleset.DIVERSION_TABLE) for family in ("ip", "ip6")]
        for family, name in tables:
            try:
                removed += await _remove_table(family, name)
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


async def _remove_table(family: str, name: str) -> list[str]:
    if await nft.list_table(family, name) is None:
        return []
    await nft.transact(ruleset.delete_table(family, name))
    return [f"table {family} {name}"]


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
