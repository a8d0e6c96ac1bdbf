"""Reads a NetworkPolicy from a manifest, and refuses it if the API server would. Sans-IO.

A running node needs no such validation. It reads only what the API server has already accepted, and
refuses nothing (:mod:`weftnet.policy.rules.network_policy`).

Ref: Kubernetes, pkg/apis/networking/validation/validation.go.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

import msgspec

from weftnet.policy.files.documents import FieldError, Path
from weftnet.policy.files.formats import (
    check_port,
    check_protocol,
    check_selector,
    parse_cidr,
    quoted,
)
from weftnet.policy.files.metadata import Object
from weftnet.policy.files.schema import decode
from weftnet.policy.rules.model import Direction, Policy
from weftnet.policy.rules.network_policy import (
    EgressRule,
    IngressRule,
    IpBlock,
    NetworkPolicy,
    Spec,
    convert,
)

#: A callback for a note about a field that is valid, but may not do what its author expects.
Remark = Callable[[Path, str], None]


def read_network_policy(given: Object, remark: Remark) -> Policy:
    """Read and check a NetworkPolicy.

    Raises:
        FieldError: the API server would refuse it.
    """
    if given.status is not None and not given.is_stored:
        raise FieldError(("status",), "there is no such field since Kubernetes 1.28")
    spec = decode(given.spec, Spec, ("spec",))
    check_selector(spec.pod_selector, ("spec", "podSelector"))
    if len(spec.policy_types or ()) > len(Direction):
        raise FieldError(("spec", "policyTypes"), "it may have Ingress and Egress, and no more")
    written: dict[Direction, Sequence[IngressRule | EgressRule] | None]
    written = {Direction.INGRESS: spec.ingress, Direction.EGRESS: spec.egress}
    for direction, rules in written.items():
        for number, rule in enumerate(rules or ()):
            _check_rule(rule, ("spec", direction, number), is_stored=given.is_stored)
    policy = _convert(given, spec)
    for direction, rules in written.items():
        if direction not in policy.rules and (rules or (rules == [] and not spec.policy_types)):
            # these rules have no effect, but the API server validates them anyway
            _convert(given, msgspec.structs.replace(spec, policy_types=[direction.title()]))
            remedy = f"policyTypes has to name {direction.title()}"
            remark(("spec", direction), f"it has no effect, and {direction} stays open; {remedy}")
    return policy


def first_problem(policy: Policy) -> FieldError:
    """Return an error for the first part of a policy that a node would not understand."""
    where, _, reason = policy.problem.partition(": ")
    steps = re.findall(r"\w+", where)
    path = tuple(int(step) if step.isdecimal() else step for step in steps)
    return FieldError(path, reason.partition("; spec.")[0])


def _convert(given: Object, spec: Spec) -> Policy:
    policy = convert(NetworkPolicy(given.metadata, spec))
    if policy.problem:
        raise first_problem(policy)
    return policy


def _check_rule(rule: IngressRule | EgressRule, path: Path, *, is_stored: bool) -> None:
    for number, port in enumerate(rule.ports or ()):
        if port.protocol is not None:
            check_protocol(port.protocol, (*path, "ports", number, "protocol"))
        if port.port is not None:
            check_port(port.port, (*path, "ports", number, "port"))
        if port.end_port is not None:
            check_port(port.end_port, (*path, "ports", number, "endPort"))
    for number, peer in enumerate(rule.peers or ()):
        where = (*path, "from" if isinstance(rule, IngressRule) else "to", number)
        check_selector(peer.pod_selector, (*where, "podSelector"))
        check_selector(peer.namespace_selector, (*where, "namespaceSelector"))
        if peer.ip_block is not None:
            _check_block(peer.ip_block, (*where, "ipBlock"), is_stored=is_stored)


def _check_block(block: IpBlock, path: Path, *, is_stored: bool) -> None:
    network = parse_cidr(block.cidr, (*path, "cidr"), host_bits=is_stored)
    for number, text in enumerate(block.without or ()):
        where = (*path, "except", number)
        hole = parse_cidr(text, where, host_bits=is_stored)
        if hole.network_address not in network or hole.prefixlen <= network.prefixlen:
            raise FieldError(where, f"{quoted(text)} is not a strict subset of the cidr {network}")
