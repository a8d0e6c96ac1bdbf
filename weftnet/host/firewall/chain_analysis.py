"""Analysis of third-party chains: what of the overlay's traffic they drop, and by which rules.

A chain's *default* is what refuses the packets that no rule has decided about: its policy, or a
rule without conditions that all such packets reach. It blocks the overlay by accident, so the node
lifts it (:mod:`weftnet.host.firewall.chain_openings`). Any other refusal is an explicit *deny*,
which holds, and which the node reports. Without I/O.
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
    Condition,
    Rule,
    Table,
)
from weftnet.host.firewall.ruleset import POLICY_TABLE, table_name
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import TOOLS
from weftnet.options.common import DEFAULT_BRIDGE

FORWARD: Final = "forward"
BRIDGE: Final = "bridge"
#: Chains are followed to this depth; nftables allows 16.
DEPTH_MAX: Final = 32
#: Hooks that packets between containers pass. At the others only the family bridge matters, where
#: a drop also stops ARP. For the node's own packets, see the module chain_packets.
_BETWEEN: Final = ("prerouting", FORWARD, "postrouting")
_HOOKS: Final = (*_BETWEEN, "input", "output")
#: Family → the protocols that containers always need.
_NEEDED: Final = {"ip": {"ip"}, "inet": {"ip"}, "ip6": {"ip6"}, BRIDGE: {"ip", "arp"}}
#: kube-proxy's refusals are how Services work, not faults. Its nftables table has no default, and
#: is too large to list.
_KUBE_CHAINS, _KUBE_TABLE = "KUBE-", "kube-proxy"
#: Chains of iptables, and the chain of nftables, that have only firewalld's own rules.
_FIREWALLD_CHAINS: Final = ("RFC3964_IPv4", "filter_FORWARD")


class Chain(msgspec.Struct, frozen=True, order=True):
    """A base chain of nftables, or of a legacy iptables or ebtables, which nft does not show."""

    family: str
    table: str
    name: str
    hook: str = FORWARD
    is_legacy: bool = False
    #: The interfaces of a chain at the hook ingress.
    devices: tuple[str, ...] = ()

    @property
    def ip_families(self) -> list[Family]:
        """The families whose routed packets the chain sees."""
        return [each for each in Family if self.family in (each.nft, "inet")]

    @property
    def is_iptables(self) -> bool:
        """True if the chain has the name of iptables' own; another program may have created it."""
        is_named = self.table in ("filter", "mangle", "raw") and self.name == self.hook.upper()
        return self.family in ("ip", "ip6") and is_named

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
    """Find the third-party chains that may drop frames, or packets at one of ``hooks``."""
    return sorted(
        Chain(
            chain["family"],
            chain["table"],
            chain["name"],
            chain["hook"],
            devices=tuple(chain.get("dev", "").split()),
        )
        for each in listing
        if (chain := each.get("chain")) is not None
        and chain.get("type", "filter") in types
        and chain["family"] in (*_NEEDED, "netdev")
        and chain.get("hook") in (_HOOKS if chain["family"] == BRIDGE else hooks)
        and chain["table"] not in (table_name(DEFAULT_BRIDGE), POLICY_TABLE, _KUBE_TABLE)
        and not chain["table"].startswith(table_name(""))
    )


def reachable(table: Table, name: str) -> set[str]:
    """Return a chain's name, and those of all chains to which its rules lead."""
    found, ahead = set[str](), {name}
    while ahead:
        found |= ahead
        ahead = {rule.target for each in ahead for rule in table.chains.get(each, ())} - found
        ahead.discard("")
    return found


class Scope(IntEnum):
    """What of the overlay's traffic a deny stops."""

    #: Perhaps some; it depends on what the node does not read, such as a named set.
    UNKNOWN = 1
    #: Some between containers and other networks.
    ROUTED = 2
    #: Some between containers.
    PARTIAL = 3
    #: All between containers, of one protocol.
    TOTAL = 4


class Judgement(msgspec.Struct):
    """What a chain does to the overlay's traffic.

    ``is_closed`` is true if some of it reaches a default. ``denies`` are by chain and handle.
    """

    is_closed: bool = False
    denies: dict[tuple[str, int], tuple[Scope, Rule]] = msgspec.field(default_factory=dict)


def judge(chain: Chain, table: Table, overlay: Overlay) -> Judgement:
    """Follow each flow of the overlay through a chain."""
    found = Judgement()
    for flow in chain.flows(overlay):
        walk = _Walk(chain, table, flow, found)
        if walk.returns(chain.name, _Path()) and table.policies.get(chain.name) == DROP:
            found.is_closed = True
    return found


class _Path(msgspec.Struct, frozen=True):
    """How a flow gets to a rule. ``cause`` is the last rule with conditions on the path."""

    match: Match = Match.ALL
    is_named: bool = False
    cause: Rule | None = None
    depth: int = 0


class _Walk:
    """The path of one flow through the rules."""

    def __init__(self, chain: Chain, table: Table, flow: Flow, found: Judgement) -> None:
        self._chain, self._table, self._flow, self._found = chain, table, flow, found
        #: False after a rule that may have let some of the packets through.
        self._is_whole = True
        self._walked: dict[tuple[str, Match, bool, bool], bool] = {}

    def returns(self, name: str, path: _Path) -> bool:
        """Walk a chain; return whether any packets come back from it."""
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
        elif (scope := self._scope(path, rule)) and not (
            rule.chain.startswith(_KUBE_CHAINS) or rule.chain in _FIREWALLD_CHAINS
        ):
            denies, key = self._found.denies, (rule.chain, rule.handle)
            if key not in denies or denies[key][0] < scope:
                denies[key] = scope, rule

    def _scope(self, path: _Path, rule: Rule) -> Scope | None:
        flow, is_certain = self._flow, path.match > Match.PERHAPS
        if flow.ends == {SOURCE, DESTINATION}:
            if path.match is Match.ALL and self._is_whole:
                return Scope.TOTAL
            is_ours = is_certain or path.is_named or self._chain.family == BRIDGE
            return Scope.PARTIAL if is_ours else Scope.UNKNOWN
        if SOURCE in flow.ends or flow.state == ESTABLISHED:
            return Scope.ROUTED if path.is_named or is_certain else None
        # refusing connections from outside is what any firewall is for
        return (
            Scope.ROUTED if path.is_named and not rule.chain.endswith(firewalld.DISPATCH) else None
        )
