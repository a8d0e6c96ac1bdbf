"""The peer ``nodes`` of ClusterNetworkPolicies, which stands for addresses of Nodes. Without I/O.

A pod always reaches its own node, whatever policies say about addresses. Only a rule that selects
Nodes can deny that, because isolating pods from their hosts is the purpose of such rules.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from weftnet.policy.rules.fields import merged
from weftnet.policy.rules.model import (
    Action,
    Block,
    Direction,
    Node,
    Peer,
    Policy,
    Rule,
    Tier,
    number_of,
)


def selects_nodes(policy: Policy) -> bool:
    """Return whether a rule of the policy has Nodes as peers."""
    rules = policy.rules.get(Direction.EGRESS, ())
    return any(_is_nodes(peer) for rule in rules for peer in rule.peers or ())


def with_addresses(policy: Policy, nodes: Collection[Node]) -> Policy:
    """Return a policy with the current addresses of the Nodes that it selects."""
    if not selects_nodes(policy):
        return policy

    def filled(peer: Peer) -> Peer:
        if not isinstance(peer, Block) or peer.nodes is None:
            return peer
        chosen = (node for node in nodes if peer.nodes.matches(node.labels))
        numbers = [number_of(address) for node in chosen for address in node.addresses]
        return replace(peer, ranges=tuple(merged((each, each) for each in numbers)))

    return _with_egress(
        policy,
        (
            rule if rule.peers is None else replace(rule, peers=tuple(map(filled, rule.peers)))
            for rule in policy.rules[Direction.EGRESS]
        ),
    )


def towards_own_node(policies: Collection[Policy]) -> tuple[Policy, ...]:
    """Reduce a pod's egress policies to what applies to connections to its own node.

    A NetworkPolicy allows these, so the Baseline tier is not evaluated after one.
    """
    isolated = any(each.tier is Tier.NETWORK for each in policies)
    applicable = [each for each in policies if each.tier is Tier.ADMIN or not isolated]
    if not any(map(selects_nodes, applicable)):
        return ()
    return tuple(
        _with_egress(each, map(_denying_only_nodes, each.rules[Direction.EGRESS]))
        for each in applicable
    )


def _denying_only_nodes(rule: Rule) -> Rule:
    if rule.action is not Action.DENY:
        return rule
    return replace(rule, peers=tuple(filter(_is_nodes, rule.peers or ())))


def _with_egress(policy: Policy, rules: Iterable[Rule]) -> Policy:
    return replace(policy, rules={**policy.rules, Direction.EGRESS: tuple(rules)})


def _is_nodes(peer: Peer) -> bool:
    return isinstance(peer, Block) and peer.nodes is not None
