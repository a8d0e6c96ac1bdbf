"""Parsing of NetworkPolicy objects of the group ``networking.k8s.io/v1``. Sans-IO.

What a missing or empty field means depends on the field. Without ``ingress``, nothing may come in.
A missing or empty ``from`` allows every source. The selector ``{}`` selects everything.

A part of a policy that cannot be understood allows nothing, and the policy's pods stay isolated.

Ref: Kubernetes, "Network Policies".
"""

from __future__ import annotations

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
from weftnet.policy.rules.labels import ALL
from weftnet.policy.rules.model import (
    PROTOCOLS,
    TCP,
    Direction,
    NamedPort,
    Peer,
    PodSelector,
    Policy,
    Port,
    PortRange,
    Rule,
    Tier,
)

KIND: Final = "NetworkPolicy"
VERSION: Final = "networking.k8s.io/v1"
PATH: Final = f"/apis/{VERSION}/networkpolicies"
_TYPES: Final = {"Ingress": Direction.INGRESS, "Egress": Direction.EGRESS}


class IpBlock(msgspec.Struct):
    """An ``ipBlock``: a network, except for some of its subnets."""

    cidr: str = ""
    without: list[str] | None = msgspec.field(name="except", default=None)


class PolicyPeer(msgspec.Struct, rename="camel"):
    """An entry of ``from`` or ``to``."""

    pod_selector: LabelSelector | None = None
    namespace_selector: LabelSelector | None = None
    ip_block: IpBlock | None = None


class PolicyPort(msgspec.Struct, rename="camel"):
    """An entry of ``ports``."""

    protocol: str | None = None
    port: int | str | None = None
    end_port: int | None = None


class IngressRule(msgspec.Struct):
    """An entry of ``ingress``."""

    peers: list[PolicyPeer] | None = msgspec.field(name="from", default=None)
    ports: list[PolicyPort] | None = None


class EgressRule(msgspec.Struct):
    """An entry of ``egress``."""

    peers: list[PolicyPeer] | None = msgspec.field(name="to", default=None)
    ports: list[PolicyPort] | None = None


class Spec(msgspec.Struct, rename="camel"):
    """The specification of a NetworkPolicy."""

    pod_selector: LabelSelector | None = None
    policy_types: list[str] | None = None
    ingress: list[IngressRule] | None = None
    egress: list[EgressRule] | None = None


class NetworkPolicy(msgspec.Struct):
    """A NetworkPolicy object."""

    metadata: Meta
    spec: Spec = msgspec.field(default_factory=Spec)


class _Unread(msgspec.Struct):
    """A NetworkPolicy whose specification cannot be read."""

    metadata: Meta


_decoder: Final = msgspec.json.Decoder(NetworkPolicy)


def read_network_policy(raw: msgspec.Raw | bytes) -> Policy:
    """Parse a NetworkPolicy's JSON. If its spec cannot be read, it isolates its whole namespace.

    Raises:
        msgspec.DecodeError: ``raw`` is not an object with metadata.
    """
    try:
        return convert(_decoder.decode(raw))
    except msgspec.ValidationError as err:
        meta = msgspec.json.decode(raw, type=_Unread).metadata
        closed: dict[Direction, tuple[Rule, ...]] = dict.fromkeys(Direction, ())
        subject = PodSelector(namespace=meta.namespace)
        return Policy(Tier.NETWORK, meta.name, subject, closed, meta.namespace, problem=str(err))


def convert(given: NetworkPolicy) -> Policy:
    """Convert an object to a record; :attr:`Policy.problem` lists the invalid fields."""
    errors = FieldErrors()
    meta, spec = given.metadata, given.spec
    # an invalid selector isolates all pods of the namespace
    pods = read_selector(spec.pod_selector, "spec.podSelector", errors) or ALL
    rules: dict[Direction, tuple[Rule, ...]] = {}
    for direction in _directions(spec, errors):
        given_rules: Sequence[IngressRule | EgressRule] = (
            spec.ingress if direction is Direction.INGRESS else spec.egress
        ) or ()
        rules[direction] = tuple(
            Rule(
                number,
                peers=_peers(each, meta.namespace, f"spec.{direction}[{number - 1}]", errors),
                ports=_ports(each, f"spec.{direction}[{number - 1}]", errors),
            )
            for number, each in enumerate(given_rules, 1)
        )
    return Policy(
        Tier.NETWORK,
        meta.name,
        PodSelector(pods, meta.namespace),
        rules,
        meta.namespace,
        problem=errors.text,
    )


