"""Finds the policies that select each pod of this host, for each kind of traffic. Sans-IO."""

from __future__ import annotations

import operator
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cached_property

import msgspec

from weftnet.base.ip import Family
from weftnet.policy.kernel.parts import Path, Traffic
from weftnet.policy.rules.addresses import families_of, of_family
from weftnet.policy.rules.evaluator import Rules
from weftnet.policy.rules.model import Direction, Pod, Policy, Tier
from weftnet.policy.rules.nodes import selects_nodes, towards_own_node

_Policies = tuple[Policy, ...]


class LocalPod(msgspec.Struct, frozen=True, dict=True):
    """A pod of this host: its key, its addresses, and the host's ends of its interfaces."""

    key: str
    addresses: tuple[str, ...]
    ports: tuple[str, ...] = ()

    @cached_property
    def namespace(self) -> str:
        """The pod's namespace."""
        return self.key.partition("/")[0]

    @cached_property
    def families(self) -> tuple[Family, ...]:
        """The families in which the pod has addresses."""
        return families_of(self.addresses)

    def addresses_in(self, family: Family) -> tuple[str, ...]:
        """Return the pod's addresses of one family."""
        return self.addresses if self.families == (family,) else of_family(self.addresses, family)


class Selection(msgspec.Struct, frozen=True):
    """The policies for one kind of a pod's traffic, and the tiers that are in audit mode.

    If ``is_known`` is false, the pod's labels are unknown, and ``policies`` are all the policies
    that could select it.
    """

    traffic: Traffic
    policies: _Policies
    audited: frozenset[Tier]
    is_known: bool

    @property
    def is_enforced(self) -> bool:
        """True if one of the policies can drop packets."""
        return any(each.tier not in self.audited for each in self.policies)


class Profile(msgspec.Struct, frozen=True, eq=False):
    """All :class:`Selection` objects of a pod.

    Pods with the same namespace, policies and families share one profile.
    """

    selections: tuple[Selection, ...]


class Selections:
    """Computes the selections of this host's pods, and caches them until pod or policies change."""

    def __init__(self) -> None:
        #: Pod's key → the pod, the policies that could select it, and the policies that select it.
        self._results: dict[str, tuple[Pod, _Policies, _Policies]] = {}
        #: Namespace → the policies that could select its pods. An unchanged tuple is reused.
        self._candidates: dict[str, _Policies] = {}

    def select(
        self, rules: Rules, local: Collection[LocalPod], pods: Mapping[str, Pod]
    ) -> dict[LocalPod, Profile]:
        """Return the profile of each local pod that at least one policy selects."""
        self._update_candidates(rules, {each.namespace for each in local})
        before, self._results = self._results, {}
        profiles: dict[object, Profile] = {}
        found: dict[LocalPod, Profile] = {}
        for each in local:
            namespace = each.namespace
            policies = self._candidates[namespace]
            pod = pods.get(each.key) if namespace in rules.namespaces else None
            if pod is not None:
                known = before.get(each.key)
                if known is None or known[0] is not pod or known[1] is not policies:
                    chosen = (
                        policy for policy in policies if policy.subject.pods.matches(pod.labels)
                    )
                    known = pod, policies, tuple(chosen)
                self._results[each.key] = known
                policies = known[2]
            key = namespace, each.families, pod is None, *map(id, policies)
            if (profile := profiles.get(key)) is None:
                selections = _by_path(rules, each, policies, is_known=pod is not None)
                profile = profiles[key] = Profile(tuple(selections))
            if profile.selections:
                found[each] = profile
        return found

    def _update_candidates(self, rules: Rules, namespaces: Iterable[str]) -> None:
        by_namespace: dict[str, list[Policy]] = {}
        for policy in rules.policies:
            by_namespace.setdefault(policy.subject.namespace, []).append(policy)
        before, self._candidates = self._candidates, {}
        for each in namespaces:
            old, new = before.get(each, ()), _candidates(rules, each, by_namespace)
            self._candidates[each] = old if _are_same(old, new) else new


def _candidates(
    rules: Rules, namespace: str, by_namespace: Mapping[str, list[Policy]]
) -> _Policies:
    """Return the policies that may select pods of a namespace, in order."""
    shared = [
        policy
        for policy in by_namespace.get("", ())
        if namespace not in rules.namespaces
        or policy.subject.has_namespace(namespace, rules.namespaces)
    ]
    return tuple(
        sorted([*shared, *by_namespace.get(namespace, ())], key=lambda policy: policy.tier)
    )


def _are_same(some: _Policies, others: _Policies) -> bool:
    return len(some) == len(others) and all(map(operator.is_, some, others, strict=False))


def _by_path(
    rules: Rules, pod: LocalPod, policies: _Policies, *, is_known: bool
) -> Iterator[Selection]:
    ingress, egress = (
        tuple(policy for policy in policies if direction in policy.rules)
        for direction in (Direction.INGRESS, Direction.EGRESS)
    )
    if rules.modes.own_node:
        to_node = egress
    else:
        to_node = towards_own_node(egress) if is_known else tuple(filter(selects_nodes, egress))
    paths = {
        Path.INGRESS: ingress,
        Path.GROUPS: ingress,
        Path.EGRESS: egress,
        Path.TO_NODE: to_node,
    }
    audited = rules.audited_tiers(pod.namespace)
    for family in pod.families:
        for path, each in paths.items():
            if each:
                yield Selection(Traffic(path, family), each, audited, is_known)
