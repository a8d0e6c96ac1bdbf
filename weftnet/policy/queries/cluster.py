"""The model of a cluster on which policy queries run, built from files or by a node. Sans-IO."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import IPv4Network, IPv6Network
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.address_plan import FAMILIES, PREFIX_BITS, AddressPlan
from weftnet.base.ip import Family, Network
from weftnet.policy.files.records import ManifestPod, Manifests, Service
from weftnet.policy.rules.addresses import Range, families_of, of_family, range_of
from weftnet.policy.rules.evaluator import Rules
from weftnet.policy.rules.labels import NAME_LABEL, Labels
from weftnet.policy.rules.model import Node, Pod, Policy, Resolved
from weftnet.policy.rules.modes import Modes

_HASH: Final = "pod-template-hash"
_JOB: Final = "job-name"
#: Labels that the controllers of StatefulSets and DaemonSets add to their pods.
_OF_SETS: Final = ("statefulset.kubernetes.io/pod-name", "pod-template-generation")
#: Labels that controllers add to pods, and that the pod template therefore lacks.
CONTROLLER_LABELS: Final = frozenset(
    (
        *(_HASH, _JOB, *_OF_SETS, "controller-revision-hash", "apps.kubernetes.io/pod-index"),
        *("batch.kubernetes.io/job-name", "batch.kubernetes.io/job-completion-index"),
    )
)
#: A CronJob names each Job by its time in minutes since 1970.
_SCHEDULED: Final = re.compile(r"-\d{8}$")
_MEMBERS_PER_LINE: Final = 1000
#: The IPv6 prefix that is assumed if the real one is not known.
_PREFIX: Final = "fd00:32::/56"


class Member(msgspec.Struct, frozen=True, gc=False):
    """A pod of the cluster, or with ``is_template`` a workload's pod template.

    ``node`` is the name of its Node, or "" if that is not known.
    """

    pod: Pod
    node: str = ""
    host_network: bool = False
    is_template: bool = False

    @property
    def workload(self) -> str:
        """The pod's workload as ``namespace/name``, inferred from the pod's name and labels."""
        name, labels = self.pod.name, self.pod.labels
        if self.is_template:
            return self.pod.key
        if _HASH in labels:
            name = name.rpartition(f"-{labels[_HASH]}-")[0] or name
        elif _JOB in labels:
            name = _SCHEDULED.sub("", labels[_JOB])
        elif any(key in labels for key in _OF_SETS):
            name = name.rpartition("-")[0] or name
        return f"{self.pod.namespace}/{name}"


class Cluster(msgspec.Struct, frozen=True):
    """The objects that queries refer to. ``origin`` names their source, for use in messages.

    ``namespaces`` has only the namespaces whose labels are known. ``services`` is None if the
    Services are not known. ``is_live`` means that the data come from a running node, so no pod or
    Node is missing and the settings are the real ones. ``notes`` are printed below every result.
    ``resolved`` has the DNS results of that node's own pods only. ``prefix`` and ``ip_families``
    are the values of ``--ipalloc-range6`` and ``--ip-families``.
    """

    origin: str
    pod_range: str
    policies: tuple[Policy, ...] = ()
    members: tuple[Member, ...] = ()
    namespaces: Mapping[str, Labels] = {}
    nodes: Mapping[str, Node] = {}
    services: tuple[Service, ...] | None = None
    aliases: Mapping[str, str] = {}
    modes: Modes = Modes()
    is_live: bool = False
    notes: tuple[str, ...] = ()
    resolved: Resolved = {}
    prefix: str = ""
    ip_families: str = "ipv4"
    #: The addresses that a node treats as possibly belonging to pods which it does not know.
    pod_ranges: tuple[Range, ...] = ()
    #: The addresses that nothing but a pod can have.
    only_pods: tuple[Range, ...] = ()

    @property
    def families(self) -> tuple[Family, ...]:
        """The families that a new pod gets."""
        return FAMILIES.get(self.ip_families, tuple(Family))

    def families_at(self, member: Member) -> tuple[Family, ...]:
        """Return the families in which a pod has addresses, or will get them."""
        node = self.nodes.get(member.node) if member.host_network else None
        return families_of((node or member.pod).addresses) or self.families

    def pod_network(self, family: Family) -> Network:
        """Return the pods' range in a family."""
        numbers = IPv4Network(self.pod_range, strict=False)
        plan = AddressPlan(IPv6Network(self.prefix or _PREFIX))
        return numbers if family is Family.IPV4 else plan.mapped(numbers)

    def pod_addresses(self, family: Family) -> Range:
        """Return the first and the last address of the pods' range in a family."""
        return range_of(self.pod_network(family))

    def with_plan(self, plan: AddressPlan) -> Cluster:
        """Return the cluster with these settings for IPv6."""
        name = next(name for name, families in FAMILIES.items() if families == plan.families)
        return replace(self, prefix=str(plan.prefix or ""), ip_families=name)

    def rules(self, pods: Iterable[Pod]) -> Rules:
        """Return the rules for evaluating these pods. An unknown namespace gets its name label."""
        names = {pod.namespace for pod in pods}
        namespaces = {**{name: {NAME_LABEL: name} for name in names}, **self.namespaces}
        rules = Rules.of(self.policies, namespaces, self.aliases, self.nodes.values(), self.modes)
        return replace(rules, pod_ranges=self.pod_ranges, only_pods=self.only_pods)

    def applied(self, files: Manifests, *, prune: bool = False) -> Cluster:
        """Return the cluster with these files applied. ``prune`` deletes policies not in them."""
        policies = {
            str(each): each for each in (*(() if prune else self.policies), *files.policies)
        }
        services = {each.key: each for each in (*(self.services or ()), *files.services)}
        members = _rolled_out(self.members, files.pods)
        plan = None if self.prefix or self.is_live else _shown_plan(members)
        return replace(
            self if plan is None else self.with_plan(plan),
            policies=tuple(policies.values()),
            members=members,
            namespaces={**self.namespaces, **files.namespaces},
            nodes={**self.nodes, **files.nodes},
            services=tuple(services.values()),
            notes=(*self.notes, *files.notes),
        )


