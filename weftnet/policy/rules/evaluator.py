"""Decides whether the network policies allow a connection, and by which rule. Sans-IO.

Both ends must allow a connection: the egress policies of its source, and the ingress policies of
its destination. Replies and ICMP errors of an allowed connection always pass. Each end is evaluated
in these steps, of which the last three are the *tiers*:

1. Traffic between a pod and its own node is allowed. For the exceptions, see
   :mod:`weftnet.policy.rules.nodes` and :mod:`weftnet.policy.rules.modes`.
2. Admin (ClusterNetworkPolicy): the policies that select the pod are tried in the order of their
   priorities. The first rule that matches decides. A Pass rule skips to the next tier.
3. Network (NetworkPolicy): if no policy selects the pod for this direction, the next tier decides.
   Otherwise the connection is allowed if any rule of these policies matches, or if the pod connects
   to itself. Every other connection is denied.
4. Baseline (ClusterNetworkPolicy): like Admin. If no rule matches, the connection is allowed.

An address is *unattributed* if it is in the pods' range, but no known pod or host has it. It may
belong to a pod with any labels, so it gets only the rights that every pod would get
(:func:`denies_unattributed`). If nothing but a pod can have it, it matches a selector of all pods.

The nftables rules (:mod:`weftnet.policy.kernel.compiler`) must give the same results.

Ref: Kubernetes, "Network Policies"; kubernetes-sigs/network-policy-api, API overview.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from enum import Enum, auto

import msgspec

from weftnet.base.ip import Family
from weftnet.policy.rules.addresses import Range, is_within, number_of
from weftnet.policy.rules.model import (
    ALL_PODS,
    PROTOCOLS,
    Action,
    Block,
    Direction,
    Domains,
    NamedPort,
    Namespaces,
    Node,
    Peer,
    Pod,
    PodSelector,
    Policy,
    PortRange,
    Rule,
    Tier,
    UnknownPod,
)
from weftnet.policy.rules.modes import Modes
from weftnet.policy.rules.nodes import (
    DNS_PORT,
    denying_only_nodes,
    judge_own_host,
    towards_own_node,
    with_addresses,
)


class End(msgspec.Struct, frozen=True):
    """One end of a connection.

    ``address`` is "" if it is not known, and ``pod`` is None if no pod has the address. ``is_node``
    means that this end is the host on which the pod at the other end runs. In that case,
    ``node_address`` is the address of the host's Node, if it is known. ``names`` are the domain
    names that the source has resolved to this destination, in the form of
    :func:`weftnet.policy.rules.model.canonical_name`.
    """

    address: str = ""
    pod: Pod | None = None
    is_node: bool = False
    node_address: str = ""
    names: tuple[str, ...] = ()

    @property
    def known_pod(self) -> Pod | None:
        """The pod at this end; None if there is none, or if its labels are not known."""
        return None if isinstance(self.pod, UnknownPod) else self.pod


class Connection(msgspec.Struct, frozen=True):
    """A new connection. ``port`` is the destination's, 0 for protocols without ports."""

    source: End
    destination: End
    protocol: str = ""
    port: int = 0


class Reason(Enum):
    """The cause of a decision about one end."""

    #: The end is not a pod, so no policy protects it.
    NOT_A_POD = auto()
    #: The other end is the pod's own node.
    OWN_NODE = auto()
    #: The pod reaches itself.
    ITSELF = auto()
    #: No policy selects this pod for this direction, or none of their rules matches.
    NO_POLICY = auto()
    #: A rule matches.
    RULE = auto()
    #: Policies isolate the pod, and none of their rules matches.
    NO_RULE = auto()
    #: The other end is unattributed, and may be a pod that a Deny or Pass rule selects.
    UNATTRIBUTED = auto()
    #: The pod's labels are not known, and policies may select it.
    UNKNOWN_POD = auto()


class Verdict(msgspec.Struct, frozen=True):
    """The decision about one end.

    ``policy`` and ``rule`` are set if a rule decided. ``policies`` are all the policies that select
    the pod for this direction. ``audited`` means that audit mode lets a denied connection pass.
    """

    direction: Direction
    allowed: bool
    reason: Reason
    policy: Policy | None = None
    rule: Rule | None = None
    policies: tuple[Policy, ...] = ()
    audited: bool = False


