"""Finds which overlay traffic other programs' firewall chains drop, and by which rules. Sans-IO.

The analysis distinguishes two ways in which a chain refuses a packet:

- A *default* refuses the packets that no other rule has decided. It is the chain's policy, or an
  unconditional rule that all such packets reach. A default blocks the overlay only by accident, so
  the node *lifts* it: it inserts accept rules before the default
  (:mod:`weftnet.host.firewall.chain_openings`).
- Any other refusal is an explicit *deny*. The node leaves a deny in effect, and reports it.

The traffic is described as *flows*, which are classes of packets
(:mod:`weftnet.host.firewall.chain_flows`).
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum
from typing import Final

import msgspec

from weftnet.base.ip import Family
from weftnet.host.firewall import firewalld
from weftnet.host.firewall.chain_flows import ESTABLISHED, Flow, Match, Overlay
from weftnet.host.firewall.chain_rules import (
    ACCEPT,
    DESTINATION,
    DROP,
    GOTO,
    LOG,
    RETURN,
    SOURCE,
    TRANSPORT,
    Condition,
    Rule,
    Table,
)
from weftnet.host.firewall.ruleset import GUARD_PRIORITY, POLICY_TABLE, dns_table_name, table_name
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import TOOLS
from weftnet.options.common import DEFAULT_BRIDGE

FORWARD: Final = "forward"
BRIDGE: Final = "bridge"
#: Chains are followed to this depth; nftables allows 16.
DEPTH_MAX: Final = 32
#: The hooks that packets between containers traverse. At the input and output hooks, this module
#: examines only chains of the bridge family, because their drops also stop ARP.
_BETWEEN: Final = ("prerouting", FORWARD, "postrouting")
_HOOKS: Final = (*_BETWEEN, "input", "output")
#: Family → the protocols that containers always need.
_NEEDED: Final = {"ip": {"ip"}, "inet": {"ip"}, "ip6": {"ip6"}, BRIDGE: {"ip", "arp"}}
#: kube-proxy's nftables table is skipped, because it has no default and is too large to list.
_KUBE_TABLE: Final = "kube-proxy"
#: The node's tables whose names do not begin with "weave-".
_OWN_TABLES: Final = (table_name(DEFAULT_BRIDGE), dns_table_name(DEFAULT_BRIDGE), POLICY_TABLE)


class Chain(msgspec.Struct, frozen=True, order=True):
    """A base chain of nftables, or of a legacy iptables or ebtables, which nft does not show."""

    family: str
    table: str
    name: str
    hook: str = FORWARD
    is_legacy: bool = False
    #: True if the chain runs before the node has marked the connections to Docker's ports.
    is_early: bool = False
    is_before_conntrack: bool = False

    @property
    def ip_families(self) -> list[Family]:
        """The families whose routed packets the chain sees."""
        return [each for each in Family if self.family in (each.nft, "inet")]

    @property
    def is_iptables(self) -> bool:
        """True if the chain is named like a built-in chain of iptables, whoever has created it."""
        is_named = self.table in ("filter", "mangle", "nat", "raw")
        return self.family in ("ip", "ip6") and is_named and self.name == self.hook.upper()

    @property
    def is_firewalld(self) -> bool:
        """True if the chain belongs to firewalld."""
        return (self.family, self.table) == firewalld.TABLE

    @property
    def tool(self) -> str:
        """The name of the legacy tool for this chain."""
        return f"{TOOLS[self.family]}-legacy"

    def __str__(self) -> str:
        if self.is_legacy:
            table = "" if self.table == "filter" else f"{self.table} "
            return f"{self.tool} {table}{self.name}"
        return f"{self.family} {self.table} {self.name}"

    def flows(self, overlay: Overlay) -> Iterator[Flow]:
        """Yield the overlay's flows that pass the chain."""
        ipv6 = {"ip6"} if overlay.with_ipv6 and self.family != "ip" else set()
        for protocol in sorted(_NEEDED[self.family] | ipv6):
            yield Flow(overlay, protocol, sees_ports=self.family == BRIDGE)
            if self.hook == FORWARD and self.family != BRIDGE:
                yield Flow(overlay, protocol, [SOURCE])
                yield Flow(overlay, protocol, [DESTINATION], ESTABLISHED)
                yield Flow(overlay, protocol, [DESTINATION])


def third_party_chains(
    listing: nft.Listing, hooks: tuple[str, ...] = _BETWEEN, types: tuple[str, ...] = ("filter",)
) -> list[Chain]:
    """Find other programs' base chains at ``hooks``, and their bridge-family chains at any hook."""
    return sorted(
        Chain(
            chain["family"],
            chain["table"],
            chain["name"],
            chain["hook"],
            is_early=int(chain.get("prio", 0)) <= GUARD_PRIORITY,
        )
        for each in listing
        if (chain := each.get("chain")) is not None
        and chain.get("type", "filter") in types
        and chain["family"] in _NEEDED
        and chain.get("hook") in (_HOOKS if chain["family"] == BRIDGE else hooks)
        and chain["table"] not in (*_OWN_TABLES, _KUBE_TABLE)
        and not chain["table"].startswith(table_name(""))
    )


