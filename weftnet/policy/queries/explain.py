"""Implements ``weft policy explain``: may this pod connect to that one, and why? Sans-IO.

:mod:`weftnet.policy.queries.parties` describes how users name the two ends. A port is given as
``5432``, as ``53/udp``, by the name that the receiving pod or Service gives it, or as a protocol
(``udp``, ``icmp``). Without a port, the result lists all the ports that are allowed.

A query can stand for several concrete connections, its *cases*. Each case is evaluated separately,
and the results are then merged.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family
from weftnet.policy.files.records import Service, ServicePort
from weftnet.policy.queries.assumptions import Assumptions
from weftnet.policy.queries.cases import (
    CASES_MAX,
    Candidate,
    Case,
    common_families,
    distinct,
    find_cases,
)
from weftnet.policy.queries.cluster import Cluster, Member
from weftnet.policy.queries.explanation import Explanation, Outcome, SelectingPolicy, Side
from weftnet.policy.queries.parties import Party, find_party, some
from weftnet.policy.queries.ports import (
    ALL_PORTS,
    Ports,
    describe_ports,
    open_ports,
    parse_port,
    port_range,
)
from weftnet.policy.rules.describe import describe_pods, describe_rule, describe_verdict
from weftnet.policy.rules.evaluator import Connection, Rules, Verdict, decide
from weftnet.policy.rules.model import TCP, Direction, Policy, Tier

#: Maximum number of cases that a result shows.
_SHOWN_MAX: Final = 6
_AUDITED: Final = "denied, but passes in audit mode"


def explain(
    cluster: Cluster, source: str, destination: str = "", port: str = "", namespace: str = ""
) -> Explanation:
    """Explain whether ``source`` may reach ``destination``.

    Without a destination, list the policies that select ``source``. ``namespace`` is the default
    for an end that names no namespace.

    Raises:
        ConfigError: an end or the port is not known, or the query is too wide.
    """
    parties = [find_party(cluster, text, namespace) for text in (source, destination) if text]
    if not source or parties[0].domain:
        raise ConfigError(
            f"{source}: there is no such pod; only a destination can be a domain name"
        )
    assumptions = Assumptions(cluster, (each.members[0] for each in parties if each.is_assumed))
    if destination:
        result = _connections(cluster, assumptions, *parties, text=port)
    else:
        result = _selecting(cluster, assumptions, parties[0])
    assumed = [line for party in parties for line in party.assumed]
    notes = [line for party in parties for line in (*party.notes, *_in_host_network(party))]
    return replace(
        result,
        assumed=list(dict.fromkeys((*assumed, *result.assumed, *assumptions.lines()))),
        notes=list(dict.fromkeys((*notes, *result.notes, *cluster.notes))),
    )


def _in_host_network(party: Party) -> Iterator[str]:
    if names := some(each.pod.key for each in party.members if each.host_network):
        yield f"in the host's network, so policies see only the Node: {names}"


def _merged(subject: str, results: Sequence[Explanation]) -> Explanation:
    """Merge the results of several cases. If they differ, include examples of the differences."""
    firsts = {each.result: each for each in reversed(results)}
    if len(firsts) == 1:
        return replace(results[0], subject=subject)
    outcomes = {each.outcome for each in results}
    outcome = outcomes.pop() if len(outcomes) == 1 else Outcome.DEPENDS
    shown = sorted(results, key=lambda each: firsts[each.result] is not each)[:_SHOWN_MAX]
    result = "depends" if outcome is Outcome.DEPENDS else f"{outcome}, but the ports differ"
    hidden = len(results) - len(shown)
    notes = [f"cases that are not shown: {hidden}"] if hidden else []
    allowed = outcome is Outcome.ALLOWED
    return Explanation(subject, allowed, result, results[0].sides, outcome, shown, notes=notes)


def _of_families(subject: str, results: Mapping[Family, Sequence[Explanation]]) -> Explanation:
    """Merge the results of IPv4 and IPv6. If they differ, include the result of each family."""
    first, *_ = found = [
        _merged(f"{subject}, by {family}", of_family) for family, of_family in results.items()
    ]
    if len({frozenset(each.result for each in of_family) for of_family in results.values()}) == 1:
        return replace(first, subject=subject)
    outcome = first.outcome if first.outcome is found[-1].outcome else Outcome.DEPENDS
    result = f"{outcome}; IPv4 and IPv6 differ"
    return Explanation(subject, outcome is Outcome.ALLOWED, result, first.sides, outcome, found)


# --- one pod -------------------------------------------------------------------------------------


def _selecting(cluster: Cluster, assumptions: Assumptions, party: Party) -> Explanation:
    if not party.members:
        raise ConfigError(f"{party.name}: no pod has this address, so no policy selects it")
    members = distinct(cluster, party.members)
    if len(members) > CASES_MAX:
        raise ConfigError(f"{party.name}: these are more than {CASES_MAX} kinds of pods; name one")
    rules = cluster.rules(each.pod for each in members)
    found: dict[tuple[str, ...], Explanation] = {}
    for member in members:
        for direction in Direction:
            assumptions.check_subject(member, direction)
        of_pod = _of_pod(rules, member)
        found.setdefault(
            tuple(each.policy for side in of_pod.sides for each in side.policies), of_pod
        )
    first, *others = found.values()
    if not others:
        return replace(first, subject=party.name)
    result = f"its pods have {len(found)} different sets of policies"
    return replace(first, subject=party.name, result=result, cases=[first, *others][:_SHOWN_MAX])


def _of_pod(rules: Rules, member: Member) -> Explanation:
    sides, audited = [], rules.audited_tiers(member.pod.namespace)
    for direction in Direction:
        policies = () if member.host_network else rules.selecting(member.pod, direction)
        isolated = any(policy.tier is Tier.NETWORK for policy in policies)
        reason = "except what a rule allows" if isolated else "except what a rule denies"
        if not policies:
            reason = "no policy selects it"
        considered = [_describe_policy(policy, direction) for policy in policies]
        is_audited = isolated and Tier.NETWORK in audited
        sides.append(Side(member.pod.key, direction, not isolated, reason, considered, is_audited))
    count = len({each.policy for side in sides for each in side.policies})
    result = f"{count} {'policy selects' if count == 1 else 'policies select'} it"
    return Explanation(member.pod.key, True, result, sides, Outcome.ALLOWED)


# --- two ends ------------------------------------------------------------------------------------


def _connections(
    cluster: Cluster, assumptions: Assumptions, source: Party, destination: Party, *, text: str
) -> Explanation:
    service = destination.service
    offered = _offered(service, text)
    cases: list[Case] = []
    results: dict[Family, list[Explanation]] = {}
    ports = set()
    for family in common_families(cluster, source, destination):
        for case in find_cases(cluster, source, destination, family):
            cases.append(case)
            targets = None if offered is None else _targets(offered, case.destination)
            if not text:
                results.setdefault(family, []).append(_open_ports(case, targets))
                assumptions.check_case(case, ALL_PORTS)
            elif port := _port(text, case.destination, targets):
                ports.add(port)
                results.setdefault(family, []).append(_one_port(case, *port))
                assumptions.check_case(case, port_range(port[0], port[1], port[1]))
    if not results:
        raise _no_port(text, destination, offered)
    subject, notes = f"{source.name} → {destination.name}", []
    reached = some(f"{protocol} {number or ''}".rstrip() for protocol, number in ports)
    if text and offered:
        subject += f", {offered[0].protocol} {offered[0].port}"
        notes.append(f"policies see the pod behind the Service, and its port {reached}")
    elif text:
        subject += f", {reached}"
    result = _of_families(subject, results)
    notes += (*result.notes, *_resolved(cases), *_problems(cases[0].rules))
    return replace(result, assumed=list(_of_cases(cluster, cases, destination)), notes=notes)


def _of_cases(cluster: Cluster, cases: Sequence[Case], destination: Party) -> Iterator[str]:
    if any(each.are_replicas for each in cases):
        yield "the two ends are different replicas"
    if destination.node:
        yield "the port is no NodePort or hostPort; policies see the pod behind those"
    is_guess = not cluster.is_live and not cluster.modes.own_node
    if is_guess and any(each.destination.end.is_node and each.rules.policies for each in cases):
        yield "POLICY_OWN_NODE is off; --policy-own-node assumes that it is on"
    if destination.service is not None and any(not each.source.member for each in cases):
        yield "the source keeps its address; a client that enters by another Node counts as that"


def _resolved(cases: Sequence[Case]) -> Iterator[str]:
    for source, other in ((each.source, each.destination) for each in cases[:_SHOWN_MAX]):
        if other.has_all_names and (other.end.names or other.end.pod is None):
            names = some(other.end.names) or "no allowed domain name"
            yield f"{source.name} has resolved {names} to {other.end.address}"


def _problems(rules: Rules) -> Iterator[str]:
    for policy in rules.policies:
        if policy.problem:
            yield f"a part of {policy} is not understood, and allows nothing: {policy.problem}"


def _offered(service: Service | None, text: str) -> list[ServicePort] | None:
    """Return the Service ports that a query means, or None if no port translation takes place."""
    if service is None or service.is_headless or not service.ports:
        return None
    if not text:
        return list(service.ports)
    protocol, port = parse_port(text)
    for each in service.ports:
        if (each.protocol, each.port) == (protocol, port) or (port and each.name == port):
            return [each]
    known = some(f"{each.port}/{each.protocol.lower()}" for each in service.ports)
    raise ConfigError(f"{text}: Service {service.key} has no such port; it has {known}")


def _targets(offered: Sequence[ServicePort], pod: Candidate) -> dict[ServicePort, int]:
    """Map each port of a Service to its target port on a pod. Skip names that the pod lacks."""
    named = () if pod.member is None else pod.member.pod.ports
    numbers = {(each.name, each.protocol): each.number for each in named}
    found = {}
    for each in offered:
        target = each.target_port
        if number := target if isinstance(target, int) else numbers.get((target, each.protocol)):
            found[each] = number
    return found


def _port(
    text: str, receiver: Candidate, targets: dict[ServicePort, int] | None
) -> tuple[str, int] | None:
    """Return protocol and number of the receiver's port; None if it has none of this name."""
    if targets is not None:
        return next(((each.protocol, number) for each, number in targets.items()), None)
    protocol, port = parse_port(text)
    if isinstance(port, int):
        return protocol, port
    named = () if receiver.member is None else receiver.member.pod.ports
    return next(((each.protocol, each.number) for each in named if each.name == port), None)