class Decision(msgspec.Struct, frozen=True):
    """The decision about a connection, with the verdicts of both ends."""

    egress: Verdict
    ingress: Verdict

    @property
    def allowed(self) -> bool:
        """True if both ends allow the connection."""
        return self.egress.allowed and self.ingress.allowed

    @property
    def passes(self) -> bool:
        """True if the connection gets through: each end allows it, or is in audit mode."""
        return all(each.allowed or each.audited for each in (self.egress, self.ingress))


class Rules(msgspec.Struct, frozen=True):
    """All policies of a cluster in the order of evaluation, and the data needed to evaluate them.

    ``aliases`` maps each host's address in the pod network to the address of its Node, which is the
    address that policies use for the host. ``pod_ranges`` are the addresses that unknown pods may
    have. ``only_pods`` are the addresses that nothing but a pod can have.
    """

    policies: tuple[Policy, ...]
    namespaces: Namespaces
    aliases: Mapping[str, str] = msgspec.field(default_factory=dict)
    modes: Modes = Modes()
    pod_ranges: tuple[Range, ...] = ()
    only_pods: tuple[Range, ...] = ()

    @classmethod
    def of(
        cls,
        policies: Iterable[Policy],
        namespaces: Namespaces,
        aliases: Mapping[str, str] | None = None,
        nodes: Collection[Node] = (),
        modes: Modes | None = None,
    ) -> Rules:
        """Sort the policies, and fill in the addresses of the Nodes that they select."""
        ordered = sorted(policies, key=lambda policy: policy.order)
        filled = tuple(with_addresses(policy, nodes) for policy in ordered)
        return cls(filled, namespaces, aliases or {}, modes or Modes())

    def audited_tiers(self, namespace: str) -> frozenset[Tier]:
        """Return the tiers that are in audit mode for the pods of a namespace."""
        return self.modes.audited_tiers(self.namespaces.get(namespace, {}))

    def selecting(self, pod: Pod, direction: Direction) -> tuple[Policy, ...]:
        """Return the policies that select a pod for this direction.

        For a pod with unknown labels, return all policies that could select it.
        """
        found = (policy for policy in self.policies if direction in policy.rules)
        if isinstance(pod, UnknownPod):
            return tuple(
                policy
                for policy in found
                if policy.subject.has_namespace(pod.namespace, self.namespaces)
            )
        return tuple(policy for policy in found if policy.subject.matches(pod, self.namespaces))

    def is_unattributed(self, end: End) -> bool:
        """Return whether an end may be a pod whose labels or namespace labels are not known."""
        if end.is_node or not end.address or end.address in self.aliases:
            return False
        is_known = (pod := end.known_pod) is not None and pod.namespace in self.namespaces
        return not is_known and is_within(number_of(end.address), self.pod_ranges)


def denies_unattributed(rule: Rule, tier: Tier, direction: Direction) -> Rule | None:
    """Return the Deny rule that applies to unattributed addresses in addition to ``rule``, or None.

    An unattributed address may belong to any pod. A Deny rule that would match some pod therefore
    also denies such an address.

    A Pass rule for some pods does not match an unattributed address. In the Admin tier this is
    unsafe, because a later rule might accept the address, although the Pass rule would have skipped
    that rule. So in this tier a Pass rule denies the address too. For egress this holds for every
    unattributed address, since a later rule can accept any address. For ingress it holds only for
    addresses that nothing but a pod can have, since a later rule can accept no others.
    """
    is_egress = direction is Direction.EGRESS
    is_unsafe_pass = rule.action is Action.PASS and tier is Tier.ADMIN
    if rule.action is not Action.DENY and not is_unsafe_pass:
        return None
    has_pods = any(isinstance(each, PodSelector) for each in rule.peers or ())
    has_names = is_egress and any(isinstance(each, NamedPort) for each in rule.ports or ())
    if not (has_pods or has_names):
        return None
    ports = tuple(map(PortRange, PROTOCOLS)) if has_names else rule.ports
    pods = (ALL_PODS,) if is_unsafe_pass and not is_egress else None
    return Rule(rule.number, Action.DENY, pods if has_pods else rule.peers, ports, rule.name)


def decide(rules: Rules, connection: Connection) -> Decision:
    """Decide whether a connection is allowed."""
    return Decision(
        _verdict(rules, connection, Direction.EGRESS),
        _verdict(rules, connection, Direction.INGRESS),
    )