def encode_cluster(cluster: Cluster) -> Iterator[bytes]:
    """Yield a cluster as lines of JSON: first all but its members, then the members in batches.

    ``resolved`` is left out.
    """
    yield msgspec.json.encode(replace(cluster, members=(), resolved={})) + b"\n"
    for start in range(0, len(cluster.members), _MEMBERS_PER_LINE):
        yield msgspec.json.encode(cluster.members[start : start + _MEMBERS_PER_LINE]) + b"\n"


def decode_cluster(content: bytes) -> Cluster:
    """Read what :func:`encode_cluster` wrote. Raises msgspec.DecodeError for anything else."""
    first, _, member_lines = content.partition(b"\n")
    lists = msgspec.json.Decoder(list[Member]).decode_lines(member_lines)
    members = tuple(member for batch in lists for member in batch)
    return replace(msgspec.json.decode(first, type=Cluster), members=members)


def _shown_plan(members: Iterable[Member]) -> AddressPlan | None:
    """Return the prefix and the families of the first pod that has an IPv6 address."""
    for addresses in (each.pod.addresses for each in members):
        for mapped in of_family(addresses, Family.IPV6):
            prefix = IPv6Network((mapped, PREFIX_BITS), strict=False)
            return AddressPlan(prefix, families_of(addresses))
    return None


def _rolled_out(before: Iterable[Member], given: Iterable[ManifestPod]) -> tuple[Member, ...]:
    """Apply manifests to the members, as a rollout would.

    A template replaces those pods of its workload that differ from it. If any pod matches the
    template, the pods are kept instead of the template.
    """
    members = {(each.pod.key, each.is_template): each for each in before}
    for each in given:
        # Skip templates that have an owner. An export of a cluster also has the ReplicaSets of a
        # Deployment's old versions.
        if (each.has_network or each.host_network) and not (each.is_template and each.owner):
            member = Member(each.pod, each.node, each.host_network, each.is_template)
            members[each.pod.key, each.is_template] = member
    templates = {key: each for (key, is_template), each in members.items() if is_template}
    pods = [
        each
        for each in members.values()
        if not each.is_template and _is_current(each, templates.get(each.workload))
    ]
    running = {each.workload for each in pods if each.workload != each.pod.key}
    return (*pods, *(each for key, each in templates.items() if key not in running))


def _is_current(member: Member, template: Member | None) -> bool:
    if template is None or member.workload == member.pod.key:
        return True
    given, wanted = (
        {key: value for key, value in each.pod.labels.items() if key not in CONTROLLER_LABELS}
        for each in (member, template)
    )
    # a pod may have more labels and ports than its template, since webhooks add labels and sidecars
    return (
        wanted.items() <= given.items()
        and set(template.pod.ports) <= set(member.pod.ports)
        and template.host_network == member.host_network
    )
