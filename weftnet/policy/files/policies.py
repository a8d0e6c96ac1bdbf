"""Reads NetworkPolicies and ClusterNetworkPolicies from manifests. Sans-IO.

The parsers are those of a running node. A node lets a part that it does not understand allow
nothing. Here such a part is refused, because the author of a file can still correct it.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from weftnet.policy.files.documents import FieldError, Path
from weftnet.policy.files.metadata import Object
from weftnet.policy.files.schema import decode
from weftnet.policy.rules import cluster_policy, network_policy
from weftnet.policy.rules.model import Direction, Policy

#: A callback for a note about a field that is valid, but may not do what its author expects.
Remark = Callable[[Path, str], None]


def read_network_policy(given: Object, remark: Remark) -> Policy:
    """Read a NetworkPolicy.

    Raises:
        FieldError: a field is not known, has the wrong type, or is not understood.
    """
    spec = decode(given.spec, network_policy.Spec, ("spec",))
    policy = network_policy.convert(network_policy.NetworkPolicy(given.metadata, spec))
    if policy.problem:
        raise _first_problem(policy)
    for direction, rules in ((Direction.INGRESS, spec.ingress), (Direction.EGRESS, spec.egress)):
        if direction not in policy.rules and (rules or (rules == [] and not spec.policy_types)):
            remedy = f"policyTypes has to name {direction.title()}"
            remark(("spec", direction), f"it has no effect, and {direction} stays open; {remedy}")
    return policy


def read_cluster_policy(given: Object, remark: Remark) -> Policy:
    """Read a ClusterNetworkPolicy.

    A cluster can have a policy that its nodes do not understand, since the CRD does not catch every
    mistake. So an exported policy, which has a UID, only gets a note for that.

    Raises:
        FieldError: a field is not known, has the wrong type, or is not understood.
    """
    spec = decode(given.spec, cluster_policy.ClusterSpec, ("spec",))
    if (given.spec or {}).get("priority") is None:
        raise FieldError(("spec", "priority"), "it is missing")
    policy = cluster_policy.convert(cluster_policy.ClusterNetworkPolicy(given.metadata, spec))
    if policy.problem:
        problem = _first_problem(policy)
        if not given.metadata.uid:
            raise problem
        remark(problem.path, f"{problem.reason}; nodes do not understand this, and fail closed")
    return policy


def _first_problem(policy: Policy) -> FieldError:
    """Return an error for the first part of a policy that a node would not understand."""
    where, _, reason = policy.problem.partition(": ")
    steps = re.findall(r"\w+", where)
    path = tuple(int(step) if step.isdecimal() else step for step in steps)
    return FieldError(path, reason.partition("; spec.")[0])
