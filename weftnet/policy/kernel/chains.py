"""Translates network policies to nftables chains. Sans-IO.

Each policy becomes a chain, and each pod has an *entry chain* that jumps to the policies that
select the pod. A chain's name is a letter for its kind, followed by a hash of its content:

    i-…, e-…  entry chain for ingress or egress. It jumps to a-…. If NetworkPolicies select the pod,
              it then jumps to each of them, accepts packets from the pod to itself, and goes to
              x-…. Otherwise it jumps to each policy of the Baseline tier.
    a-…       the Admin tier. It jumps to each policy of that tier. A Pass rule returns.
    c-…       one policy. A matching rule accepts or goes to x-…. If no rule matches, it returns.
    x-…       a denial. It logs a sample of the packets, counts them, and drops them. In audit mode
              it accepts them instead.

The tiers are Admin, NetworkPolicy and Baseline, in the order of evaluation. A Pass rule must skip
the rest of its tier, but in nftables a chain cannot make its caller return. A policy's Pass rules
are therefore placed in the tier's chain, between the jumps to the policy's other rules.

Pods with the same policies share an entry chain. IPv4 and IPv6 have separate chains, unless the
rules are identical.

Ref: :mod:`weftnet.policy.rules.evaluator`, which must give the same results.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby, islice
from typing import Final

import msgspec

from weftnet.base.ip import Family
from weftnet.host.firewall.expressions import match
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.tables import SENDERS, name_for, name_in
from weftnet.policy.kernel.hosts import Hosts
from weftnet.policy.kernel.matches import DADDR, SADDR, Matcher
from weftnet.policy.kernel.parts import Parts, Path, Traffic
from weftnet.policy.rules.evaluator import denies_unattributed
from weftnet.policy.rules.model import Action, Direction, Policy, Port, Rule, Tier

#: The NFLOG group that receives a sample of the denied packets.
LOG_GROUP: Final = 6783
#: The set that has the pair (address, address) for each address of a selected local pod. A rule
#: compares source and destination with it to recognise a pod's packets to itself.
SELF_SET: Final = "self"
#: The set with the senders of recently denied packets.
LOGGED_SET: Final = "logged"
#: The kinds of a policy's counters.
ACCEPTED: Final = "accepted"
DENIED: Final = "denied"
AUDITED: Final = "audited"
_NAME_LEN_MAX: Final = 200
_COMMENT_LEN_MAX: Final = 120
_PREFIX_LEN_MAX: Final = 120
#: Maximum number of policies whose counters count one denial. The kernel accepts at most 128
#: expressions in a rule.
_COUNTED_MAX: Final = 100
_ACCEPT: Final[Command] = {"accept": None}
_DROP: Final[Command] = {"drop": None}
_RETURN: Final[Command] = {"return": None}
#: Rate limits of the log: for each sender, so that one cannot hide the others, and for each reason.
_SENDER_LIMIT: Final[Command] = {"limit": {"rate": 10, "burst": 50, "per": "second"}}
_REASON_LIMIT: Final[Command] = {"limit": {"rate": 100, "burst": 200, "per": "second"}}
_IS_FRAGMENT: Final[Command] = {
    "match": {"op": "==", "left": {"exthdr": {"name": "frag"}}, "right": True}
}
_IS_UNICAST: Final = match({"meta": {"key": "pkttype"}}, "other")


def counter_name(policy: Policy, what: str) -> str:
    """Return the name of a policy's counter of ACCEPTED, DENIED or AUDITED packets."""
    name = f"{policy.namespace}/{policy.name}" if policy.namespace else policy.name
    return f"{what}/{name}" if len(name) <= _NAME_LEN_MAX else name_for(what, name)


class Translation(msgspec.Struct, frozen=True):
    """The nftables rules of one policy for one kind of traffic.

    ``steps`` are the rules that go into the chain of the policy's tier: jumps, and Pass rules.
    ``parts`` has the chains and sets that they refer to. ``rules`` is the total number of rules in
    both. If ``uses_hosts`` is true, the translation is outdated when the hosts' addresses change.
    """

    steps: tuple[Command, ...]
    parts: Parts
    rules: int
    uses_hosts: bool


def translate(
    policy: Policy, traffic: Traffic, hosts: Hosts, *, audited: bool, rules_max: int
) -> Translation:
    """Translate a policy; stop early if it needs more than ``rules_max`` nftables rules."""
    parts = Parts()
    matcher = Matcher(traffic, hosts, parts)

    def lines(rules: Sequence[Rule]) -> Iterator[Command]:
        pooled, unpooled = matcher.pool(rules) if policy.tier is Tier.NETWORK else ([], rules)
        for each in pooled:
            verdict = _verdict(policy, rules[0], traffic, parts, audited=audited)
            yield {"expr": [*each, *verdict], "comment": f"{policy}, blocks"[:_COMMENT_LEN_MAX]}
        for rule in unpooled:
            verdict = _verdict(policy, rule, traffic, parts, audited=audited)
            comment = f"{policy}, {rule.name}"[:_COMMENT_LEN_MAX]
            for each in matcher.matches(rule):
                yield {"expr": [*each, *verdict], "comment": comment}
            if denial := denies_unattributed(rule, policy.tier, traffic.path.direction):
                for each in matcher.matches_unattributed(denial):
                    verdict = _verdict(policy, denial, traffic, parts, audited=audited)
                    yield {"expr": [*each, *verdict], "comment": comment}

    steps: list[Command] = []
    count = 0
    numbered = _numbered(policy, traffic.path)
    for passes, rules in groupby(numbered, lambda rule: rule.action is Action.PASS):
        found = list(islice(lines(list(rules)), max(0, rules_max + 1 - count)))
        count += len(found)
        if passes:
            steps += found
        elif found:
            steps.append({"expr": [{"jump": {"target": parts.add_chain("c", found)}}]})
    total = len(steps) + sum(len(each.rules) for each in parts.chains.values())
    return Translation(tuple(steps), parts, total, matcher.uses_hosts)


