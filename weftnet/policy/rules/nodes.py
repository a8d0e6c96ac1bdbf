"""The ``nodes`` peer of ClusterNetworkPolicies, and traffic from a pod to its own node. Sans-IO.

A ``nodes`` peer matches the addresses of the Nodes that it selects.

By default, a pod can reach its own node whatever the policies say about addresses. Only a rule with
a ``nodes`` peer can deny that, because the purpose of such rules is to isolate pods from hosts.

A host has more addresses than its Node object lists, and the kubelet listens on all of them. So a
rule that selects the pod's own Node matches every address of that host. A rule that has that
Node's address under ``except`` matches none of them. DNS is the exception: for port 53 only the
packet's destination address is compared, because a node-local DNS cache listens on one of the
unlisted addresses.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from msgspec.structs import replace

from weftnet.base.ip import Family
from weftnet.policy.rules.addresses import number_of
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
)

DNS_PORT: Final = 53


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
    """Return those of a pod's egress policies that apply to connections to its own node.

    A NetworkPolicy always allows these connections. So if the pod has a NetworkPolicy, only the
    Admin tier applies. The result is empty unless one of the policies has a ``nodes`` peer.
    """
    isolated = any(each.tier is Tier.NETWORK for each in policies)
    applicable = tuple(each for each in policies if each.tier is Tier.ADMIN or not isolated)
    return applicable if any(map(selects_nodes, applicable)) else ()


def denying_only_nodes(policy: Policy) -> Policy:
    """Adapt a policy for traffic to the pod's own node: Deny rules keep only ``nodes`` peers."""
    return _with_egress(policy, map(_denying_only_nodes, policy.rules[Direction.EGRESS]))


def judge_own_host(block: Block, node_address: str, family: Family) -> bool | None:
    """Return True if a block matches all addresses of the pod's own host, False if it matches none.

    Return None if each address must be looked up in the block individually.
    """
    judged = block.judge_host(node_address, family)
    return None if judged and block.nodes is None else judged


def _denying_only_nodes(rule: Rule) -> Rule:
    if rule.action is not Action.DENY:
        return rule
    return replace(rule, peers=tuple(filter(_is_nodes, rule.peers or ())))


def _with_egress(policy: Policy, rules: Iterable[Rule]) -> Policy:
    return replace(policy, rules={**policy.rules, Direction.EGRESS: tuple(rules)})


def _is_nodes(peer: Peer) -> bool:
    return isinstance(peer, Block) and peer.nodes is not None
