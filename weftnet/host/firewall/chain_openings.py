"""Plans where the node's accept rules go in another program's firewall table. Sans-IO.

The rules, called *openings*, go just before each *default*: the policy or unconditional rule that
drops whatever is left (:mod:`weftnet.host.firewall.chain_analysis`). The operator's explicit denies
come before the openings, so they stay in effect. Rules that only log what the default is about to
drop come after the openings. In a base chain, an opening accepts. In a called chain it returns, so
that the caller's later denies stay in effect too.

A called chain may be *shared*, which means that another rule also jumps to it, for example from
INPUT or from a ban list. The openings must not let through the packets of those other callers. If
the shared chain has no denies, the openings therefore go before the jump instead of into the chain.
If it has denies, the openings match only traffic between containers, and are left out if that
traffic could also come from the other callers.

A default also blocks the ports that Docker publishes for its own bridges, unless Docker's accept
rules come before it. The openings then exclude the published ports of containers on the overlay, so
that the default blocks those too.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import Final

import msgspec

from weftnet.host.firewall.chain_analysis import BRIDGE, DEPTH_MAX, Chain, reachable
from weftnet.host.firewall.chain_flows import PORTS, Overlay
from weftnet.host.firewall.chain_rules import (
    ACCEPT,
    BRIDGE_IN,
    BRIDGE_OUT,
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
from weftnet.host.firewall.docker_rules import ACCEPTING_CHAINS, USER_CHAIN

_MARK: Final = "weft "
#: Verdicts that never keep a packet from being accepted.
_HARMLESS: Final = frozenset({"", LOG, ACCEPT})


class Edit(msgspec.Struct, frozen=True):
    """A change of one chain: insert ``new`` before the rule at index ``at``, and delete ``old``."""

    chain: str
    at: int = 0
    new: tuple[Rule, ...] = ()
    old: tuple[Rule, ...] = ()


class Plan(msgspec.Struct):
    """The openings that let the overlay's traffic past the defaults of a base chain.

    ``drops`` is true if the chain has a default. ``openings`` are the rules to insert. ``shared``
    names the shared chains, whose default cannot be bypassed for all traffic. ``unreached`` are
    denies that come after a default, so that no packet reaches them.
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
    """Return the edits after which the node's rules in ``table`` are exactly ``openings``."""
    wanted = {each.chain: each for each in openings}
    found = []
    for name, rules in table.chains.items():
        ours = [at for at, rule in enumerate(rules) if _is_ours(rule, chain, bridge)]
        edit = wanted.get(name, Edit(name))
        old = tuple(rules[at] for at in ours)
        # Tolerate accept rules between our rules and the default. Otherwise two programs that both
        # want their rules directly before the default would keep moving them forever.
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
    # ebtables has no comments, and ebtables-save loses those that nft wrote. So in the bridge
    # family our rules are marked by a redundant second condition, which nobody else would write.
    if chain.is_legacy:
        return {"": (condition(BRIDGE_IN, bridge), condition(BRIDGE_OUT, bridge))}
    return {
        "out": (condition(IN, bridge, negated=True), condition(OUT, PORTS)),
        "in": (condition(IN, PORTS), condition(OUT, bridge, negated=True)),
    }


