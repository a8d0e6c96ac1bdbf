"""Reads Pods, workloads, Services, Namespaces and Nodes from manifests. Sans-IO.

Only the fields that affect policy decisions are read. Missing fields get the API server's defaults.

Ref: Kubernetes, pkg/apis/core/v1/defaults.go.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from weftnet.policy.files.documents import FieldError, Path, quoted
from weftnet.policy.files.metadata import Object, ObjectMeta
from weftnet.policy.files.records import ManifestPod, Namespace, Service, ServicePort
from weftnet.policy.files.schema import decode
from weftnet.policy.rules.addresses import canonical_addresses
from weftnet.policy.rules.fields import is_port
from weftnet.policy.rules.labels import NAME_LABEL
from weftnet.policy.rules.model import PORT_MAX, PROTOCOLS, TCP, Node, Pod
from weftnet.policy.rules.objects import (
    NodeObject,
    PodObject,
    PodSpec,
    convert_node,
    convert_pod,
    named_ports,
)

#: The labels by which the API server gives a Job's name to its pods.
_JOB_LABELS: Final = ("job-name", "batch.kubernetes.io/job-name")


class _Template(msgspec.Struct):
    metadata: ObjectMeta = msgspec.field(default_factory=ObjectMeta)
    spec: Any = None


class _WorkloadSpec(msgspec.Struct, rename="camel"):
    template: Any = None
    job_template: Any = None
    manual_selector: bool = False


class _ServicePort(msgspec.Struct, rename="camel"):
    name: str = ""
    protocol: str = ""
    port: int = 0
    target_port: int | str = 0
    node_port: int = 0


class _ServiceSpec(msgspec.Struct):
    type: str = ""
    selector: dict[str, str] | None = None
    ports: list[_ServicePort] | None = None
    cluster_ip: str = msgspec.field(name="clusterIP", default="")
    cluster_ips: list[str] | None = msgspec.field(name="clusterIPs", default=None)


def read_namespace(given: Object) -> Namespace:
    """Read a Namespace, and add the label with its name, as the API server does."""
    return Namespace((given.metadata.labels or {}) | {NAME_LABEL: given.metadata.name})


def read_node(given: Object) -> Node:
    """Read a Node.

    Raises:
        FieldError: a field has the wrong type.
    """
    found = decode({"metadata": {}, "status": given.status}, NodeObject, (), partial=True)
    return convert_node(NodeObject(given.metadata, found.status))


def read_pod(given: Object) -> ManifestPod:
    """Read a Pod.

    Raises:
        FieldError: a field has the wrong type, or a port is not valid.
    """
    meta = given.metadata
    value = {"metadata": {}, "spec": given.spec, "status": given.status}
    found = decode(value, PodObject, (), partial=True)
    for name in ("name", "namespace", "uid", "labels", "creation_timestamp"):
        setattr(found.metadata, name, getattr(meta, name))
    _check_ports(found.spec, ("spec",))
    fields = msgspec.structs.asdict(convert_pod(found))
    return ManifestPod(**fields, owner=meta.controller)


def read_workload(given: Object) -> ManifestPod:
    """Read a workload's pod template, as one pod with the workload's name.

    Raises:
        FieldError: the template is missing, a field has the wrong type, or a port is not valid.
    """
    meta, kind = given.metadata, given.kind
    path: Path = ("spec",)
    spec = decode(given.spec, _WorkloadSpec, path, partial=True)
    if kind == "CronJob":
        job = decode(spec.job_template, _Template, (*path, "jobTemplate"))
        path = (*path, "jobTemplate", "spec")
        spec = decode(job.spec, _WorkloadSpec, path, partial=True)
    if spec.template is None:
        raise FieldError((*path, "template"), "it is missing")
    template = decode(spec.template, _Template, (*path, "template"))
    pods = decode(template.spec, PodSpec, (*path, "template", "spec"), partial=True)
    _check_ports(pods, (*path, "template", "spec"))
    labels = template.metadata.labels or {}
    if kind == "Job" and not spec.manual_selector:
        labels = dict.fromkeys(_JOB_LABELS, meta.name) | labels
    return ManifestPod(
        Pod(meta.namespace, meta.name, labels, named_ports(pods)),
        node=pods.node_name,
        has_network=not pods.host_network,
        kind=kind,
        host_network=pods.host_network,
        owner=meta.controller,
    )


def read_service(given: Object) -> Service:
    """Read a Service.

    Raises:
        FieldError: a field has the wrong type, or a port is not valid.
    """
    spec = decode(given.spec, _ServiceSpec, ("spec",), partial=True)
    ports = []
    for number, each in enumerate(spec.ports or ()):
        target = each.target_port or each.port
        port = ServicePort(each.name, each.protocol or TCP, each.port, target, each.node_port)
        where = ("spec", "ports", number)
        _check_port(port.protocol, port.port, where)
        if isinstance(target, int):
            _check_port(port.protocol, target, (*where, "targetPort"))
        elif target.isdecimal():
            raise FieldError((*where, "targetPort"), "it is text; write the number without quotes")
        ports.append(port)
    addresses = spec.cluster_ips or [spec.cluster_ip]
    selector = {} if spec.type == "ExternalName" else spec.selector or {}
    meta = given.metadata
    cluster_ips = canonical_addresses(addresses)
    is_headless = "None" in (spec.cluster_ip, *(spec.cluster_ips or ()))
    return Service(meta.namespace, meta.name, cluster_ips, selector, tuple(ports), is_headless)


def _check_ports(spec: PodSpec, path: Path) -> None:
    groups = {"containers": spec.containers, "initContainers": spec.init_containers}
    for group, containers in groups.items():
        for number, container in enumerate(containers or ()):
            for index, port in enumerate(container.ports or ()):
                where = (*path, group, number, "ports", index)
                _check_port(port.protocol or TCP, port.container_port, where)


def _check_port(protocol: str, number: int, path: Path) -> None:
    """Refuse a port that queries cannot evaluate."""
    if protocol not in PROTOCOLS:
        raise FieldError(path, f"{quoted(protocol)} is none of {', '.join(PROTOCOLS)}")
    if not is_port(number):
        raise FieldError(path, f"ports are numbers from 1 to {PORT_MAX}")
