"""Where the node's rules belong in a third-party table: just before each default. Without I/O.

All explicit denies come first, so they hold. Rules that log what the default is about to drop come
after. In a base chain the node's rules accept. In a called chain they return, so that the denies
of the caller hold too.

A called chain may be *shared*: INPUT or a ban leads to it as well, and must not be opened. If it
has no denies, the node's rules go before the call. Otherwise they pass only what cannot come by the
other paths, which is at most the traffic between containers.

A default that would close the published ports of Docker's bridges is not lifted for those of the
driver's containers either.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import takewhile
from typing import Final

import msgspec

from weftnet.host.firewall import firewalld
from weftnet.host.firewall.chain_analysis import BRIDGE, DEPTH_MAX, Chain, reachable
from weftnet.host.firewall.chain_flows import PORTS, Overlay
from weftnet.host.firewall.chain_rules import (
    ACCEPT,
    BRIDGE_IN,
    BRIDGE_OUT,
    DESTINATION,
    DROP,
    GOTO,
    IN,
    JUMP,
    LOG,
    OUT,
    RETURN,
    UNMARKED,
    UNTRANSLATED,
    Condition,
    Rule,
    Table,
    condition,
)
from weftnet.host.firewall.docker_rules import USER_CHAIN

_MARK: Final = "weft "
#: Verdicts that keep no packet from being accepted.
_HARMLESS: Final = frozenset({"", LOG, ACCEPT})


class Edit(msgspec.Struct, frozen=True):
    """A change of a chain: ``new`` goes before its rule of the index ``at``, and ``old`` goes."""

    chain: str
    at: int = 0
    new: tuple[Rule, ...] = ()
    old: tuple[Rule, ...] = ()


class Plan(msgspec.Struct):
    """How to lift the defaults of a base chain.

    ``drops`` is true if it has any. ``openings`` are the rules that it needs. ``shared`` names
    chains whose default cannot be lifted for all traffic. ``unreached`` are denies behind one.
    """

    drops: bool = False
    openings: list[Edit] = msgspec.field(default_factory=list)
    shared: list[str] = msgspec.field(default_factory=list)
    unreached: list[Rule] = msgspec.field(default_factory=list)


def mark(bridge: str) -> str:
    """Return the comment of the node's rules for a bridge."""
    return f"{_MARK}{bridge}"


def plan(chain: Chain, table: Table, overlay: Overlay) -> Plan:
    """Find the defaults of a base chain, and the places for the node's rules."""
    planner = _Planner(chain, table, overlay)
    planner.follow(chain.name, (), is_last=True)
    return planner.plan


def edits(chain: Chain, table: Table, bridge: str, openings: Iterable[Edit] = ()) -> list[Edit]:
    """Return what gives the table of ``chain`` these rules of the node, and no others."""
    wanted = {each.chain: each for each in openings}
    found = []
    for name, rules in table.chains.items():
        ours = [at for at, rule in enumerate(rules) if _is_ours(rule, chain, bridge)]
        edit = wanted.get(name, Edit(name))
        old = tuple(rules[at] for at in ours)
        # Accept rules may follow: programs that each insist on the last place would never rest.
        behind = (each for each in rules[min(ours, default=edit.at) : edit.at] if each not in old)
        is_placed = all(at < edit.at for at in ours) and all(
            each.verdict == ACCEPT or _is_marked(each) for each in behind
        )
        if not is_placed or _effects(old) != _effects(edit.new):
            found.append(Edit(name, edit.at, edit.new, old))
    return found


def _effects(rules: Iterable[Rule]) -> Counter[tuple[frozenset[Condition], str]]:
    return Counter((frozenset(each.conditions), each.verdict) for each in rules)


def _is_marked(rule: Rule) -> bool:
    """Return whether a node has added a rule, for any bridge."""
    return rule.comment.startswith(_MARK) and rule.verdict in (ACCEPT, RETURN)


def _is_ours(rule: Rule, chain: Chain, bridge: str) -> bool:
    if rule.verdict not in (ACCEPT, RETURN):
        return False
    if chain.family == BRIDGE and not rule.comment:
        return set(rule.conditions) in map(set, _conditions(chain, bridge).values())
    return f"{rule.comment} ".startswith(f"{mark(bridge)} ")


