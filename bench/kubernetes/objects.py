"""The API objects of a simulated cluster, with realistic sizes, and their keys in etcd."""

from __future__ import annotations

import hashlib
import json
import random
import uuid
from collections.abc import Iterator
from ipaddress import IPv4Address
from typing import Any, Final

from bench.mesh.prepared import PreparedMesh
from bench.policy.export import pod_template
from weftnet.kube_api import nodes
from weftnet.policy.knowledge.pod_addresses import Attached
from weftnet.policy.rules.labels import NAME_LABEL

PODS_PER_NODE: Final = 30
PODS_PER_NAMESPACE: Final = 100
APPS: Final = 5
#: As many images as a kubelet reports, out of those of the cluster.
_IMAGES, _ALL_IMAGES = 50, 3000
#: The simulated pods' addresses count down from here.
_LAST_ADDRESS: Final = IPv4Address("10.47.255.250")
_TIME: Final = "2026-01-02T03:04:05Z"

#: A key of etcd with its value, which is empty for a deletion.
Entry = tuple[str, str]


def _entry(resource: str, kind: str, shape: dict[str, Any], version: str = "v1") -> Entry:
    meta = shape["metadata"]
    key = "/".join(filter(None, ("/registry", resource, meta.get("namespace"), meta["name"])))
    meta |= {"uid": str(uuid.uuid5(uuid.NAMESPACE_URL, key)), "creationTimestamp": _TIME}
    return key, json.dumps({"apiVersion": version, "kind": kind, **shape})


class Objects:
    """The objects for the peers of a mesh, of which the first is the real Node ``own``."""

    def __init__(self, mesh: PreparedMesh, own: str) -> None:
        self._mesh, self._own = mesh, own
        self.nodes = len(mesh.names)
        self.pods = self.nodes * PODS_PER_NODE
        self.namespaces = max(1, self.pods // PODS_PER_NAMESPACE)
        template = pod_template()
        template["spec"]["nodeName"] = "NODE"
        del template["metadata"]["resourceVersion"]
        self._uid: str = template["metadata"]["uid"]
        self._running = json.dumps(template, separators=(",", ":"))
        self._pending = json.dumps(template | {"status": {"phase": "Pending"}})

    def all(self) -> Iterator[Entry]:
        """Yield all objects but the real node's pods, which have the first numbers."""
        yield from map(self.node, range(self.nodes))
        for number in range(self.namespaces):
            yield from _namespace(f"space-{number}")
        yield from map(self.pod, range(PODS_PER_NODE, self.pods))

    def node_of(self, pod: int) -> int:
        """Return the number of a pod's Node. Pod ``n + self.pods`` replaces pod ``n``."""
        return pod % self.pods // PODS_PER_NODE

    def attached(self, number: int) -> Attached:
        """Return the name, UID and address of a simulated pod."""
        key = f"space-{number % self.namespaces}/app-{number // self.namespaces % APPS}-{number}"
        address = str(_LAST_ADDRESS - number)
        return Attached("", (address,), key, self._uid.replace("NUMBER", str(number)))

    def pod(self, number: int, *, is_running: bool = True, node: int | None = None) -> Entry:
        """Return a pod."""
        pod = self.attached(number)
        namespace, _, name = pod.pod.partition("/")
        text = self._running if is_running else self._pending
        for word, value in {
            "SPACE": namespace,
            "APP": name.rpartition("-")[0],
            "NODE": self._name(self.node_of(number) if node is None else node),
            "ADDRESS": pod.addresses[0],
            "NUMBER": str(number),
        }.items():
            text = text.replace(word, value)
        return f"/registry/pods/{pod.pod}", text

    def _name(self, number: int) -> str:
        return self._mesh.nick(number) if number else self._own

    def node(self, number: int) -> Entry:
        """Return a Node; the real node has not described itself yet."""
        name = self._name(number)
        meta: dict[str, Any] = {"name": name, "labels": {"kubernetes.io/hostname": name}}
        states = {"Ready": "True", "MemoryPressure": "False", "DiskPressure": "False"}
        if number:
            states[nodes.UNAVAILABLE] = "False"
            meta["annotations"] = {
                nodes.PEER: str(self._mesh.names[number]),
                nodes.MTU: "1376",
                nodes.BRIDGE_ADDRESSES: str(self._mesh.bridge_address(number)),
                nodes.HAS_RING: "true",
            }
        status = {
            "addresses": [{"type": "InternalIP", "address": self._mesh.addresses[number]}],
            "capacity": {"cpu": "16", "memory": "64Gi", "pods": "110"},
            "conditions": [
                {"type": kind, "status": state, "lastHeartbeatTime": _TIME}
                for kind, state in states.items()
            ],
            "images": list(map(_image, random.Random(number).sample(range(_ALL_IMAGES), _IMAGES))),
        }
        return _entry("minions", "Node", {"metadata": meta, "status": status})


def _image(number: int) -> dict[str, Any]:
    name = f"registry.example/team-{number % 50}/service-{number}"
    digest = hashlib.sha256(name.encode()).hexdigest()
    return {"names": [f"{name}@sha256:{digest}", f"{name}:1.2.3"], "sizeBytes": int(digest[:7], 16)}


def _namespace(name: str) -> Iterator[Entry]:
    """Yield a namespace whose pods talk to each other, to DNS, and to a monitoring namespace.

    All pods of the cluster may reach their webhook.
    """
    meta = {"name": name, "labels": {NAME_LABEL: name}}
    yield _entry("namespaces", "Namespace", {"metadata": meta})
    own: dict[str, Any] = {"podSelector": {}}
    monitoring = {"namespaceSelector": {"matchLabels": {NAME_LABEL: "space-0"}}}
    dns = {"namespaceSelector": {}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}}
    for direction, rules in {
        "ingress": [
            {"from": [own]},
            {"from": [monitoring], "ports": [{"port": "metrics"}]},
            {"from": [{"namespaceSelector": {}}], "ports": [{"port": 9443}]},
        ],
        "egress": [{"to": [own]}, {"to": [dns], "ports": [{"port": 53, "protocol": "UDP"}]}],
    }.items():
        spec = {**own, "policyTypes": [direction.title()], direction: rules}
        shape = {"metadata": {"name": direction, "namespace": name}, "spec": spec}
        yield _entry("networkpolicies", "NetworkPolicy", shape, "networking.k8s.io/v1")
