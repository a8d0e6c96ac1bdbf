"""Harness that evaluates policies from a YAML text against a small cluster, without a kernel.

The cluster has the pods a, b and c in each of the namespaces x, y and z.
"""

from __future__ import annotations

import re
import textwrap

from tests.policy.manifests import all_namespaces, network_pods, read_manifests
from weftnet.policy.files.records import Manifests
from weftnet.policy.rules.evaluator import Connection, Decision, End, Rules, decide
from weftnet.policy.rules.labels import NAME_LABEL
from weftnet.policy.rules.model import TCP, ContainerPort, Pod

PORTS = (ContainerPort("web", TCP, 80), ContainerPort("admin", TCP, 81))


def pod(name: str, ports: tuple[ContainerPort, ...] = PORTS, **labels: str) -> Pod:
    """Make the pod NAMESPACE/NAME with the label ``pod``; its address is unique."""
    namespace, _, own = name.partition("/")
    number = "xyz".index(namespace) * 10 + ord(own) - ord("a") + 1
    return Pod(namespace, own, {"pod": own} | labels, ports, (f"10.32.0.{number}",))


class ClusterFromYaml:
    """The nine pods under the policies of a YAML text. Further objects may stand in the text."""

    def __init__(self, text: str) -> None:
        # for Kubernetes, y without quotes is true
        text = re.sub(r"(?<=[ \[])y(?=[,}\]\n])", '"y"', textwrap.dedent(text))
        self.read: Manifests = read_manifests({"policies.yaml": text.encode()})
        self.pods = {f"{space}/{one}": pod(f"{space}/{one}") for space in "xyz" for one in "abc"}
        self.pods |= network_pods(self.read)
        self.namespaces = all_namespaces(self.read)
        for name in "xyz":
            self.namespaces[name] = {NAME_LABEL: name, "ns": name, **self.namespaces.get(name, {})}
        self.nodes = list(self.read.nodes.values())

    def end(self, who: str) -> End:
        """Return a pod by its name, or an address outside."""
        if (found := self.pods.get(who)) is not None:
            return End(next(iter(found.addresses), ""), found)
        return End("" if who == "node" else who, is_node=who == "node")

    def decide(self, source: str, target: str, port: int = 80, protocol: str = TCP) -> Decision:
        """Decide about a connection between two pods or addresses."""
        rules = Rules.of(self.read.policies, self.namespaces, nodes=self.nodes)
        return decide(rules, Connection(self.end(source), self.end(target), protocol, port))

    def allows(self, source: str, target: str, port: int = 80, protocol: str = TCP) -> bool:
        """Return whether a connection is allowed."""
        return self.decide(source, target, port, protocol).allowed

    def reaching(self, target: str, port: int = 80, protocol: str = TCP) -> str:
        """Return the pods that reach one, as "xa xb yc"; without the pod itself."""
        found = (who for who in self.pods if who != target)
        return _short(who for who in found if self.allows(who, target, port, protocol))

    def reached(self, source: str, port: int = 80, protocol: str = TCP) -> str:
        """Return the pods that one reaches."""
        found = (who for who in self.pods if who != source)
        return _short(who for who in found if self.allows(source, who, port, protocol))


def _short(names: object) -> str:
    return " ".join(sorted(str(each).replace("/", "") for each in names))  # type: ignore[attr-defined]


def policy(spec: str, name: str = "p", namespace: str = "x") -> str:
    """Return the YAML of a NetworkPolicy."""
    body = textwrap.indent(textwrap.dedent(spec).strip("\n"), "  ")
    return (
        "---\napiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n"
        f"metadata: {{name: {name}, namespace: {namespace}}}\nspec:\n{body}\n"
    )


def cluster_policy(spec: str, name: str = "c", tier: str = "Admin", priority: int = 10) -> str:
    """Return the YAML of a ClusterNetworkPolicy."""
    body = textwrap.indent(textwrap.dedent(spec).strip("\n"), "  ")
    return (
        "---\napiVersion: policy.networking.k8s.io/v1alpha2\nkind: ClusterNetworkPolicy\n"
        f"metadata: {{name: {name}}}\nspec:\n  tier: {tier}\n  priority: {priority}\n{body}\n"
    )
