"""Tracks whether the host has a per-packet rule, for which the router must switch off its cache.

:mod:`weftnet.host.firewall.per_packet` defines such rules. The task only reads, so it also runs if
the node does not manage the packet filter. A table that it cannot read counts like such a rule.

A table is read again only after it has changed. Tables that have only NAT chains are never read,
since those chains see only the first packet of a connection.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Callable
from functools import cache, partial
from typing import Final

import anyio

from weftnet.base.errors import NftError
from weftnet.base.ip import Family
from weftnet.base.readiness import wait_readable
from weftnet.base.reconciler import keep_running
from weftnet.base.threads import run_in_thread
from weftnet.contract.ipc import PerPacketReasons
from weftnet.host.firewall.chain_analysis import Chain
from weftnet.host.firewall.chain_editors import read_table
from weftnet.host.firewall.chain_rules import BUILT_IN
from weftnet.host.firewall.per_packet import Traffic, search
from weftnet.linux import uapi
from weftnet.linux.packet_filter import iptables, nft, nft_chains
from weftnet.linux.packet_filter.nft_events import FAMILIES, NftEvents, decode_changes

#: The node's own tables, and kube-proxy's. That table has no per-packet rule, may have 100,000
#: rules, and may change every second.
_SKIPPED: Final = re.compile(r"weave([-_].*)?|kube-proxy")
_ELEMENTS: Final = (uapi.NFT_MSG_NEWSETELEM, uapi.NFT_MSG_DELSETELEM)
_DEBOUNCE_S: Final = 0.1
#: After a round that has read N rules, the task pauses for N / _RULES_PER_S seconds.
_RULES_PER_S: Final = 2000
#: Interval at which the sizes of legacy tables are compared, since they send no notifications.
_POLL_S: Final = 2.0
#: Interval at which a table is read even without a sign of change: a legacy table, whose size may
#: stay the same, and a table with a finding, which vanishes silently if its owning process ends.
_REREAD_S: Final = 60.0
#: Interval of retries after an error, and of the search for the first legacy table.
_RETRY_S: Final = 10.0
#: A table: the number of its family and its name in nftables, or two names for a legacy table.
_Key = tuple[int | str, str]


class PerPacketWatch:
    """Calls ``publish`` with the reasons after the first reading, and whenever they change."""

    def __init__(
        self, bridge: str, vxlan_port: int, publish: Callable[[PerPacketReasons], None]
    ) -> None:
        self._traffic = [Traffic(bridge, vxlan_port, each) for each in Family]
        self._publish = publish
        self._published: PerPacketReasons | None = None
        #: The base chains of nftables by table; None if they have to be listed again.
        self._bases: dict[_Key, list[Chain]] | None = None
        self._sizes: dict[_Key, int | None] = {}
        #: For each table that was read, its reasons by family, and when to read it again.
        self._results: dict[_Key, tuple[dict[Family, str], float]] = {}
        self._rules_read = 0

    async def run(self) -> None:
        """Follow the host's rules until cancelled."""
        await keep_running("look for per-packet rules", self._watch)

    async def _watch(self) -> None:
        while True:
            self._bases, self._results = None, {}
            try:
                with NftEvents() as events:
                    await self._follow(events)
            except Exception as err:  # Any failure turns the cache off; a bug is raised again.
                self._set((_unreadable(err), _unreadable(err)))
                if not isinstance(err, NftError | OSError):
                    raise
            await anyio.sleep(_RETRY_S)

    async def _follow(self, events: NftEvents) -> None:
        while True:
            self._rules_read = 0
            if await self.check(events) != self._published:
                # A table that changes while it is being read may seem to have an unknown rule.
                # The second check reads only such tables.
                self._set(await self.check(events))
            await anyio.sleep(min(self._rules_read // _RULES_PER_S, _REREAD_S))
            with anyio.move_on_after(_POLL_S if self._sizes else _RETRY_S):
                await wait_readable(events.fileno())
                await anyio.sleep(_DEBOUNCE_S)

    def _set(self, reasons: PerPacketReasons) -> None:
        if reasons != self._published:
            self._published = reasons
            self._publish(reasons)

    async def check(self, events: NftEvents) -> PerPacketReasons:
        """Read the tables that have changed, and return the reasons.

        Raises:
            NftError, OSError: the tables cannot be listed.
        """
        self._forget(*events.take())
        if self._bases is None:
            self._bases = await _list_bases()
        tables = self._bases | self._list_legacy()
        for key, chains in tables.items():
            if key not in self._results or self._results[key][1] <= anyio.current_time():
                try:
                    found = await self._search(chains)
                    valid_s = _REREAD_S if found or chains[0].is_legacy else math.inf
                except (NftError, OSError) as err:
                    found, valid_s = dict.fromkeys(_families(chains[0]), _unreadable(err)), _RETRY_S
                self._results[key] = found, anyio.current_time() + valid_s
        self._results = {key: self._results[key] for key in tables}
        reasons = {key: text for found, _ in self._results.values() for key, text in found.items()}
        return reasons.get(Family.IPV4, ""), reasons.get(Family.IPV6, "")

    def _forget(self, datagrams: list[bytes], lost: bool) -> None:
        """Discard what the notifications of nftables have made stale."""
        if lost:
            self._bases, self._results = None, {}
        for datagram in datagrams:
            for change in decode_changes(datagram):
                if _SKIPPED.fullmatch(change.table):
                    continue
                key = change.family, change.table
                if change.is_base or (change.structural and key in (self._bases or ())):
                    self._bases = None
                if change.message not in _ELEMENTS or nft_chains.stateful_name(datagram):
                    self._results.pop(key, None)

    def _list_legacy(self) -> dict[_Key, list[Chain]]:
        """Return the base chains of the legacy tables that have rules."""
        tables: dict[_Key, list[Chain]] = {}
        for family in iptables.TOOLS:
            for name in sorted(iptables.legacy_tables(family)):
                if name == "nat" and family != "bridge":
                    continue
                size = iptables.table_size(family, name)
                if size != self._sizes.get((family, name)):
                    self._sizes[family, name] = size
                    self._results.pop((family, name), None)
                if size != 0:
                    base = partial(Chain, is_legacy=True, is_before_conntrack=name == "raw")
                    tables[family, name] = [
                        base(family, name, one, one.lower()) for one in BUILT_IN
                    ]
        return tables

    async def _search(self, chains: list[Chain]) -> dict[Family, str]:
        family, name = chains[0].family, chains[0].table
        if not chains[0].is_legacy and await run_in_thread(nft_chains.is_dormant, family, name):
            return {}
        table = (await read_table(chains)).table
        self._rules_read += sum(map(len, table.chains.values()))
        where = f"{chains[0].tool} {name}" if chains[0].is_legacy else f"table {family} {name}"
        in_set = cache(partial(nft_chains.stateful_name_in_set, family, name))
        return {
            each.family: _printable(
                f"a rule in {where}, chain {found[0]} needs each packet ({found[1]})"
            )
            for each in self._traffic
            if each.family in _families(chains[0])
            and (found := await run_in_thread(search, chains, table, each, in_set))
        }


async def _list_bases() -> dict[_Key, list[Chain]]:
    """Return other programs' base chains that see every packet, by table."""
    tables = defaultdict[_Key, list[Chain]](list)
    for listed in (*await nft.list_chains("filter"), *await nft.list_chains("route")):
        family, table, name, hook, priority = (
            listed["chain"][key] for key in ("family", "table", "name", "hook", "prio")
        )
        if not _SKIPPED.fullmatch(table):
            is_early = int(priority) <= uapi.NF_IP_PRI_CONNTRACK
            chain = Chain(family, table, name, hook, is_before_conntrack=is_early)
            tables[FAMILIES[family], table].append(chain)
    return dict(tables)


def _families(chain: Chain) -> list[Family]:
    return chain.ip_families or list(Family)


def _unreadable(err: Exception) -> str:
    return _printable(f"the packet filter cannot be read: {err}")


def _printable(text: str) -> str:
    return "".join(each if each.isprintable() else "?" for each in text)
