"""Parsing of ClusterNetworkPolicy objects, ``policy.networking.k8s.io/v1alpha2``. Sans-IO.

A rule with a part that cannot be understood fails closed, as the API requires: an Accept rule
matches nothing, and a Deny or Pass rule denies everything.

Ref: kubernetes-sigs/network-policy-api, apis/v1alpha2/clusternetworkpolicy_types.go.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from weftnet.policy.rules.fields import (
    FieldErrors,
    LabelSelector,
    Meta,
    block,
    is_port,
    read_network,
    read_selector,
)
from weftnet.policy.rules.model import (
    SCTP,
    TCP,
    UDP,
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
    Tier,
    canonical_name,
)

KIND: Final = "ClusterNetworkPolicy"
VERSION: Final = "policy.networking.k8s.io/v1alpha2"
PATH: Final = f"/apis/{VERSION}/clusternetworkpolicies"
#: The type of the condition that nodes write into the status.
CONDITION: Final = "WeftAccepted"
TIERS: Final = {"Admin": Tier.ADMIN, "Baseline": Tier.BASELINE}
PRIORITY_MAX: Final = 1000
_LABEL: Final = r"[a-zA-Z0-9]([-a-zA-Z0-9_]*[a-zA-Z0-9])?"
_DOMAIN_NAME: Final = re.compile(rf"(\*\.)?({_LABEL}\.)+{_LABEL}\.?")
_DOMAIN_NAMES_MAX: Final = 25


class NamespacedPods(msgspec.Struct, rename="camel"):
    """A selection of pods by their own labels and by the labels of their namespace."""

    pod_selector: LabelSelector | None = None
    namespace_selector: LabelSelector | None = None


class ClusterPeer(msgspec.Struct, rename="camel"):
    """An entry of ``from`` or ``to``, and the subject of a policy: exactly one field is set."""

    namespaces: LabelSelector | None = None
    pods: NamespacedPods | None = None
    networks: list[str] | None = None
    nodes: LabelSelector | None = None
    domain_names: list[str] | None = None


class Ends(msgspec.Struct):
    """A range of ports."""

    start: int = 0
    end: int = 0


class DestinationPort(msgspec.Struct):
    """A port or a range of ports."""

    number: int | None = None
    range: Ends | None = None


class Transport(msgspec.Struct, rename="camel"):
    """The conditions on a protocol's ports."""

    destination_port: DestinationPort | None = None


class ClusterProtocol(msgspec.Struct, rename="camel"):
    """An entry of ``protocols``: exactly one field is set."""

    tcp: Transport | None = None
    udp: Transport | None = None
    sctp: Transport | None = None
    destination_named_port: str | None = None


class ClusterIngressRule(msgspec.Struct):
    """An entry of ``ingress``."""

    name: str = ""
    action: str = ""
    peers: list[ClusterPeer] | None = msgspec.field(name="from", default=None)
    protocols: list[ClusterProtocol] | None = None


class ClusterEgressRule(msgspec.Struct):
    """An entry of ``egress``."""

    name: str = ""
    action: str = ""
    peers: list[ClusterPeer] | None = msgspec.field(name="to", default=None)
    protocols: list[ClusterProtocol] | None = None


class ClusterSpec(msgspec.Struct):
    """The specification of a ClusterNetworkPolicy."""

    tier: str = ""
    priority: int = 0
    subject: ClusterPeer = msgspec.field(default_factory=ClusterPeer)
    ingress: list[ClusterIngressRule] | None = None
    egress: list[ClusterEgressRule] | None = None


class Condition(msgspec.Struct):
    """A condition in the status."""

    type: str = ""
    message: str = ""


class ClusterStatus(msgspec.Struct):
    """The status of a ClusterNetworkPolicy."""

    conditions: list[Condition] | None = None


class ClusterNetworkPolicy(msgspec.Struct):
    """A ClusterNetworkPolicy object."""

    metadata: Meta
    spec: ClusterSpec = msgspec.field(default_factory=ClusterSpec)
    status: ClusterStatus = msgspec.field(default_factory=ClusterStatus)


class _Unread(msgspec.Struct):
    """A ClusterNetworkPolicy whose specification cannot be read."""

    metadata: Meta


_decoder: Final = msgspec.json.Decoder(ClusterNetworkPolicy)


def read_cluster_policy(raw: msgspec.Raw | bytes) -> Policy:
    """Parse a ClusterNetworkPolicy's JSON. If its spec cannot be read, the policy has no rules.

    Raises:
        msgspec.DecodeError: ``raw`` is not an object with metadata.
    """
    try:
        return convert(_decoder.decode(raw))
    except msgspec.ValidationError as err:
        name = msgspec.json.decode(raw, type=_Unread).metadata.name
        return Policy(Tier.ADMIN, name, PodSelector(), {}, problem=str(err))


