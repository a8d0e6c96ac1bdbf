"""Parsing of Pods, Namespaces and Nodes, of which only some fields are kept. Sans-IO."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Final

import msgspec

from weftnet.policy.rules.addresses import canonical_addresses
from weftnet.policy.rules.fields import Meta
from weftnet.policy.rules.labels import NAME_LABEL, Labels
from weftnet.policy.rules.model import TCP, ContainerPort, Node, Pod

#: Phases of pods that have ended. The API keeps showing their addresses, which may be reused.
_OVER: Final = ("Succeeded", "Failed")
_ALWAYS: Final = "Always"


class _Port(msgspec.Struct, rename="camel"):
    container_port: int = 0
    name: str | None = None
    protocol: str | None = None


class _Container(msgspec.Struct, rename="camel"):
    ports: list[_Port] | None = None
    restart_policy: str | None = None


class PodSpec(msgspec.Struct, rename="camel"):
    """The specification of a pod."""

    containers: list[_Container] | None = None
    init_containers: list[_Container] | None = None
    host_network: bool = False
    node_name: str = ""


class _Address(msgspec.Struct):
    ip: str = ""


class _Status(msgspec.Struct, rename="camel"):
    phase: str = ""
    pod_ips: list[_Address] | None = msgspec.field(name="podIPs", default=None)
    pod_ip: str = msgspec.field(name="podIP", default="")

    @property
    def addresses(self) -> list[str]:
        """The pod's addresses as they are written."""
        return list(filter(None, [each.ip for each in self.pod_ips or ()] or [self.pod_ip]))


class _Notes(msgspec.Struct):
    #: The UID by which the kubelet knows a static pod. Its mirror pod in the API has another UID.
    static_uid: str = msgspec.field(name="kubernetes.io/config.hash", default="")


class _PodMeta(Meta):
    annotations: _Notes | None = None


class PodObject(msgspec.Struct):
    """A Pod object."""

    metadata: _PodMeta
    spec: PodSpec = msgspec.field(default_factory=PodSpec)
    status: _Status = msgspec.field(default_factory=_Status)


class _Namespace(msgspec.Struct):
    metadata: Meta


class _NodeAddress(msgspec.Struct):
    address: str = ""


class _NodeStatus(msgspec.Struct):
    addresses: list[_NodeAddress] | None = None


class NodeObject(msgspec.Struct):
    """A Node object."""

    metadata: Meta
    status: _NodeStatus = msgspec.field(default_factory=_NodeStatus)


_nodes: Final = msgspec.json.Decoder(NodeObject)
_pods: Final = msgspec.json.Decoder(PodObject)
_namespaces: Final = msgspec.json.Decoder(_Namespace)


class KnownPod(msgspec.Struct, frozen=True):
    """A pod as the API shows it.

    ``pod`` has the addresses from the pod's status. ``uid`` is the UID that the kubelet passes to
    CNI plugins, and ``node`` is the name of the pod's Node. ``has_network`` is false for a pod that
    is on the host's network or has ended; no policy applies to such a pod. ``host_network`` is true
    for a pod on the host's network that has not ended. ``made_at`` is the creation timestamp, which
    sorts correctly as text.
    """

    pod: Pod
    uid: str = ""
    node: str = ""
    has_network: bool = True
    made_at: str = ""
    host_network: bool = False


def read_pod(raw: msgspec.Raw | bytes) -> KnownPod:
    """Read a Pod's JSON.

    Raises:
        msgspec.DecodeError: ``raw`` is not a Pod.
    """
    return convert_pod(_pods.decode(raw))


def convert_pod(found: PodObject) -> KnownPod:
    """Convert a Pod object to a record."""
    meta, status = found.metadata, found.status
    has_network = not found.spec.host_network and status.phase not in _OVER
    pod = Pod(
        sys.intern(meta.namespace or "default"),
        meta.name,
        _interned(meta.labels or {}),
        named_ports(found.spec),
        canonical_addresses(status.addresses) if has_network else (),
    )
    static_uid = "" if meta.annotations is None else meta.annotations.static_uid
    made_at = meta.creation_timestamp or ""
    on_host = found.spec.host_network and status.phase not in _OVER
    return KnownPod(
        pod, static_uid or meta.uid, found.spec.node_name, has_network, made_at, on_host
    )


def named_ports(spec: PodSpec) -> tuple[ContainerPort, ...]:
    """Return the ports that have names, those of sidecars included."""
    sidecars = [each for each in spec.init_containers or () if each.restart_policy == _ALWAYS]
    found = (*(spec.containers or ()), *sidecars)
    return tuple(_named(port for container in found for port in container.ports or ()))


def _named(ports: Iterable[_Port]) -> Iterable[ContainerPort]:
    for each in ports:
        if each.name:
            protocol = sys.intern(each.protocol or TCP)
            yield ContainerPort(sys.intern(each.name), protocol, each.container_port)


def read_namespace(raw: msgspec.Raw | bytes) -> Labels:
    """Read the labels of a Namespace. The result always includes the label with its name.

    Raises:
        msgspec.DecodeError: ``raw`` is not a Namespace.
    """
    meta = _namespaces.decode(raw).metadata
    return _interned({NAME_LABEL: meta.name} | (meta.labels or {}))


def read_node(raw: msgspec.Raw | bytes) -> Node:
    """Read a Node's JSON.

    Raises:
        msgspec.DecodeError: ``raw`` is not a Node.
    """
    return convert_node(_nodes.decode(raw))


def convert_node(found: NodeObject) -> Node:
    """Convert a Node object to a record."""
    addresses = (each.address for each in found.status.addresses or ())
    return Node(_interned(found.metadata.labels or {}), canonical_addresses(addresses))


def _interned(labels: Labels) -> Labels:
    """Return the labels with interned strings, since most are repeated."""
    return {sys.intern(key): sys.intern(value) for key, value in labels.items()}
