"""The data model of network policy: policies, rules, peers, ports, pods and Nodes. Sans-IO.

NetworkPolicies and ClusterNetworkPolicies are both parsed into a :class:`Policy`. Each belongs to
one of three tiers, which are evaluated in this order: Admin (ClusterNetworkPolicy), Network
(NetworkPolicy), Baseline (ClusterNetworkPolicy). A *peer* is what a rule says about the other end
of a connection: a pod selector, a block of addresses, or domain names.

All records compare by value, so callers can detect an unchanged policy and skip it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import IntEnum, StrEnum
from typing import Final

import msgspec

from weftnet.base.ip import Family
from weftnet.policy.rules.addresses import is_within, number_of
from weftnet.policy.rules.labels import ALL, Labels, Selector

#: Namespaces' labels by name.
Namespaces = Mapping[str, Labels]
#: A pod's address → another address → the domain names that the pod has resolved to it.
Resolved = Mapping[str, Mapping[str, tuple[str, ...]]]

TCP: Final = "TCP"
UDP: Final = "UDP"
SCTP: Final = "SCTP"
#: The protocols that have ports.
PROTOCOLS: Final = (TCP, UDP, SCTP)
PORT_MAX: Final = 65535


class Tier(IntEnum):
    """The tiers in the order in which they are evaluated."""

    ADMIN = 0
    NETWORK = 1
    BASELINE = 2


class Direction(StrEnum):
    """The direction of a pod's traffic that a rule applies to."""

    INGRESS = "ingress"
    EGRESS = "egress"


class Action(StrEnum):
    """The effect of a rule on the connections that it matches.

    PASS leaves the decision to the next tier. Rules of a NetworkPolicy only accept.
    """

    ACCEPT = "Accept"
    DENY = "Deny"
    PASS = "Pass"


class ContainerPort(msgspec.Struct, frozen=True):
    """A port that a container has given a name."""

    name: str
    protocol: str
    number: int


class Pod(msgspec.Struct, frozen=True):
    """A pod that is not on the host's network. ``addresses`` are its current IP addresses."""

    namespace: str
    name: str
    labels: Labels = msgspec.field(default_factory=dict)
    ports: tuple[ContainerPort, ...] = ()
    addresses: tuple[str, ...] = ()

    @property
    def key(self) -> str:
        """The pod's unique name, ``namespace/name``."""
        return f"{self.namespace}/{self.name}"


class UnknownPod(Pod, frozen=True):
    """A pod that a runtime has attached, and that the API does not show; it may have any labels."""


class Node(msgspec.Struct, frozen=True):
    """A Node of the cluster with all its addresses, IPv4 first."""

    labels: Labels
    addresses: tuple[str, ...]


class PodSelector(msgspec.Struct, frozen=True, tag=True):
    """A selector of pods by their labels, within ``namespace``.

    If ``namespace`` is "", the pods may be in any namespace whose labels match ``namespaces``.
    """

    pods: Selector = ALL
    namespace: str = ""
    namespaces: Selector = ALL

    def has_namespace(self, name: str, namespaces: Namespaces) -> bool:
        """Return whether pods of the namespace ``name`` can be selected."""
        if self.namespace:
            return name == self.namespace
        if not self.namespaces.requirements:
            return True
        labels = namespaces.get(name)
        return labels is not None and self.namespaces.matches(labels)

    def matches(self, pod: Pod, namespaces: Namespaces) -> bool:
        """Return whether the pod is selected."""
        return self.pods.matches(pod.labels) and self.has_namespace(pod.namespace, namespaces)


#: The peer of ``namespaceSelector: {}``.
ALL_PODS: Final = PodSelector()


