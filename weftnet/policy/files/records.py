"""The records that are read from manifests: policies, and the objects they refer to. Sans-IO."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from weftnet.policy.rules.labels import Labels
from weftnet.policy.rules.model import Node, Policy
from weftnet.policy.rules.objects import KnownPod


class Key(NamedTuple):
    """The identity of an object. ``namespace`` is empty for a cluster-scoped object."""

    kind: str
    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.namespace}{'/' if self.namespace else ''}{self.name}"


class ManifestPod(KnownPod, frozen=True):
    """A Pod, or the pod template of a workload, which then has the workload's name.

    ``owner`` is the controller of the object, as ``Kind/name``.
    """

    kind: str = "Pod"
    owner: str = ""

    @property
    def is_template(self) -> bool:
        """True if this stands for the pods of a workload."""
        return self.kind != "Pod"


class ServicePort(msgspec.Struct, frozen=True):
    """A port of a Service; ``target_port`` is the pods' port, by number or by name."""

    name: str
    protocol: str
    port: int
    target_port: int | str
    node_port: int = 0


class Service(msgspec.Struct, frozen=True):
    """A Service with its cluster IPs. With an empty ``selector`` it selects no pod."""

    namespace: str
    name: str
    cluster_ips: tuple[str, ...] = ()
    selector: Labels = msgspec.field(default_factory=dict)
    ports: tuple[ServicePort, ...] = ()
    is_headless: bool = False

    @property
    def key(self) -> str:
        """The Service's unique name, ``namespace/name``."""
        return f"{self.namespace}/{self.name}"


class Namespace(msgspec.Struct, frozen=True):
    """A Namespace; its labels include the one with its name."""

    labels: Labels


Record = Policy | ManifestPod | Service | Namespace | Node


class Manifests(msgspec.Struct):
    """The objects of some files, as a cluster has them after the files were applied in order.

    ``notes`` are lines for the user. ``defaulted`` counts the objects that named no namespace.
    """

    objects: dict[Key, Record] = msgspec.field(default_factory=dict)
    notes: list[str] = msgspec.field(default_factory=list)
    defaulted: int = 0

    @property
    def policies(self) -> list[Policy]:
        """The policies of all tiers."""
        return list(self._all(Policy).values())

    @property
    def pods(self) -> list[ManifestPod]:
        """The Pods and the workloads; those of different kinds may have the same name."""
        return list(self._all(ManifestPod).values())

    @property
    def services(self) -> list[Service]:
        """The Services."""
        return list(self._all(Service).values())

    @property
    def nodes(self) -> dict[str, Node]:
        """The Nodes by name."""
        return {key.name: each for key, each in self._all(Node).items()}

    @property
    def namespaces(self) -> dict[str, Labels]:
        """The labels of each namespace for which the files have a Namespace object."""
        return {key.name: each.labels for key, each in self._all(Namespace).items()}

    def _all[T](self, kind: type[T]) -> dict[Key, T]:
        return {key: each for key, each in self.objects.items() if isinstance(each, kind)}