def convert(given: ClusterNetworkPolicy) -> Policy:
    """Convert an object to a record; :attr:`Policy.problem` lists the invalid fields."""
    errors = FieldErrors()
    spec = given.spec
    if spec.tier not in TIERS:
        errors.add("spec.tier", f"{spec.tier!r} is neither Admin nor Baseline")
    if not 0 <= spec.priority <= PRIORITY_MAX:
        errors.add("spec.priority", f"it is not between 0 and {PRIORITY_MAX}")
    subject = _pods(spec.subject, "spec.subject", errors)
    rules: dict[Direction, tuple[Rule, ...]] = {}
    for direction in Direction:
        given_rules: Sequence[ClusterIngressRule | ClusterEgressRule] = (
            spec.ingress if direction is Direction.INGRESS else spec.egress
        ) or ()
        if given_rules and subject is not None:
            rules[direction] = tuple(
                _rule(each, number, f"spec.{direction}[{number - 1}]", errors)
                for number, each in enumerate(given_rules, 1)
            )
    conditions = {each.type: each.message for each in given.status.conditions or ()}
    return Policy(
        TIERS.get(spec.tier, Tier.ADMIN),
        given.metadata.name,
        subject or PodSelector(),
        rules,
        priority=spec.priority,
        problem=errors.text,
        condition=conditions.get(CONDITION, ""),
    )


def _rule(
    given: ClusterIngressRule | ClusterEgressRule, number: int, path: str, errors: FieldErrors
) -> Rule:
    before = len(errors.found)
    try:
        action = Action(given.action)
    except ValueError:
        errors.add(f"{path}.action", f"{given.action!r} is none of {', '.join(Action)}")
        action = Action.DENY
    name = "from" if isinstance(given, ClusterIngressRule) else "to"
    if not given.peers:
        errors.add(f"{path}.{name}", "it is missing")
    peers = [
        _peer(each, f"{path}.{name}[{index}]", errors)
        for index, each in enumerate(given.peers or ())
    ]
    if name == "from" and any(isinstance(each, Block | Domains) for each in peers):
        errors.add(f"{path}.from", "networks, nodes and domainNames can only be destinations")
    elif action is not Action.ACCEPT and any(isinstance(each, Domains) for each in peers):
        errors.add(f"{path}.to", "domainNames can only be in a rule with the action Accept")
    ports = None
    if given.protocols:
        ports = tuple(
            port
            for index, each in enumerate(given.protocols)
            for port in _ports(each, f"{path}.protocols[{index}]", errors)
        )
    if len(errors.found) > before:
        if action is Action.ACCEPT:
            return Rule(number, action, peers=(), name=given.name)
        return Rule(number, Action.DENY, name=given.name)
    return Rule(number, action, tuple(filter(None, peers)), ports, given.name)


def _peer(given: ClusterPeer, path: str, errors: FieldErrors) -> Peer | None:
    if sum(each is not None for each in msgspec.structs.astuple(given)) > 1:
        errors.add(path, "it has several kinds of peer; give each an entry of its own")
    if given.nodes is not None:
        chosen = read_selector(given.nodes, f"{path}.nodes", errors)
        if chosen is None:
            return None
        return Block((), f"nodes {chosen}" if chosen.requirements else "all nodes", chosen)
    if given.domain_names is not None:
        return _domains(given.domain_names, f"{path}.domainNames", errors)
    if given.networks is None:
        return _pods(given, path, errors)
    networks = [
        read_network(each, f"{path}.networks[{number}]", errors)
        for number, each in enumerate(given.networks)
    ]
    return block(each for each in networks if each is not None)


def _domains(names: Sequence[str], path: str, errors: FieldErrors) -> Domains:
    if not 0 < len(names) <= _DOMAIN_NAMES_MAX:
        errors.add(path, f"it needs 1 to {_DOMAIN_NAMES_MAX} names")
    for number, each in enumerate(names):
        if not _DOMAIN_NAME.fullmatch(each):
            forms = "write it as example.com or *.example.com"
            errors.add(f"{path}[{number}]", f"{each[:64]!r} is not a domain name; {forms}")
    return Domains(tuple(sorted(set(map(canonical_name, names)))))


def _pods(given: ClusterPeer, path: str, errors: FieldErrors) -> PodSelector | None:
    if (given.namespaces is None) is (given.pods is None):
        errors.add(path, "it needs one of namespaces, pods, networks, nodes and domainNames")
        return None
    if given.pods is None:
        found = read_selector(given.namespaces, f"{path}.namespaces", errors)
        return None if found is None else PodSelector(namespaces=found)
    where = f"{path}.pods"
    pods = read_selector(given.pods.pod_selector, f"{where}.podSelector", errors)
    spaces = read_selector(given.pods.namespace_selector, f"{where}.namespaceSelector", errors)
    return None if pods is None or spaces is None else PodSelector(pods, namespaces=spaces)


def _ports(given: ClusterProtocol, path: str, errors: FieldErrors) -> Iterator[Port]:
    if given.destination_named_port:
        yield NamedPort(given.destination_named_port)
        return
    transports = {TCP: given.tcp, UDP: given.udp, SCTP: given.sctp}
    chosen = [(protocol, each) for protocol, each in transports.items() if each is not None]
    if len(chosen) != 1:
        errors.add(path, "it needs one of tcp, udp, sctp and destinationNamedPort")
        return
    ((protocol, transport),) = chosen
    port = transport.destination_port
    if port is None:
        yield PortRange(protocol)
        return
    if port.range is not None:
        ends = (port.range.start, port.range.end)
    else:
        ends = (port.number or 0, port.number or 0)
    if all(map(is_port, ends)) and ends[0] <= ends[1]:
        yield PortRange(protocol, *ends)
    else:
        errors.add(f"{path}.{protocol.lower()}.destinationPort", "it is no port from 1 to 65535")
