"""Describes policies, their rules and their decisions in words, for operators. Sans-IO.

In a policy's YAML, indentation alone decides whether two selectors mean "and" or "or", which is
easy to get wrong. These descriptions therefore spell out the parsed meaning, not the source text.
"""

from __future__ import annotations

from collections.abc import Iterable

from weftnet.policy.rules.evaluator import Reason, Verdict
from weftnet.policy.rules.labels import IN, NAME_LABEL, Selector
from weftnet.policy.rules.model import (
    Action,
    Block,
    Direction,
    Domains,
    NamedPort,
    Peer,
    PodSelector,
    Policy,
    Port,
    PortRange,
    Rule,
)

_ACTIONS = {Action.ACCEPT: "allow", Action.DENY: "deny", Action.PASS: "leave to the next tier"}


def describe_pods(chosen: PodSelector) -> str:
    """Describe the pods that a selector matches, such as ``pods app=web in shop``."""
    pods = f"pods {chosen.pods}" if chosen.pods.requirements else "all pods"
    if chosen.namespace:
        return f"{pods} in {chosen.namespace}"
    if not chosen.namespaces.requirements:
        return f"{pods} of all namespaces" if chosen.pods.requirements else pods
    return f"{pods} in {_describe_namespaces(chosen.namespaces)}"


def _describe_namespaces(chosen: Selector) -> str:
    first, *others = chosen.requirements
    if not others and (first.key, first.operator) == (NAME_LABEL, IN):
        return " and ".join(first.values)
    return f"namespaces {chosen}"


def describe_rule(rule: Rule, direction: Direction) -> str:
    """Describe a rule, such as ``allow from pods app=web in shop, on TCP 80``."""
    preposition = "from" if direction is Direction.INGRESS else "to"
    text = f"{_ACTIONS[rule.action]} {preposition} {_describe_peers(rule.peers)}"
    return text if rule.ports is None else f"{text}, on {_describe_ports(rule.ports)}"


def _describe_peers(peers: tuple[Peer, ...] | None) -> str:
    if peers is None:
        return "everybody"
    return " or ".join(map(_describe_peer, peers)) or "nobody"


def _describe_peer(peer: Peer) -> str:
    if isinstance(peer, Domains):
        return " or ".join(peer.patterns)
    return (peer.text or "no address") if isinstance(peer, Block) else describe_pods(peer)


def _describe_ports(ports: tuple[Port, ...]) -> str:
    found: dict[str, list[str]] = {}
    for each in ports:
        if isinstance(each, NamedPort):
            found.setdefault(f"{each.protocol} port".lstrip(), []).append(f"{each.name}")
        else:
            found.setdefault(each.protocol, []).append(describe_range(each))
    return " and ".join(f"{kind} {', '.join(texts)}" for kind, texts in found.items()) or "no port"


def describe_range(ports: PortRange) -> str:
    """Describe a range of ports, such as ``80``, ``8000-8010`` or ``(all)``."""
    if ports.is_all:
        return "(all)"
    return str(ports.first) if ports.first == ports.last else f"{ports.first}-{ports.last}"


def describe_verdict(verdict: Verdict) -> str:
    """Return why one end allows or denies a connection."""
    match verdict.reason:
        case Reason.NOT_A_POD:
            return "it is not a pod, so no policy protects it"
        case Reason.OWN_NODE:
            return "a pod and its own node always reach each other"
        case Reason.ITSELF:
            return "a pod always reaches itself"
        case Reason.UNKNOWN_POD:
            return f"the API server does not show it, and {_join(verdict.policies)} may select it"
        case Reason.NO_RULE:
            is_single = len(verdict.policies) == 1
            verb, rules = ("isolates", "its rules") if is_single else ("isolate", "their rules")
            return f"{_join(verdict.policies)} {verb} it, and none of {rules} matches"
        case Reason.RULE | Reason.UNATTRIBUTED if verdict.policy and verdict.rule:
            name = f' "{verdict.rule.name}"' if verdict.rule.name else ""
            text = describe_rule(verdict.rule, verdict.direction)
            if verdict.reason is Reason.UNATTRIBUTED:
                text += "; the other end may be such a pod, so it is denied"
            return f"rule {verdict.rule.number}{name} of {verdict.policy}: {text}"
        case _:
            return "no rule matches" if verdict.policies else "no policy selects it"


def _join(policies: Iterable[Policy]) -> str:
    return " and ".join(map(str, policies))