def reachable(table: Table, name: str) -> set[str]:
    """Return ``name`` and the names of all chains that can be reached from it by jump or goto."""
    found, frontier = set[str](), {name}
    while frontier:
        found |= frontier
        frontier = {rule.target for each in frontier for rule in table.chains.get(each, ())} - found
        frontier.discard("")
    return found


class Scope(IntEnum):
    """How much of the overlay's traffic a deny blocks."""

    #: The deny may block traffic. That depends on data the node does not read, such as a named set.
    UNKNOWN = 1
    #: The deny blocks some traffic between containers and other networks.
    ROUTED = 2
    #: The deny blocks some traffic between containers.
    PARTIAL = 3
    #: The deny blocks all traffic of one protocol (IPv4, IPv6 or ARP) between containers.
    TOTAL = 4


class Judgement(msgspec.Struct):
    """What a chain does to the overlay's traffic.

    ``is_closed`` is true if some of the traffic reaches a default. ``denies`` has the denies that
    match the traffic, keyed by chain name and rule handle.
    """

    is_closed: bool = False
    denies: dict[tuple[str, int], tuple[Scope, Rule]] = msgspec.field(default_factory=dict)


def judge(chain: Chain, table: Table, overlay: Overlay) -> Judgement:
    """Trace each flow of the overlay through a base chain, and return what blocks the flows."""
    found = Judgement()
    for flow in chain.flows(overlay):
        walk = _Walk(chain, table, flow, found)
        if walk.returns(chain.name, _Path()) and table.policies.get(chain.name) == DROP:
            found.is_closed = True
    return found


class _Path(msgspec.Struct, frozen=True):
    """The jumps by which a flow reaches a rule.

    ``match`` is the share of the flow that takes this path. ``is_named`` is true if a rule on the
    path names the overlay's bridge or addresses. ``cause`` is the last rule that has conditions.
    """

    match: Match = Match.ALL
    is_named: bool = False
    cause: Rule | None = None
    depth: int = 0


class _Walk:
    """Traces one flow through the rules, and records its defaults and denies in ``found``."""

    def __init__(self, chain: Chain, table: Table, flow: Flow, found: Judgement) -> None:
        self._chain, self._table, self._flow, self._found = chain, table, flow, found
        #: False after a rule that may have let some of the packets through.
        self._is_whole = True
        self._walked: dict[tuple[str, Match, bool, bool], bool] = {}

    def returns(self, name: str, path: _Path) -> bool:
        """Trace the flow through a chain. Return whether any packets return to the caller."""
        key = (name, path.match, path.is_named, path.cause is None)
        if key not in self._walked:
            self._walked[key] = True
            self._walked[key] = path.depth > DEPTH_MAX or self._walk(name, path)
        return self._walked[key]

    def _walk(self, name: str, before: _Path) -> bool:
        flow, any_return = self._flow, False
        returns_to_drop = not before.depth and self._table.policies.get(name) == DROP
        decided: set[tuple[Condition, ...]] = set()
        for rule in self._table.chains.get(name, ()):
            if (
                rule.verdict in ("", LOG)
                or rule.conditions in decided
                or not (match := flow.match(rule))
            ):
                continue
            path = _Path(
                min(match, before.match),
                before.is_named or flow.is_named(rule),
                rule if rule.conditions else before.cause,
                before.depth + 1,
            )
            if rule.refuses or (rule.verdict == RETURN and returns_to_drop):
                self._refuse(path)
                is_final = True
            elif rule.target:
                comes_back = self.returns(rule.target, path)
                any_return |= comes_back and rule.verdict == GOTO
                is_final = rule.verdict == GOTO or not comes_back
            else:
                any_return |= rule.verdict == RETURN
                self._is_whole &= rule.verdict == RETURN and match is Match.ALL
                is_final = rule.verdict in (ACCEPT, RETURN)
            if is_final and match is Match.ALL:
                return any_return
            if is_final and not rule.refuses and all(each.values for each in rule.conditions):
                decided.add(rule.conditions)
        return True

    def _refuse(self, path: _Path) -> None:
        if (rule := path.cause) is None:
            self._found.is_closed = True
        elif scope := self._scope(path, rule):
            denies, key = self._found.denies, (rule.chain, rule.handle)
            if key not in denies or denies[key][0] < scope:
                denies[key] = scope, rule

    def _scope(self, path: _Path, rule: Rule) -> Scope | None:
        flow, is_certain = self._flow, path.match > Match.PERHAPS
        # The node cannot know the effect of a rule that tests only a mark or a named set.
        is_named = path.is_named and any(each.key for each in rule.conditions)
        is_between = flow.ends == {SOURCE, DESTINATION}
        if self._chain.is_firewalld and not (is_between and is_certain):
            return None  # Its own rules for the zones cannot be told from the operator's.
        if is_between:
            if path.match is Match.ALL and self._is_whole:
                return Scope.TOTAL
            is_ours = is_certain or is_named or self._chain.family == BRIDGE
            return Scope.PARTIAL if is_ours else Scope.UNKNOWN
        if is_named:
            return Scope.ROUTED
        # It is a firewall's normal job to refuse new connections from outside, or those to one
        # service, as kube-proxy does for a Service without endpoints.
        is_inbound = SOURCE not in flow.ends and flow.state != ESTABLISHED
        is_service = {DESTINATION, TRANSPORT} <= {each.key for each in rule.conditions}
        return Scope.ROUTED if is_certain and not is_inbound and not is_service else None