class _Planner:
    """Finds the defaults by following the path of a packet that matches no condition."""

    def __init__(self, chain: Chain, table: Table, overlay: Overlay) -> None:
        self._chain, self._table, self._overlay = chain, table, overlay
        self._followed: set[str] = set()
        self.plan = Plan()

    def follow(self, name: str, calls: tuple[Rule, ...], *, is_last: bool) -> None:
        """Follow the chain ``name``, which is reached by the jumps in ``calls``.

        ``is_last`` is true if the base chain's policy applies directly after this chain.
        """
        if name in self._followed or len(calls) > DEPTH_MAX:
            return
        self._followed.add(name)
        rules = self._table.chains.get(name, [])
        end = len(rules)
        for at, rule in enumerate(rules):
            if rule.conditions:
                continue
            if rule.refuses or self._opens_before_call(rule, rules, at):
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

    def _opens_before_call(self, call: Rule, rules: list[Rule], at: int) -> bool:
        """Return whether the node's rules belong before a call, and not in the called chain."""
        if call.target == USER_CHAIN or (before := self._before_default(call.target)) is None:
            return False
        if self._other_callers(call):
            return self._verdicts(before) <= _HARMLESS
        only_logs = all(each.verdict == LOG or self._is_ours(each) for each in before)
        return only_logs and self._verdicts(rules[at + 1 :]) <= _HARMLESS

    def _before_default(self, name: str) -> list[Rule] | None:
        """Return the rules that come before a chain's default, or None if it has no default.

        The default may be in another chain, to which the last rule of this chain jumps.
        """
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
            if chain.family == BRIDGE or self._matches_bridged(others):
                return
            wanted = {"within": (*wanted["in"], *wanted["out"])}
        elif self._guards_dockers_ports(calls, rules[:at]):
            # If nft has to edit this iptables table, omit the DNAT match. In nft's form, that match
            # would make the table unreadable for Docker.
            if not (chain.is_iptables and self._table.listed_by_nft):
                wanted["untranslated"] = (*wanted["out"], UNTRANSLATED)
            wanted["out"] += (UNMARKED,)
            if chain.is_early and "untranslated" in wanted:  # no connection has the mark yet
                del wanted["out"]
        new = tuple(Rule(each, verdict, comment=self._comment(key)) for key, each in wanted.items())
        self.plan.openings.append(Edit(name, self._before_logs(rules, at), new))
        if late := [each for each in rules[at + 1 :] if each.refuses and each.conditions]:
            reached = {each.conditions for each in rules[:at] if each.refuses}
            self.plan.unreached += (each for each in late if each.conditions not in reached)

    def _guards_dockers_ports(self, calls: Iterable[Rule], before: list[Rule]) -> bool:
        """Return whether the default also blocks the published ports of Docker's own bridges.

        ``calls`` lead to the default's chain, in which the rules ``before`` precede the default.
        """
        chain = self._chain
        if not self._overlay.has_docker or chain.family == BRIDGE:
            return False
        passed = list(before)
        for call in calls:
            callers = self._table.chains[call.chain]
            passed += callers[: callers.index(call)]
        return not any(each.target in ACCEPTING_CHAINS for each in passed)

    def _comment(self, name: str) -> str:
        text = mark(self._overlay.bridge)
        return text if self._chain.is_iptables else name and f"{text} {name}"

    def _before_logs(self, rules: list[Rule], default: int) -> int:
        """Return the index at which the logging rules just before the default begin."""
        first = default
        for at in reversed(range(default)):
            if not (verdicts := self._verdicts([rules[at]])) <= {LOG}:
                break
            first = at if verdicts else first
        return first

    def _verdicts(self, rules: Sequence[Rule]) -> set[str]:
        """Return the verdicts in ``rules`` and in the chains they call, ignoring our own rules."""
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
        """The rules that jump to each chain. The key "" has the jumps with an unknown target."""
        found = defaultdict[str, list[Rule]](list)
        for rule in self._table:
            if rule.verdict in (JUMP, GOTO):
                found[rule.target].append(rule)
        return found

    def _other_callers(self, call: Rule) -> list[Rule]:
        """List the other rules that may jump to the same chain as ``call``."""
        callers = (*self._callers[call.target], *self._callers[""])
        return [each for each in callers if each.chain != call.chain or each.conditions]

    def _matches_bridged(self, calls: list[Rule]) -> bool:
        """Return whether packets between containers may take any of these calls."""
        forwarding = reachable(self._table, self._chain.name)
        both = msgspec.structs.replace(self._overlay, with_ipv6=True)
        flows = [each for each in self._chain.flows(both) if len(each.ends) > 1]
        return any(flow.match(each) for each in calls if each.chain in forwarding for flow in flows)