def narrowed(rules: Rules, pod: Pod, direction: Direction, other: End) -> Rules:
    """Reduce ``rules`` to one pod's policies for a direction, and to what can match ``other``."""
    policies, is_unattributed = [], rules.is_unattributed(other)
    for policy in rules.selecting(pod, direction):
        found = tuple(
            each
            for each in policy.rules[direction]
            if _has_peer(each, rules, other, 0)
            or _has_peer(each, rules, other, DNS_PORT)
            or (is_unattributed and denies_unattributed(each, policy.tier, direction))
        )
        policies.append(msgspec.structs.replace(policy, rules={direction: found}))
    return msgspec.structs.replace(rules, policies=tuple(policies))


def _verdict(rules: Rules, connection: Connection, direction: Direction) -> Verdict:
    ends = (connection.source, connection.destination)
    own, other = ends if direction is Direction.EGRESS else reversed(ends)
    if own.pod is None:
        return Verdict(direction, allowed=True, reason=Reason.NOT_A_POD)
    policies = rules.selecting(own.pod, direction)
    audited = rules.audited_tiers(own.pod.namespace)
    if other.is_node and not (direction is Direction.EGRESS and rules.modes.own_node):
        applicable = towards_own_node(policies) if direction is Direction.EGRESS else ()
        policies = tuple(map(denying_only_nodes, applicable))
        if not policies:
            return Verdict(direction, allowed=True, reason=Reason.OWN_NODE)
    if policies and own.known_pod is None:
        is_audited = all(each.tier in audited for each in policies)
        return Verdict(direction, False, Reason.UNKNOWN_POD, policies=policies, audited=is_audited)
    tiers = {tier: [policy for policy in policies if policy.tier is tier] for tier in Tier}
    for tier, found in tiers.items():
        if tier is Tier.NETWORK:
            if not found:
                continue
            if other.pod is not None and other.pod.key == own.pod.key:
                return Verdict(direction, True, Reason.ITSELF, policies=policies)
        matched = _first_match(found, rules, connection, direction, other)
        if matched is None:
            if tier is Tier.NETWORK:
                return Verdict(
                    direction, False, Reason.NO_RULE, policies=tuple(found), audited=tier in audited
                )
            continue
        policy, rule, reason = matched
        if rule.action is not Action.PASS or reason is Reason.UNATTRIBUTED:
            allowed = rule.action is Action.ACCEPT
            is_audited = not allowed and tier in audited
            return Verdict(direction, allowed, reason, policy, rule, policies, is_audited)
    return Verdict(direction, allowed=True, reason=Reason.NO_POLICY, policies=policies)


def _first_match(
    policies: Iterable[Policy],
    rules: Rules,
    connection: Connection,
    direction: Direction,
    other: End,
) -> tuple[Policy, Rule, Reason] | None:
    def matches(rule: Rule) -> bool:
        return _has_peer(rule, rules, other, connection.port) and _has_port(rule, connection)

    is_unattributed = rules.is_unattributed(other)
    for policy in policies:
        for rule in policy.rules[direction]:
            if matches(rule):
                return policy, rule, Reason.RULE
            denial = is_unattributed and denies_unattributed(rule, policy.tier, direction)
            if denial and matches(denial):
                return policy, rule, Reason.UNATTRIBUTED
    return None


def _has_peer(rule: Rule, rules: Rules, other: End, port: int) -> bool:
    if rule.peers is None:
        return True
    return any(_is_peer(peer, rules, other, port) for peer in rule.peers)


def _is_peer(peer: Peer, rules: Rules, other: End, port: int) -> bool:
    if isinstance(peer, Domains):
        return any(map(peer.matches, other.names))
    if isinstance(peer, Block):
        return _is_in_block(peer, rules, other, port)
    if (pod := other.known_pod) is not None:
        return peer.matches(pod, rules.namespaces)
    if peer != ALL_PODS or other.is_node or not other.address:
        return False
    return is_within(number_of(other.address), rules.only_pods)


def _is_in_block(block: Block, rules: Rules, other: End, port: int) -> bool:
    judged, family = None, Family.of(other.address or other.node_address)
    if other.is_node and other.node_address and port != DNS_PORT:
        judged = judge_own_host(block, other.node_address, family)
    if judged is None and (node := rules.aliases.get(other.address)):
        judged = block.judge_host(node, family)
    if judged is None:
        return bool(other.address) and block.has(number_of(other.address))
    return judged


def _has_port(rule: Rule, connection: Connection) -> bool:
    if rule.ports is None:
        return True
    protocol, number, pod = connection.protocol, connection.port, connection.destination.pod
    for port in rule.ports:
        if isinstance(port, PortRange):
            if port.protocol == protocol and port.first <= number <= port.last:
                return True
        elif pod is not None and port.is_one_of(pod.ports, protocol, number):
            return True
    return False