class Block(msgspec.Struct, frozen=True, tag=True):
    """A set of addresses: the peer ``ipBlock``, ``networks`` or ``nodes``.

    ``ranges`` are sorted ranges of integers (:mod:`weftnet.policy.rules.addresses`). ``text``
    describes them as the user wrote them. ``without`` has the ranges under ``except``, which are
    already removed from ``ranges``. If the selector ``nodes`` is set, ``ranges`` are the addresses
    of the selected Nodes, which :mod:`weftnet.policy.rules.nodes` fills in.
    """

    ranges: tuple[tuple[int, int], ...]
    text: str = ""
    nodes: Selector | None = None
    without: tuple[tuple[int, int], ...] = ()

    def has(self, address: int) -> bool:
        """Return whether the address is in the set."""
        return is_within(address, self.ranges)

    def judge_host(self, node_address: str, family: Family) -> bool | None:
        """Return whether the block matches a host in one family, judging by its Node's address.

        Return True if the block contains that address, and False if it has it under ``except``.
        Otherwise return None: each of the host's addresses must then be looked up individually.
        A block of networks also returns None if the Node's address is of the other family.
        """
        if self.nodes is None and Family.of(node_address) is not family:
            return None
        if self.has(number := number_of(node_address)):
            return True
        return False if is_within(number, self.without) else None


class Domains(msgspec.Struct, frozen=True, tag=True):
    """The peer ``domainNames``. Each pattern is in the form of :func:`canonical_name`.

    ``*.`` at the start of a pattern stands for one or more whole labels.
    """

    patterns: tuple[str, ...]

    def matches(self, name: str) -> bool:
        """Return whether a name, in the form of :func:`canonical_name`, matches a pattern."""
        return any(
            name.endswith(each[1:]) if each.startswith("*.") else name == each
            for each in self.patterns
        )


def canonical_name(name: str) -> str:
    """Return a domain name in lower case and without the final dot."""
    return name.lower().removesuffix(".")


Peer = PodSelector | Block | Domains


class PortRange(msgspec.Struct, frozen=True, tag=True):
    """The ports from ``first`` to ``last`` of a protocol; 0 to 65535 stand for all."""

    protocol: str
    first: int = 0
    last: int = PORT_MAX

    @property
    def is_all(self) -> bool:
        """True if every port of the protocol is meant."""
        return (self.first, self.last) == (0, PORT_MAX)


class NamedPort(msgspec.Struct, frozen=True, tag=True):
    """A port of the receiving pod by its name; ``protocol`` "" stands for any."""

    name: str
    protocol: str = ""

    def is_one_of(self, ports: Iterable[ContainerPort], protocol: str, number: int) -> bool:
        """Return whether a pod with ``ports`` has this name for the given protocol and number."""
        return self.protocol in ("", protocol) and any(
            (each.name, each.protocol, each.number) == (self.name, protocol, number)
            for each in ports
        )


Port = PortRange | NamedPort


class Rule(msgspec.Struct, frozen=True):
    """A rule for one direction.

    If ``peers`` is None, the rule matches every peer; if it is empty, the rule matches none. If
    ``ports`` is None, it matches all protocols and ports. ``number`` counts from 1. ``name`` is the
    name that the user has given the rule, or "".
    """

    number: int
    action: Action = Action.ACCEPT
    peers: tuple[Peer, ...] | None = None
    ports: tuple[Port, ...] | None = None
    name: str = ""


class Policy(msgspec.Struct, frozen=True):
    """A policy of any tier.

    ``subject`` selects the pods that the policy applies to. ``rules`` has an entry for each
    direction that the policy covers. In a NetworkPolicy, an empty entry isolates the pods.
    ``priority`` orders the ClusterNetworkPolicies within a tier. If a part of the policy cannot be
    understood, ``problem`` names it, and that part allows nothing. ``condition`` is the message of
    the condition that Weftnet's nodes have written into the policy's status.
    """

    tier: Tier
    name: str
    subject: PodSelector
    rules: Mapping[Direction, tuple[Rule, ...]]
    namespace: str = ""
    priority: int = 0
    problem: str = ""
    condition: str = ""

    @property
    def order(self) -> tuple[int, int, str, str]:
        """The policy's sort key."""
        return self.tier, self.priority, self.namespace, self.name

    def __str__(self) -> str:
        if self.tier is Tier.NETWORK:
            return f"NetworkPolicy {self.namespace}/{self.name}"
        return f"ClusterNetworkPolicy {self.name}"
