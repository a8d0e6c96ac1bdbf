"""Builders of short manifests for the namespace ``shop``.

Their arguments are YAML flow mappings without the outer braces.
"""

from __future__ import annotations

from tests.policy.manifests import read_manifests
from weftnet.policy.queries.cluster import Cluster
from weftnet.policy.rules.modes import Modes


def cluster_of(*objects: str, modes: Modes | None = None) -> Cluster:
    """Return the cluster that has these objects."""
    empty = Cluster("shop.yaml", "10.32.0.0/12", modes=modes or Modes())
    return empty.applied(read_manifests({"shop.yaml": "".join(objects).encode()}))


def _object(version: str, kind: str, meta: str, spec: str = "", status: str = "") -> str:
    more = f", status: {{{status}}}" if status else ""
    head = f"apiVersion: {version}, kind: {kind}, metadata: {{{meta}}}"
    return f"---\n{{{head}, spec: {{{spec}}}{more}}}\n"


def netpol(spec: str, name: str = "p") -> str:
    return _object("networking.k8s.io/v1", "NetworkPolicy", f"name: {name}, namespace: shop", spec)


def admin(subject: str, peer: str, action: str = "Deny", priority: int = 1) -> str:
    rule = f"egress: [{{action: {action}, to: [{peer}]}}]"
    spec = f"tier: Admin, priority: {priority}, subject: {{{subject}}}, {rule}"
    version = "policy.networking.k8s.io/v1alpha2"
    return _object(version, "ClusterNetworkPolicy", f"name: admin{priority}", spec)


def workload(name: str, labels: str = "", container: str = "") -> str:
    meta = f"metadata: {{labels: {{{labels or f'app: {name}'}}}}}"
    template = f"template: {{{meta}, spec: {{containers: [{{name: c, {container}}}]}}}}"
    return _object("apps/v1", "Deployment", f"name: {name}, namespace: shop", template)


def pod(name: str, labels: str, address: str = "", spec: str = "") -> str:
    meta = f"name: {name}, namespace: shop, labels: {{{labels}}}"
    return _object("v1", "Pod", meta, spec, address and f"podIP: {address}")


def service(name: str, spec: str, port: str) -> str:
    return _object(
        "v1", "Service", f"name: {name}, namespace: shop", f"{spec}, ports: [{{{port}}}]"
    )


def node(name: str, address: str) -> str:
    status = f"addresses: [{{type: InternalIP, address: {address}}}]"
    return _object("v1", "Node", f"name: {name}", "", status)


def namespace(name: str, labels: str) -> str:
    return _object("v1", "Namespace", f"name: {name}, labels: {{{labels}}}")


CLOSED = netpol("podSelector: {}", "closed")
BOTH = netpol("podSelector: {}, policyTypes: [Ingress, Egress]", "closed")