def _conditions(chain: Chain, bridge: str) -> dict[str, tuple[Condition, ...]]:
    """Return the conditions of the node's rules by their names."""
    if chain.family != BRIDGE:
        return {"out": (condition(OUT, bridge),), "in": (condition(IN, bridge),)}
    # ebtables has no comments, and ebtables-save loses those of nft. The mark is a second
    # condition that is always true, which nobody else would write.
    if chain.is_legacy:
        return {"": (condition(BRIDGE_IN, bridge), condition(BRIDGE_OUT, bridge))}
    return {
        "out": (condition(IN, bridge, negated=True), condition(OUT, PORTS)),
        "in": (condition(IN, PORTS), condition(OUT, bridge, negated=True)),
    }


class _Planner:
    """The path of a packet that matches no condition."""

    def __init__(self, chain: Chain, table: Table, overlay: Overlay) -> None:
        self._chain, self._table, self._overlay = chain, table, overlay
        self._followed: set[str] = set()
        self.plan = Plan()

    def follow(self, name: str, calls: tuple[Rule, ...], *, is_last: bool) -> None:
        """Follow a chain to which ``calls`` lead; with ``is_last``, the policy comes after it."""
        if name in self._followed or len(calls) > DEPTH_MAX:
            return
        self._followed.add(name)
        rules = self._table.chains.get(name, [])
        end = len(rules)
        for at, rule in enumerate(rules):
            if rule.conditions:
                continue
            if rule.refuses and (zone := self._default_zone(name, rules[:at])):
                self._open(zone, len(self._table.chains.get(zone, ())), calls, ACCEPT)
                return
            if rule.refuses or self._stands_for_default(rule, rules, at):
                self._open(name, at, calls, ACCEPT if is_last else RETURN)
                return
            if rule.target:
                self.follow(rule.target, (*calls, rule), is_last=is_last and rule.verdict == GOTO)
            if rule.verdict in (ACCEPT, GOTO):
                return
            if rule.verdict == RETURN:
                end = at
                break
        if is_last and self._table.policies.get(self._chain.name) == DROP:
            self._open(name, end, calls, ACCEPT)

    def _default_zone(self, name: str, rules: list[Rule]) -> str:
        """Return the chain of firewalld's default zone, if accepting at its end lifts no deny.

        firewalld 2 repeats the zone's default for each pair of interfaces. No rule may go between
        those, since firewalld finds its places in that chain by counting.
        """
        if not name.endswith(firewalld.DISPATCH):
            return ""
        called = (each.target for each in reversed(rules) if each.target and not each.conditions)
        zone = next((each for each in called if "_policy_" not in each), "")
        for at in (at for at, each in enumerate(rules) if zone and each.target == zone):
            is_ban = any(each.key not in (IN, OUT, DESTINATION) for each in rules[at].conditions)
            later = list(takewhile(lambda each: not each.refuses, rules[at + 1 :]))
            if is_ban or not self._verdicts(later) <= _HARMLESS:
                return ""
        return zone

    def _stands_for_default(self, call: Rule, rules: list[Rule], at: int) -> bool:
        """Return whether the node's rules belong before a call, and not in the called chain."""
        if call.target == USER_CHAIN or (before := self._before_default(call.target)) is None:
            return False
        if self._other_callers(call):
            return self._verdicts(before) <= _HARMLESS
        only_logs = all(each.verdict == LOG or self._is_ours(each) for each in before)
        return only_logs and self._verdicts(rules[at + 1 :]) <= _HARMLESS

    def _before_default(self, name: str) -> list[Rule] | None:
        """Return the rules before a chain's default, which its last rule may call; None if none."""
        before: list[Rule] = []
        for _ in range(DEPTH_MAX):
            rules = self._table.chains.get(name, [])
            for at, rule in enumerate(rules):
                if rule.refuses and not rule.conditions:
                    return before + rules[:at]
            if not rules or rules[-1].conditions:
                break
            before += rules[:-1]
            name = rules[-1].target
        return None

    def _open(self, name: str, at: int, calls: tuple[Rule, ...], verdict: str) -> None:
        chain, bridge, rules = self._chain, self._overlay.bridge, self._table.chains.get(name, [])
        self.plan.drops = True
        wanted = _conditions(chain, bridge)
        if others := [other for call in calls for other in self._other_callers(call)]:
            self.plan.shared.append(name)
            if chain.family == BRIDGE or self._take_bridged(others):
                return
            wanted = {"within": (*wanted["in"], *wanted["out"])}
        elif self._guards_dockers_ports(calls):
            # nft's match of DNAT would make a table of iptables unreadable for Docker
            if not (chain.is_iptables and self._table.listed_by_nft):
                wanted["untranslated"] = (*wanted["out"], UNTRANSLATED)
            wanted["out"] += (UNMARKED,)
        new = tuple(Rule(each, verdict, comment=self._comment(key)) for key, each in wanted.items())
        self.plan.openings.append(Edit(name, self._before_logs(rules, at), new))
        if late := [each for each in rules[at + 1 :] if each.refuses and each.conditions]:
            reached = {each.conditions for each in rules[:at] if each.refuses}
            self.plan.unreached += (each for each in late if each.conditions not in reached)

    def _guards_dockers_ports(self, calls: Iterable[Rule]) -> bool:
        """Return whether a default is one that Docker does not lift for its own bridges."""
        chain = self._chain
        if not self._overlay.has_docker or chain.family == BRIDGE or chain.is_firewalld:
            return False
        return not chain.is_iptables or any(call.target == USER_CHAIN for call in calls)

    def _comment(self, name: str) -> str:
        text = mark(self._overlay.bridge)
        return text if self._chain.is_iptables else name and f"{text} {name}"

    def _before_logs(self, rules: list[Rule], default: int) -> int:
        """Return the index of the first of the rules that only log what the default drops."""
        first = default
        for at in reversed(range(default)):
            if not (verdicts := self._verdicts([rules[at]])) <= {LOG}:
                break
            first = at if verdicts else first
        return first

    def _verdicts(self, rules: Sequence[Rule]) -> set[str]:
        """Return the verdicts of others' rules, and of the chains that they call."""
        targets = {each.target for each in rules if each.target}
        called = {name for each in targets for name in reachable(self._table, each)}
        return {
            rule.verdict
            for each in (rules, *(self._table.chains.get(name, ()) for name in called))
            for rule in each
            if not (rule.verdict == JUMP and rule.target in self._table.chains)
            and not self._is_ours(rule)
        }

    def _is_ours(self, rule: Rule) -> bool:
        return _is_marked(rule) or _is_ours(rule, self._chain, self._overlay.bridge)

    @cached_property
    def _callers(self) -> dict[str, list[Rule]]:
        """The calls of each chain; those under "" may lead to any."""
        found = defaultdict[str, list[Rule]](list)
        for rule in self._table:
            if rule.verdict in (JUMP, GOTO):
                found[rule.target].append(rule)
        return found

    def _other_callers(self, call: Rule) -> list[Rule]:
        """List the rules that share the chain which ``call`` calls."""
        callers = (*self._callers[call.target], *self._callers[""])
        return [each for each in callers if not self._is_same_path(each, call)]

    def _is_same_path(self, rule: Rule, call: Rule) -> bool:
        # firewalld 1 lists the interfaces of its default zone before it sends all others there
        is_zone = call.chain.endswith("_ZONES") and all(
            each.key in (IN, OUT) for each in rule.conditions
        )
        return rule.chain == call.chain and (is_zone or not rule.conditions)

    def _take_bridged(self, calls: list[Rule]) -> bool:
        """Return whether packets between containers may take any of these calls."""
        forwarding = reachable(self._table, self._chain.name)
        both = msgspec.structs.replace(self._overlay, with_ipv6=True)
        flows = [each for each in self._chain.flows(both) if len(each.ends) > 1]
        return any(flow.match(each) for each in calls if each.chain in forwarding for flow in flows)
