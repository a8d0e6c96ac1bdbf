"""Reads a ClusterNetworkPolicy from a manifest, and validates it against its CRD's schema. Sans-IO.

The schema does not catch every mistake: it accepts an unknown selector operator, for example.
Such a policy is accepted with a note for the user, and its faulty part allows nothing, as on a
running node.

Ref: kubernetes-sigs/network-policy-api 0.3.1, the experimental channel's definition.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import Final

import msgspec

from weftnet.policy.files.documents import FieldError, Path
from weftnet.policy.files.formats import check_port, parse_cidr, quoted
from weftnet.policy.files.metadata import Object
from weftnet.policy.files.network_policies import Remark, first_problem
from weftnet.policy.files.schema import Schema, decode
from weftnet.policy.rules.cluster_policy import (
    PRIORITY_MAX,
    TIERS,
    ClusterEgressRule,
    ClusterIngressRule,
    ClusterNetworkPolicy,
    ClusterPeer,
    ClusterProtocol,
    ClusterSpec,
    convert,
)
from weftnet.policy.rules.fields import LabelSelector
from weftnet.policy.rules.model import Action, Policy

#: Maximum length of each list.
_ITEMS_MAX: Final = 25
_RULE_NAME_LEN_MAX: Final = 100
_PODS: Final = ("namespaces", "pods")
_DESTINATIONS: Final = (*_PODS, "nodes", "networks", "domainNames")
_LABEL: Final = r"[a-zA-Z0-9]([-a-zA-Z0-9_]*[a-zA-Z0-9])?"
_DOMAIN_NAME: Final = re.compile(rf"(\*\.)?({_LABEL}\.)+{_LABEL}\.?")
_NAMED_PORT: Final = "destinationNamedPort"


def read_cluster_policy(given: Object, remark: Remark) -> Policy:
    """Read and check a ClusterNetworkPolicy.

    Raises:
        FieldError: the API server would refuse it.
    """
    spec = decode(given.spec, ClusterSpec, ("spec",), Schema.CUSTOM)
    for name in ("tier", "priority", "subject"):
        if (given.spec or {}).get(name) is None:
            raise FieldError(("spec", name), "it is missing")
    _check_choice(spec.tier, TIERS, ("spec", "tier"))
    if not 0 <= spec.priority <= PRIORITY_MAX:
        raise FieldError(("spec", "priority"), f"it is not between 0 and {PRIORITY_MAX}")
    _check_peer(spec.subject, _PODS, ("spec", "subject"))
    for direction, rules in (("ingress", spec.ingress), ("egress", spec.egress)):
        _check_rules(rules or (), ("spec", direction))
    for number, rule in enumerate(spec.egress or ()):
        for index, peer in enumerate(rule.peers or ()):
            _check_addresses(
                peer, ("spec", "egress", number, "to", index), is_stored=given.is_stored
            )
    policy = convert(ClusterNetworkPolicy(given.metadata, spec))
    if policy.problem:
        problem = first_problem(policy)
        remark(problem.path, f"{problem.reason}; nodes do not understand this, and fail closed")
    return policy


def _check_rules(rules: Sequence[ClusterIngressRule | ClusterEgressRule], path: Path) -> None:
    if rules:
        _check_length(rules, path)
    for number, rule in enumerate(rules):
        _check_rule(rule, (*path, number))


def _check_rule(rule: ClusterIngressRule | ClusterEgressRule, path: Path) -> None:
    _check_choice(rule.action, list(Action), (*path, "action"))
    if len(rule.name) > _RULE_NAME_LEN_MAX:
        raise FieldError((*path, "name"), f"it may have {_RULE_NAME_LEN_MAX} characters")
    name, allowed = (
        ("from", _PODS) if isinstance(rule, ClusterIngressRule) else ("to", _DESTINATIONS)
    )
    _check_length(rule.peers or (), (*path, name))
    peers = [
        _check_peer(each, allowed, (*path, name, number))
        for number, each in enumerate(rule.peers or ())
    ]
    if rule.protocols is None:
        return
    _check_length(rule.protocols, (*path, "protocols"))
    for number, each in enumerate(rule.protocols):
        where = (*path, "protocols", number)
        if _check_protocol(each, where) == _NAMED_PORT and (others := set(peers) - set(_PODS)):
            raise FieldError((*where, _NAMED_PORT), f"{min(others)} have no named ports")


def _check_peer(peer: ClusterPeer, allowed: Sequence[str], path: Path) -> str:
    """Check a peer or the subject, and return the name of its one field."""
    name = _only_field(peer, path, allowed)
    where = (*path, name)
    _check_selector(peer.namespaces or peer.nodes, where)
    if peer.pods is not None:
        if peer.pods.pod_selector is None:
            raise FieldError((*where, "podSelector"), "it is missing; {} selects all pods")
        _check_selector(peer.pods.pod_selector, (*where, "podSelector"))
        _check_selector(peer.pods.namespace_selector, (*where, "namespaceSelector"))
    return name


def _check_addresses(peer: ClusterPeer, path: Path, *, is_stored: bool) -> None:
    """Check ``networks`` and ``domainNames``. Neither list may have duplicates."""
    for name, texts in (("networks", peer.networks), ("domainNames", peer.domain_names)):
        if texts is None:
            continue
        _check_length(texts, (*path, name))
        for number, text in enumerate(texts):
            where = (*path, name, number)
            if text in texts[:number]:
                raise FieldError(where, f"{quoted(text)} appears twice")
            if name == "networks":
                parse_cidr(text, where, host_bits=is_stored)
            elif not is_stored and not _DOMAIN_NAME.fullmatch(text):
                reason = "is not a domain name; write it as example.org or *.example.org"
                raise FieldError(where, f"{quoted(text)} {reason}")


def _check_selector(selector: LabelSelector | None, path: Path) -> None:
    for number, each in enumerate((selector or LabelSelector()).match_expressions or ()):
        if not (each.key and each.operator):
            raise FieldError((*path, "matchExpressions", number), "it needs a key and an operator")


def _check_protocol(protocol: ClusterProtocol, path: Path) -> str:
    """Check an entry of ``protocols``, and return the name of its one field."""
    name = _only_field(protocol, path)
    transport = protocol.tcp or protocol.udp or protocol.sctp
    if transport is None:
        return name
    where = (*path, name, "destinationPort")
    if (port := transport.destination_port) is None:
        raise FieldError(where, "it is missing; all ports are range: {start: 1, end: 65535}")
    where = (*where, _only_field(port, where))
    if port.range is None:
        check_port(port.number or 0, where)
        return name
    check_port(port.range.start, (*where, "start"))
    check_port(port.range.end, (*where, "end"))
    if port.range.start >= port.range.end:
        raise FieldError(where, "start has to be less than end; one port is a number")
    return name


def _only_field(given: msgspec.Struct, path: Path, allowed: Sequence[str] = ()) -> str:
    """Return the name of the one field that is set."""
    values = dict(zip(given.__struct_encode_fields__, msgspec.structs.astuple(given), strict=True))
    allowed = allowed or list(values)
    found = [name for name, value in values.items() if value is not None]
    for name in found:
        if name not in allowed:
            raise FieldError(
                (*path, name), f"there is no such field; known are {', '.join(allowed)}"
            )
    if len(found) != 1:
        raise FieldError(path, f"it needs exactly one of {', '.join(allowed)}")
    return found[0]


def _check_choice(value: str, choices: Collection[str], path: Path) -> None:
    if value not in choices:
        raise FieldError(path, f"{quoted(value)} is none of {', '.join(choices)}")


def _check_length(items: Collection[object], path: Path) -> None:
    if not 1 <= len(items) <= _ITEMS_MAX:
        raise FieldError(path, f"it has {len(items)} entries, but needs 1 to {_ITEMS_MAX}")
