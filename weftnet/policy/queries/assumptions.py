"""Lists the assumptions behind the result of a policy query, as lines for the user. Sans-IO.

A query often lacks some facts, such as the labels of a namespace that is not in the files. The
evaluation then assumes a default. An assumption is reported only if some policy depends on it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from weftnet.base.ip import Family
from weftnet.policy.queries.cases import Candidate, Case
from weftnet.policy.queries.classes import rules_of
from weftnet.policy.queries.cluster import CONTROLLER_LABELS, Cluster, Member
from weftnet.policy.queries.parties import some
from weftnet.policy.queries.ports import Ports, ports_of
from weftnet.policy.rules.addresses import range_of, ranges_in
from weftnet.policy.rules.labels import NAME_LABEL
from weftnet.policy.rules.model import (
    Block,
    Direction,
    Domains,
    NamedPort,
    Peer,
    PodSelector,
    Policy,
    Rule,
)

_OPTIONS = {Family.IPV4: "--ipalloc-range", Family.IPV6: "--ipalloc-range6"}


class Assumptions:
    """Collects the assumptions of one query, each with the policies that depend on it.

    ``made_up`` are hypothetical pods, which the query has invented because no real pod matched.
    """

    def __init__(self, cluster: Cluster, made_up: Iterable[Member] = ()) -> None:
        self._cluster = cluster
        self._made_up = {each.pod.key for each in made_up}
        self._found: dict[str, set[str]] = {}
        self._seen: set[tuple[str, Direction]] = set()

    def lines(self) -> list[str]:
        """Return one line for each assumption."""
        return [f"{text} (it matters to {some(names)})" for text, names in self._found.items()]

    def check_subject(self, member: Member, direction: Direction) -> None:
        """Record the unknown labels of a pod that decide whether policies select it."""
        if member.host_network or (member.pod.key, direction) in self._seen:
            return
        self._seen.add((member.pod.key, direction))
        for policy in self._cluster.policies:
            if direction in policy.rules:
                self._add(policy, self._missing_labels(policy.subject, member))

    def check_case(self, case: Case, ports: Ports) -> None:
        """Record the unknown facts on which the policies of a connection's two ends depend."""
        for direction, own, other in (
            (Direction.EGRESS, case.source, case.destination),
            (Direction.INGRESS, case.destination, case.source),
        ):
            if own.member is None or own.end.pod is None:
                continue
            self.check_subject(own.member, direction)
            for policy in case.rules.selecting(own.end.pod, direction):
                for rule in policy.rules[direction]:
                    self._add(policy, self._of_rule(rule, other, case.destination, ports))

    def check_all(self) -> None:
        """Record the unknown facts on which any policy of the cluster depends."""
        cluster = self._cluster
        pods = [each for each in cluster.members if not each.host_network]
        bare = some({each.pod.namespace for each in pods} - cluster.namespaces.keys())
        has_templates = any(each.is_template for each in pods)
        lacks_address = not all(each.pod.addresses for each in pods)
        for policy in cluster.policies:
            peers = (peer for rule in rules_of([policy]) for peer in rule.peers or ())
            for peer in (policy.subject, *peers):
                if isinstance(peer, Block):
                    texts = self._of_block(
                        peer, cluster.families if lacks_address else (), host=True
                    )
                    self._add(policy, texts)
                elif isinstance(peer, PodSelector):
                    keys = {each.key for each in peer.namespaces.requirements} - {NAME_LABEL}
                    if bare and keys:
                        self._add(policy, [f"namespaces without an object have no labels: {bare}"])
                    keys = {each.key for each in peer.pods.requirements} & CONTROLLER_LABELS
                    if has_templates and keys:
                        self._add(policy, ["pods lack the labels that controllers add"])

    def _add(self, policy: Policy, texts: Iterable[str]) -> None:
        for text in texts:
            self._found.setdefault(text, set()).add(str(policy))

    def _of_rule(
        self, rule: Rule, other: Candidate, receiver: Candidate, ports: Ports
    ) -> Iterator[str]:
        if receiver.name in self._made_up:
            for port in rule.ports or ():
                if isinstance(port, NamedPort) and not ports_of([port], receiver.end.pod):
                    yield f"{receiver.name} has no port named {port.name}"
        texts = [text for peer in rule.peers or () for text in self._of_peer(peer, other)]
        if texts and ports_of(rule.ports, receiver.end.pod) & ports:
            yield from texts

    def _of_peer(self, peer: Peer, other: Candidate) -> Iterator[str]:
        is_pod = other.end.pod is not None
        if isinstance(peer, Domains):
            if not (is_pod or other.end.names or other.has_all_names):
                yield f"the source has not looked up an allowed domain name of {other.name}"
        elif isinstance(peer, Block):
            unplaced = [Family.of(other.end.address)] if is_pod and other.is_sample else []
            yield from self._of_block(peer, unplaced, host=not is_pod)
        elif is_pod and other.member is not None:
            yield from self._missing_labels(peer, other.member)

    def _of_block(self, block: Block, unplaced: Collection[Family], *, host: bool) -> Iterator[str]:
        """Yield the assumptions on which matching an address block depends.

        ``unplaced`` are the families in which a pod's address is unknown. ``host`` means that the
        block may be matched against a host.
        """
        cluster = self._cluster
        if block.nodes is not None:
            if host and not any(each.labels for each in cluster.nodes.values()):
                yield "the Nodes and their labels are not known, so none is selected"
        elif not cluster.is_live:
            for family in unplaced:
                if ranges_in(block.ranges, family) not in ((), (range_of(family.everywhere),)):
                    network = cluster.pod_network(family)
                    yield f"pods get addresses in {network}; {_OPTIONS[family]} sets that"
            is_unused = unplaced and Family.IPV6 not in unplaced and not cluster.prefix
            if is_unused and ranges_in(block.ranges, Family.IPV6):
                yield f"pods get no IPv6 addresses; {_OPTIONS[Family.IPV6]} gives them some"

    def _missing_labels(self, selector: PodSelector, member: Member) -> Iterator[str]:
        """Yield a line for each unknown label that a selector tests.

        Yield nothing if the known labels already show that the selector does not match.
        """
        pod = member.pod
        if selector.namespace not in ("", pod.namespace):
            return
        texts = []
        for each in selector.pods.requirements:
            is_open = pod.key in self._made_up or (
                member.is_template and each.key in CONTROLLER_LABELS
            )
            if is_open and each.key not in pod.labels:
                texts.append(f"{pod.key} has no other labels")
            elif not each.is_met(pod.labels):
                return
        known = self._cluster.namespaces.get(pod.namespace)
        for each in selector.namespaces.requirements:
            if known is None and each.key != NAME_LABEL:
                lacks = f"{self._cluster.origin} lacks its Namespace"
                texts.append(f"the namespace {pod.namespace} has no label {each.key}; {lacks}")
            elif not each.is_met(known or {NAME_LABEL: pod.namespace}):
                return
        yield from texts
