"""Reads Pods, workloads, Services, Namespaces and Nodes from manifests. Sans-IO.

Only the fields that affect policy decisions are read and validated. Missing fields get the API
server's defaults.

Ref: Kubernetes, pkg/apis/core, validation/validation.go and v1/defaults.go.
"""

from __future__ import annotations

from ipaddress import ip_address
from typing import Any, Final

import msgspec

from weftnet.policy.files.documents import FieldError, Path
from weftnet.policy.files.formats import (
    check_labels,
    check_port,
    check_protocol,
    check_selector,
    quoted,
)
from weftnet.policy.files.metadata import Object, ObjectMeta, check_metadata
from weftnet.policy.files.records import ManifestPod, Namespace, Service, ServicePort
from weftnet.policy.files.schema import Schema, decode
from weftnet.policy.rules.addresses import canonical_addresses
from weftnet.policy.rules.fields import FieldErrors, LabelSelector, read_selector
from weftnet.policy.rules.labels import NAME_LABEL, Labels
from weftnet.policy.rules.model import TCP, Node, Pod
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
    selector: Any = None
    replicas: int = 1
    parallelism: int = 1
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
    found = decode({"metadata": {}, "status": given.status}, NodeObject, (), Schema.PARTIAL)
    return convert_node(NodeObject(given.metadata, found.status))


def read_pod(given: Object) -> ManifestPod:
    """Read a Pod.

    Raises:
        FieldError: the API server would refuse its ports or addresses.
    """
    meta = given.metadata
    value = {"metadata": {}, "spec": given.spec, "status": given.status}
    found = decode(value, PodObject, (), Schema.PARTIAL)
    for name in ("name", "namespace", "uid", "labels", "creation_timestamp"):
        setattr(found.metadata, name, getattr(meta, name))
    _check_ports(found.spec, ("spec",))
    known = convert_pod(found)
    for address in found.status.addresses if known.has_network else ():
        if not canonical_addresses([address]):
            raise FieldError(("status", "podIP"), f"{quoted(address)} is not an IP address")
    fields = msgspec.structs.asdict(known)
    return ManifestPod(**fields, owner=meta.controller)


def read_workload(given: Object) -> ManifestPod:
    """Read a workload's pod template, as one pod with the workload's name.

    Raises:
        FieldError: the API server would refuse its selector, or its pods' labels or ports.
    """
    meta, kind = given.metadata, given.kind
    path: Path = ("spec",)
    spec = decode(given.spec, _WorkloadSpec, path, Schema.PARTIAL)
    if kind == "CronJob":
        job = decode(spec.job_template, _Template, (*path, "jobTemplate"))
        path = (*path, "jobTemplate", "spec")
        spec = decode(job.spec, _WorkloadSpec, path, Schema.PARTIAL)
    if spec.template is None:
        raise FieldError((*path, "template"), "it is missing")
    template = decode(spec.template, _Template, (*path, "template"))
    check_metadata(template.metadata, (*path, "template", "metadata"))
    pods = decode(template.spec, PodSpec, (*path, "template", "spec"), Schema.PARTIAL)
    _check_ports(pods, (*path, "template", "spec"))
    labels = template.metadata.labels or {}
    if kind == "Job" and not spec.manual_selector:
        labels = dict.fromkeys(_JOB_LABELS, meta.name) | labels
    _check_own_selector(spec.selector, kind, labels, (*path, "selector"))
    count = "parallelism" if kind in ("Job", "CronJob") else "replicas"
    if (replicas := getattr(spec, count)) < 0:
        raise FieldError((*path, count), "it is negative")
    return ManifestPod(
        Pod(meta.namespace, meta.name, labels, named_ports(pods)),
        node=pods.node_name,
        has_network=not pods.host_network,
        kind=kind,
        replicas=None if kind in ("DaemonSet", "CronJob") else replicas,
        host_network=pods.host_network,
        owner=meta.controller,
    )


def read_service(given: Object) -> Service:
    """Read a Service.

    Raises:
        FieldError: the API server would refuse its selector, ports or cluster IPs.
    """
    spec = decode(given.spec, _ServiceSpec, ("spec",), Schema.PARTIAL)
    check_labels(spec.selector, ("spec", "selector"))
    ports = []
    for number, each in enumerate(spec.ports or ()):
        target = each.target_port or each.port
        port = ServicePort(each.name, each.protocol or TCP, each.port, target, each.node_port)
        check_protocol(port.protocol, ("spec", "ports", number, "protocol"))
        check_port(port.port, ("spec", "ports", number, "port"))
        check_port(target, ("spec", "ports", number, "targetPort"))
        ports.append(port)
    addresses = [each for each in spec.cluster_ips or [spec.cluster_ip] if each not in ("", "None")]
    for address in addresses:
        try:
            ip_address(address)
        except ValueError as err:
            reason = f"{quoted(address)} is neither an IP address nor None"
            raise FieldError(("spec", "clusterIP"), reason) from err
    selector = {} if spec.type == "ExternalName" else spec.selector or {}
    meta = given.metadata
    cluster_ips = canonical_addresses(addresses)
    is_headless = "None" in (spec.cluster_ip, *(spec.cluster_ips or ()))
    return Service(meta.namespace, meta.name, cluster_ips, selector, tuple(ports), is_headless)


def _check_ports(spec: PodSpec, path: Path) -> None:
    groups = {"containers": spec.containers, "initContainers": spec.init_containers}
    for group, containers in groups.items():
        for number, container in enumerate(containers or ()):
            names: set[str] = set()
            for index, port in enumerate(container.ports or ()):
                where = (*path, group, number, "ports", index)
                check_port(port.container_port, (*where, "containerPort"))
                check_protocol(port.protocol or TCP, (*where, "protocol"))
                if port.name:
                    if port.name in names:
                        raise FieldError((*where, "name"), f"{quoted(port.name)} appears twice")
                    check_port(port.name, (*where, "name"))
                    names.add(port.name)


def _check_own_selector(value: Any, kind: str, labels: Labels, path: Path) -> None:
    """Check that a workload selects its own pods."""
    if kind == "ReplicationController":
        given = LabelSelector(decode(value, dict[str, str], path))
    else:
        given = decode(value, LabelSelector, path)
    check_selector(given, path)
    errors = FieldErrors()
    selector = read_selector(given, "", errors)
    if selector is None:
        raise FieldError(path, errors.text.partition(": ")[2])
    if not selector.matches(labels):
        raise FieldError(path, "it does not match the labels of the template")