def _directions(spec: Spec, errors: FieldErrors) -> list[Direction]:
    """Return the directions in which the policy isolates pods.

    The API server always fills in ``policyTypes``. Only objects from files can lack it.
    """
    if not spec.policy_types:
        return [Direction.INGRESS] + ([Direction.EGRESS] if spec.egress else [])
    unknown = [each for each in spec.policy_types if each not in _TYPES]
    if unknown:
        errors.add("spec.policyTypes", f"{unknown[0]!r} is neither Ingress nor Egress")
        return list(Direction)
    return [_TYPES[each] for each in _TYPES if each in spec.policy_types]


def _peers(
    rule: IngressRule | EgressRule, namespace: str, path: str, errors: FieldErrors
) -> tuple[Peer, ...] | None:
    if not rule.peers:
        return None
    name = "from" if isinstance(rule, IngressRule) else "to"
    found = (
        _peer(each, namespace, f"{path}.{name}[{number}]", errors)
        for number, each in enumerate(rule.peers)
    )
    return tuple(each for each in found if each is not None)


def _peer(given: PolicyPeer, namespace: str, path: str, errors: FieldErrors) -> Peer | None:
    if given.ip_block is not None:
        if given.pod_selector is not None or given.namespace_selector is not None:
            errors.add(path, "ipBlock stands next to a selector; give each an entry of its own")
            return None
        return _block(given.ip_block, f"{path}.ipBlock", errors)
    if given.pod_selector is None and given.namespace_selector is None:
        errors.add(path, "it has neither podSelector nor namespaceSelector nor ipBlock")
        return None
    pods = read_selector(given.pod_selector, f"{path}.podSelector", errors)
    namespaces = read_selector(given.namespace_selector, f"{path}.namespaceSelector", errors)
    if pods is None or namespaces is None:
        return None
    if given.namespace_selector is None:
        return PodSelector(pods, namespace)
    return PodSelector(pods, namespaces=namespaces)


def _block(given: IpBlock, path: str, errors: FieldErrors) -> Peer | None:
    network = read_network(given.cidr, f"{path}.cidr", errors)
    without = [
        read_network(each, f"{path}.except[{number}]", errors)
        for number, each in enumerate(given.without or ())
    ]
    known = [each for each in without if each is not None]
    return None if network is None or len(known) < len(without) else block([network], known)


def _ports(
    rule: IngressRule | EgressRule, path: str, errors: FieldErrors
) -> tuple[Port, ...] | None:
    if not rule.ports:
        return None
    return tuple(
        port
        for number, each in enumerate(rule.ports)
        for port in _port(each, f"{path}.ports[{number}]", errors)
    )


def _port(given: PolicyPort, path: str, errors: FieldErrors) -> Iterator[Port]:
    protocol = given.protocol or TCP
    if protocol not in PROTOCOLS:
        errors.add(f"{path}.protocol", f"{protocol!r} is none of {', '.join(PROTOCOLS)}")
    elif given.port is None:
        if given.end_port is None:
            yield PortRange(protocol)
        else:
            errors.add(f"{path}.endPort", "it needs a port, with which the range begins")
    elif isinstance(given.port, str):
        if given.port.isdecimal():
            errors.add(f"{path}.port", f'"{given.port}" is text; write the number without quotes')
        elif not any(map(str.isalpha, given.port)):
            errors.add(f"{path}.port", f'"{given.port}" is no name; a range has port and endPort')
        elif given.end_port is not None:
            errors.add(f"{path}.endPort", "a range begins with a number, not with a name")
        else:
            yield NamedPort(given.port, protocol)
    elif not is_port(given.port) or not is_port(given.end_port or given.port):
        errors.add(f"{path}.port", "ports are numbers from 1 to 65535")
    elif given.end_port is not None and given.end_port < given.port:
        errors.add(f"{path}.endPort", f"it is smaller than the port {given.port}")
    else:
        yield PortRange(protocol, given.port, given.end_port or given.port)