def _no_port(text: str, destination: Party, offered: list[ServicePort] | None) -> ConfigError:
    names = some(each.name for member in destination.members for each in member.pod.ports)
    name = offered[0].target_port if offered else text
    return ConfigError(
        f"{name}: the receiving pod has no port of this name; it has {names or 'no names'}"
    )


def _subject(case: Case) -> str:
    ends = (f"{each.name}{each.place}" for each in (case.source, case.destination))
    return ", ".join(filter(None, (" → ".join(ends), case.condition)))


def _one_port(case: Case, protocol: str, port: int) -> Explanation:
    decision = decide(case.rules, Connection(case.source.end, case.destination.end, protocol, port))
    sides = [
        _side(each.name, verdict, describe_verdict(verdict), is_plain=verdict.allowed)
        for each, verdict in ((case.source, decision.egress), (case.destination, decision.ingress))
    ]
    outcome = _outcome(decision.allowed, decision.passes)
    result = _AUDITED if outcome is Outcome.AUDITED else str(outcome)
    return Explanation(_subject(case), decision.allowed, result, sides, outcome)


def _open_ports(case: Case, targets: dict[ServicePort, int] | None) -> Explanation:
    """Explain on which ports a connection is allowed; for a Service, on which of its ports."""
    source, destination = case.source, case.destination
    if targets == {}:
        raise ConfigError(f"{destination.name} has none of the Service's ports by name")
    sample = decide(case.rules, Connection(source.end, destination.end, TCP, 1))
    sides = []
    allowed = passing = ALL_PORTS
    for own, other, verdict in (
        (source, destination, sample.egress),
        (destination, source, sample.ingress),
    ):
        ours, passes = open_ports(case.rules, verdict.direction, own.end, other.end)
        allowed, passing = allowed & ours, passing & passes
        is_uniform = ours in (0, ALL_PORTS)
        reason = describe_verdict(verdict) if is_uniform else f"only {describe_ports(ours)}"
        summary = replace(verdict, allowed=bool(ours), audited=passes != ours)
        sides.append(_side(own.name, summary, reason, is_plain=False))
    if targets is not None:
        allowed, passing = (_of_service(each, targets) for each in (allowed, passing))
    result = f"allowed: {describe_ports(allowed)}" if allowed else "denied"
    if passing != allowed:
        result += f"; passes in audit mode: {describe_ports(passing)}"
    outcome = _outcome(bool(allowed), bool(passing))
    return Explanation(_subject(case), bool(allowed), result, sides, outcome)


def _of_service(ports: Ports, targets: dict[ServicePort, int]) -> Ports:
    found = 0
    for each, number in targets.items():
        if ports & port_range(each.protocol, number, number):
            found |= port_range(each.protocol, each.port, each.port)
    return found


def _outcome(allowed: bool, passes: bool) -> Outcome:
    return Outcome.ALLOWED if allowed else Outcome.AUDITED if passes else Outcome.DENIED


def _side(name: str, verdict: Verdict, reason: str, *, is_plain: bool) -> Side:
    policies = () if is_plain else verdict.policies
    considered = [_describe_policy(policy, verdict.direction) for policy in policies]
    return Side(name, verdict.direction, verdict.allowed, reason, considered, verdict.audited)


def _describe_policy(policy: Policy, direction: Direction) -> SelectingPolicy:
    rules = [f"{rule.number}. {describe_rule(rule, direction)}" for rule in policy.rules[direction]]
    return SelectingPolicy(str(policy), describe_pods(policy.subject), rules)
