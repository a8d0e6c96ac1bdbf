"""A seeded generator of random clusters, and of changes to them.

A cluster has pods, namespaces, NetworkPolicies and ClusterNetworkPolicies.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Any, Final

import msgspec

from weftnet.base.ip import Family
from weftnet.policy.rules import cluster_policy, network_policy
from weftnet.policy.rules.addresses import range_of
from weftnet.policy.rules.labels import NAME_LABEL
from weftnet.policy.rules.model import PROTOCOLS, TCP, UDP, ContainerPort, Node, Pod, Policy
from weftnet.policy.rules.modes import AUDIT, ENFORCE, MODE_LABEL


def mapped(text: str) -> str:
    """Return the IPv6 form of an address or a network; that of 0.0.0.0/0 is ::/0."""
    network = IPv4Network(text)
    number = 0xFD00_0032 << 96 | int(network.network_address)
    found = IPv6Network((number, 96 + network.prefixlen) if network.prefixlen else "::/0")
    return str(found if "/" in text else found.network_address)


def both(*addresses: str) -> tuple[str, ...]:
    """Return addresses or networks, and then their IPv6 forms."""
    return (*addresses, *map(mapped, addresses))


SPACES: Final = ("x", "y", "z")
PORTS: Final = (53, 80, 81, 443, 8000, 8005, 9000)
#: A host's address in the pod network, and the address of its Node.
ALIASES: Final = {"10.40.0.1": "203.0.113.5", "10.32.255.254": "192.0.2.1"}
UNATTRIBUTED: Final = "10.32.0.11"
OUTSIDE: Final = ("192.0.2.9", "192.0.2.77", "198.51.100.7", "10.40.0.1", UNATTRIBUTED)
POD_RANGES: Final = tuple(range_of(ip_network(each)) for each in both("10.32.0.0/12"))
#: Those that nothing else has: with UNATTRIBUTED, and around a host's address.
ONLY_PODS: Final = tuple(
    range_of(ip_network(each)) for each in both("10.32.0.8/29", "10.40.0.0/32", "10.40.0.2/31")
)
#: The addresses of the host under test: of its Node, of its bridge, and one that nobody announces.
OWN: Final = ("192.0.2.1", "10.32.255.254", "198.51.100.200")
#: The same in both families. The other host's Node has no IPv6 address.
ALIASES6: Final = ALIASES | {mapped("10.40.0.1"): "203.0.113.5", mapped(OWN[1]): mapped(OWN[0])}
_NODES: Final = (both("192.0.2.1"), ("203.0.113.5",), both("192.0.2.77", "198.51.100.7"))
_CIDRS: Final = both(
    *("0.0.0.0/0", "10.32.0.0/12", "10.32.0.0/29", "10.32.0.4/30", "10.32.0.3/32", "192.0.2.0/24"),
    *("192.0.2.64/26", "198.51.100.0/24", "203.0.113.0/24", "203.0.113.5/32"),
)
_SINGLE: Final = both(*(f"10.32.0.{at}/32" for at in range(1, 12, 2)))


@dataclass
class Chance:
    """A cluster of up to ten pods that changes step by step."""

    rng: random.Random
    pods: dict[str, Pod] = field(default_factory=dict)
    namespaces: dict[str, dict[str, str]] = field(default_factory=dict)
    nodes: list[Node] = field(default_factory=list)
    policies: list[Policy] = field(default_factory=list)

    def start(self, pods: int, *choices: tuple[Family, ...]) -> None:
        """Begin anew; each pod has one of the ``choices`` as its families, by default IPv4."""
        self.namespaces = {space: self._labels(space) for space in SPACES}
        self.nodes = self._nodes()
        self.pods = {}
        for number in range(pods):
            families = self.rng.choice(choices or [(Family.IPV4,)])
            addresses = (one for one in both(f"10.32.0.{number + 1}") if Family.of(one) in families)
            pod = Pod(self.rng.choice(SPACES), f"p{number}", addresses=tuple(addresses))
            self.pods[pod.key] = self._again(pod)
        self.policies = [self.policy(number) for number in range(self.rng.choice((0, 2, 4, 8, 12)))]

    def step(self) -> None:
        """Change something."""
        kind = self.rng.randrange(6)
        if kind < 2:
            key = self.rng.choice(list(self.pods))
            self.pods[key] = self._again(self.pods[key])
        elif kind == 2:
            space = self.rng.choice(SPACES)
            self.namespaces = self.namespaces | {space: self._labels(space)}
            self.nodes = self._nodes()
        elif kind == 3 and self.policies:
            self.policies.pop(self.rng.randrange(len(self.policies)))
        elif kind == 4 and self.policies:
            at = self.rng.randrange(len(self.policies))
            self.policies[at] = self.policy(int(self.policies[at].name[1:]))
        else:
            self.policies.append(self.policy(self.rng.randrange(100, 10_000)))

    def policy(self, number: int) -> Policy:
        """Make a policy."""
        name = f"n{number}"
        if self.rng.random() < 0.5:
            shape = {"metadata": {"name": name, "namespace": self.rng.choice(SPACES)}}
            given = msgspec.convert(
                shape | {"spec": self.network_spec()}, network_policy.NetworkPolicy
            )
            found = network_policy.convert(given)
        else:
            shape = {"metadata": {"name": name}, "spec": self.cluster_spec()}
            found = cluster_policy.convert(
                msgspec.convert(shape, cluster_policy.ClusterNetworkPolicy)
            )
        assert not found.problem, found.problem
        return found

    # --- parts -----------------------------------------------------------------------------------

    def _again(self, pod: Pod) -> Pod:
        labels = {key: self.rng.choice("ab") for key in ("app", "tier") if self.rng.random() < 0.8}
        ports = tuple(
            ContainerPort(name, self.rng.choice((TCP, TCP, UDP)), self.rng.choice(PORTS))
            for name in ("web", "dns")
            if self.rng.random() < 0.7
        )
        return msgspec.structs.replace(pod, labels=labels, ports=ports)

    def _nodes(self) -> list[Node]:
        return [Node({"role": self.rng.choice("ab")}, addresses) for addresses in _NODES]

    def _labels(self, space: str) -> dict[str, str]:
        team = {"team": self.rng.choice("ab")} if self.rng.random() < 0.8 else {}
        mode = self.rng.choice(({}, {}, {}, {}, {MODE_LABEL: AUDIT}, {MODE_LABEL: ENFORCE}))
        return {NAME_LABEL: space} | team | mode

    def _some(self, make: Any, most: int, least: int = 0) -> list[Any]:
        return [make() for _ in range(self.rng.randint(least, most))]

    def _selector(self, key: str = "") -> dict[str, Any]:
        key = key or self.rng.choice(("app", "tier"))
        kind = self.rng.randrange(6)
        if kind == 0:
            return {}
        if kind < 4:
            return {"matchLabels": {key: self.rng.choice("ab")}}
        operator = self.rng.choice(("In", "NotIn", "Exists", "DoesNotExist"))
        values = {"values": [self.rng.choice("ab")]} if operator.endswith("In") else {}
        return {"matchExpressions": [{"key": key, "operator": operator, **values}]}

    def _spaces(self) -> dict[str, Any]:
        if self.rng.random() < 0.3:
            return {"matchLabels": {NAME_LABEL: self.rng.choice(SPACES)}}
        return self._selector("team")

    def network_spec(self) -> dict[str, Any]:
        types = self.rng.choice((["Ingress"], ["Egress"], ["Ingress", "Egress"]))
        return {
            "podSelector": self._selector(),
            "policyTypes": types,
            "ingress": self._some(lambda: self._network_rule("from", 1), 3),
            "egress": self._some(lambda: self._network_rule("to", 0), 3),
        }

    def _network_rule(self, name: str, least: int) -> dict[str, Any]:
        rule = {name: self._some(self._peer, 3, least), "ports": self._some(self._port, 2)}
        if self.rng.random() < 0.15:  # so many that they need sets
            rule[name] += [{"ipBlock": {"cidr": each}} for each in _SINGLE]
            rule[name] += [{"podSelector": self._selector()} for _ in range(6)]
            rule["ports"] += [{"port": each} for each in PORTS]
        return rule

    def _peer(self) -> dict[str, Any]:
        kind = self.rng.randrange(4)
        if kind == 0:
            family = self.rng.choice(list(Family))
            cidrs = [each for each in _CIDRS if Family.of(each) is family]
            cidr, *without = self.rng.choices(cidrs, k=self.rng.randint(1, 3))
            return {"ipBlock": {"cidr": cidr, "except": without}}
        peer = {"podSelector": self._selector()} if kind != 1 else {}
        return peer | ({"namespaceSelector": self._spaces()} if kind != 2 else {})

    def _port(self) -> dict[str, Any]:
        kind, protocol = self.rng.randrange(4), {"protocol": self.rng.choice(PROTOCOLS)}
        if kind == 0:
            return protocol
        if kind == 1:
            return protocol | {"port": self.rng.choice(("web", "dns"))}
        first = self.rng.choice(PORTS)
        return protocol | {"port": first} | ({"endPort": first + 10} if kind == 2 else {})

    def cluster_spec(self) -> dict[str, Any]:
        return {
            "tier": self.rng.choice(("Admin", "Baseline")),
            "priority": self.rng.randrange(1000),
            "subject": self._pods(),
            "ingress": self._some(lambda: self._rule("from"), 3),
            "egress": self._some(lambda: self._rule("to"), 3),
        }

    def _pods(self) -> dict[str, Any]:
        if self.rng.random() < 0.5:
            return {"namespaces": self._spaces()}
        return {"pods": {"podSelector": self._selector(), "namespaceSelector": self._spaces()}}

    def _rule(self, name: str) -> dict[str, Any]:
        peers = self._some(self._pods, 2, 1)
        if name == "to" and self.rng.random() < 0.4:
            peers.append({"networks": self.rng.choices(_CIDRS, k=3)})
        if name == "to" and self.rng.random() < 0.3:
            peers.append({"nodes": self._selector("role")})
        return {
            "action": self.rng.choice(("Accept", "Deny", "Pass")),
            name: peers,
            "protocols": self._some(self._protocol, 2) if self.rng.random() < 0.5 else [],
        }

    def _protocol(self) -> dict[str, Any]:
        if self.rng.random() < 0.2:
            return {"destinationNamedPort": self.rng.choice(("web", "dns"))}
        first = self.rng.choice(PORTS)
        port: dict[str, Any] = {"number": first}
        if self.rng.random() < 0.3:
            port = {"range": {"start": first, "end": first + 10}}
        protocol = self.rng.choice(PROTOCOLS).lower()
        return {protocol: {"destinationPort": port} if self.rng.random() < 0.8 else {}}
