"""Limits on the nftables rules and sets that the policies of one namespace may use. Sans-IO.

A node installs all its policies in one transaction, and new pods wait for it before they start. The
limits keep that transaction to a few seconds, whatever policies one namespace contains.

Only policies that select pods of this node are counted. All ClusterNetworkPolicies together count
as one namespace. IPv4 and IPv6 are counted separately, so a policy that fits does not stop fitting
when its pods get IPv6 addresses too.

Ref: docs/reference/policy.md#limits.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.policy.rules.model import Action, Policy, Rule, Tier

RULES_MAX: Final = 50_000
SETS_MAX: Final = 2_000
ELEMENTS_MAX: Final = 200_000
#: A rule may select all pods, so the limit on set elements grows by this number for each pod.
ELEMENTS_PER_POD: Final = 5
#: The limits of the whole node, as a multiple of the limits of one namespace.
NODE_SHARES: Final = 3


class Size(msgspec.Struct, frozen=True):
    """The size of a policy: its number of nftables rules, and the number of elements in each set.

    The keys of ``sets`` only serve to recognise a set that several policies share.
    """

    rules: int
    sets: Mapping[object, int]


@dataclass(slots=True)
class _Account:
    """The resources that a group of policies uses. A set that they share is counted once."""

    elements_max: int
    shares: int = 1
    rules: int = 0
    elements: int = 0
    sets: set[object] = field(default_factory=set)

    def with_policy(self, size: Size) -> dict[str, tuple[int, int]]:
        """Return each resource's use and limit, as they would be with one more policy."""
        new = [count for key, count in size.sets.items() if key not in self.sets]
        return {
            "nftables rules": (self.rules + size.rules, RULES_MAX * self.shares),
            "sets": (len(self.sets) + len(new), SETS_MAX * self.shares),
            "set elements": (self.elements + sum(new), self.elements_max * self.shares),
        }

    def add(self, size: Size) -> str:
        """Add a policy and return "". If it does not fit, return the exceeded limit as text."""
        amounts = self.with_policy(size)
        for name, (amount, limit) in amounts.items():
            if amount > limit:
                return f"{limit:,} {name}"
        self.rules, _, self.elements = (amount for amount, _ in amounts.values())
        self.sets.update(size.sets)
        return ""

    def share(self, size: Size) -> float:
        """Return the highest ratio of use to limit, as it would be with one more policy."""
        return max(amount / limit for amount, limit in self.with_policy(size).values())


def elements_max(pod_count: int) -> int:
    """Return one namespace's limit of set elements in a cluster with ``pod_count`` pods."""
    return ELEMENTS_MAX + ELEMENTS_PER_POD * pod_count


def over_limits(sizes: Iterable[tuple[Policy, Size]], pod_count: int) -> dict[str, str]:
    """Return the policies that do not fit, each with the reason.

    Within a namespace, small policies are admitted first. On the node, ClusterNetworkPolicies are
    admitted first, and then the namespaces that use the least. The result therefore does not depend
    on the order in which policies were created, and is the same after a restart.
    """
    refused: dict[str, str] = {}
    accounts: dict[str, _Account] = {}
    admitted: list[tuple[Policy, Size]] = []
    empty = _Account(elements := elements_max(pod_count))
    for policy, size in sorted(sizes, key=lambda each: (empty.share(each[1]), each[0].order)):
        if exceeded := accounts.setdefault(policy.namespace, _Account(elements)).add(size):
            owner = "the policies of its namespace" if policy.namespace else "all of this kind"
            refused[str(policy)] = f"with it, {owner} need more than {exceeded} on this node"
        else:
            admitted.append((policy, size))
    used = {name: (bool(name), each.share(Size(0, {})), name) for name, each in accounts.items()}
    node = _Account(elements, NODE_SHARES)
    for policy, size in sorted(admitted, key=lambda each: used[each[0].namespace]):
        if exceeded := node.add(size):
            refused[str(policy)] = f"with it, all policies need more than {exceeded} on this node"
    return refused


def closed(policy: Policy, reason: str) -> Policy:
    """Return the fail-closed policy that replaces a policy which cannot be installed.

    A NetworkPolicy still isolates its pods, but allows nothing. A ClusterNetworkPolicy denies all.
    """
    rules = () if policy.tier is Tier.NETWORK else (Rule(1, Action.DENY),)
    problem = f"it is not installed, and allows nothing: {reason}"
    return replace(policy, rules=dict.fromkeys(policy.rules, rules), problem=problem)