def _numbered(policy: Policy, path: Path) -> list[Rule]:
    """Return a policy's rules for one kind of traffic, each named by its number for comments.

    The rules of a NetworkPolicy have no order, so rules with the same ports are merged into one.
    """
    rules = policy.rules[path.direction]
    if policy.tier is not Tier.NETWORK:
        return [msgspec.structs.replace(each, name=f"rule {each.number}") for each in rules]
    by_ports: dict[frozenset[Port] | None, list[Rule]] = {}
    for rule in rules:
        by_ports.setdefault(None if rule.ports is None else frozenset(rule.ports), []).append(rule)
    return [_joined(each) for each in by_ports.values()]


def _joined(rules: list[Rule]) -> Rule:
    first, others = rules[0], len(rules) - 1
    name = f"rule {first.number}" + (f" and {others} more" if others else "")
    peers = tuple(peer for rule in rules for peer in rule.peers or ())
    is_open = any(rule.peers is None for rule in rules)
    return Rule(first.number, Action.ACCEPT, None if is_open else peers, first.ports, name)


def _verdict(
    policy: Policy, rule: Rule, traffic: Traffic, parts: Parts, *, audited: bool
) -> list[Command]:
    match rule.action:
        case Action.ACCEPT if traffic.path is Path.GROUPS:  # the counter is for connections only
            return [_ACCEPT]
        case Action.ACCEPT:
            parts.counters.add(name := counter_name(policy, ACCEPTED))
            return [{"counter": name}, _ACCEPT]
        case Action.DENY:
            return [_deny([policy], f"{policy}, {rule.name}", traffic, parts, audited=audited)]
        case Action.PASS:
            return [_RETURN if policy.tier is Tier.ADMIN else _ACCEPT]


def _deny(
    policies: Sequence[Policy], reason: str, traffic: Traffic, parts: Parts, *, audited: bool
) -> Command:
    """Add a chain that denies packets for this reason, and return the ``goto`` to that chain."""
    names = [counter_name(each, AUDITED if audited else DENIED) for each in policies]
    parts.counters.update(names)
    path, family = traffic.path, traffic.family
    parts.sets[senders := name_in(family, LOGGED_SET)] = SENDERS[family], frozenset()
    update = {"op": "update", "elem": SADDR[family], "set": f"@{senders}", "stmt": [_SENDER_LIMIT]}
    prefix = f"{'audit ' if audited else ''}{path.direction} {reason}"[:_PREFIX_LEN_MAX]
    verdict = _ACCEPT if audited else _DROP
    counters: list[Command] = [{"counter": name} for name in names] or [{"counter": None}]
    log: Command = {"log": {"group": LOG_GROUP, "prefix": prefix}}
    rules = [[{"set": update}, _REASON_LIMIT, log], [*counters, verdict]]
    # The bridge table also sees unicast for other pods, which the bridge floods. Do not log or
    # count those frames.
    if path is Path.GROUPS:
        rules.insert(0, [_IS_UNICAST, verdict])
    return {"goto": {"target": parts.add_chain("x", ({"expr": each} for each in rules))}}


def entry(
    policies: Sequence[tuple[Policy, Translation]], traffic: Traffic, audited: frozenset[Tier]
) -> tuple[str, Parts]:
    """Build the entry chain for pods that exactly these policies select; return name and parts."""
    parts, path, family = Parts(), traffic.path, traffic.family
    steps = {
        tier: [
            step
            for policy, translation in policies
            if policy.tier is tier
            for step in translation.steps
        ]
        for tier in Tier
    }
    rules: list[Command] = []
    if family is Family.IPV6 and any(each.tier not in audited for each, _ in policies):
        # Conntrack has reassembled all regular fragments. Any that remain could hide their ports
        # from a Deny rule.
        denial = _deny((), "nested or truncated fragment", traffic, parts, audited=False)
        rules.append({"expr": [_IS_FRAGMENT, denial]})
    if steps[Tier.ADMIN]:
        rules.append({"expr": [{"jump": {"target": parts.add_chain("a", steps[Tier.ADMIN])}}]})
    if network := [each for each, _ in policies if each.tier is Tier.NETWORK][:_COUNTED_MAX]:
        rules += steps[Tier.NETWORK]
        if path is not Path.GROUPS:
            ends = {"concat": [SADDR[family], DADDR[family]]}
            itself = match(ends, f"@{name_in(family, SELF_SET)}")
            rules.append({"expr": [itself, _ACCEPT], "comment": "to itself"})
        reason = f"NetworkPolicy {', '.join(f'{each.namespace}/{each.name}' for each in network)}"
        rules.append(
            {"expr": [_deny(network, reason, traffic, parts, audited=Tier.NETWORK in audited)]}
        )
    else:
        rules += steps[Tier.BASELINE]
    return parts.add_chain(_kind(path), rules), parts


def entry_of_unknown(traffic: Traffic, *, audited: bool) -> tuple[str, Parts]:
    """Build an entry chain that denies everything, for pods whose labels are not known yet."""
    parts = Parts()
    denial = _deny((), "pod not known yet", traffic, parts, audited=audited)
    return parts.add_chain(_kind(traffic.path), [{"expr": [denial]}]), parts


def _kind(path: Path) -> str:
    return "i" if path.direction is Direction.INGRESS else "e"
