"""Computes which pods of other nodes this node must watch to enforce its pods' policies. Sans-IO.

Watching all pods is expensive in a large cluster. So the policies are first reduced to *needs*, the
groups of pods on which their decisions depend. The needs are then covered by *scopes*, each of
which is one watch at the API server.

The address of an unwatched pod is *unattributed*. It matches every rule that denies some pods, and
no rule that allows only some pods. It does match a rule for all pods, because the Nodes publish
*records* of which addresses only pods can have (:mod:`weftnet.policy.knowledge.node_records`).
A pod need not be watched if these defaults lead to the same decisions as its labels would.

Ref: docs/design/cluster.md#watched-pods.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache, cached_property
from itertools import product
from typing import Final

import msgspec

from weftnet.policy.knowledge.node_records import Coverage
from weftnet.policy.rules.labels import EXISTS, IN, MISSING, NOT_IN, Selector
from weftnet.policy.rules.model import (
    ALL_PODS,
    Action,
    Direction,
    NamedPort,
    Namespaces,
    Pod,
    PodSelector,
    Policy,
    Rule,
    Tier,
)

#: Maximum number of scopes. Each takes a connection, and a node may run pods of 110 namespaces.
SCOPES_MAX: Final = 128
#: If a selector requires a pod label and spans more namespaces than this, one watch by label
#: replaces the watches of those namespaces.
_NAMESPACES_MAX: Final = 3
#: Maximum number of namespaces that one call tests against selectors, since other tasks cannot
#: run meanwhile.
_COMPARED_MAX: Final = 200_000
#: Maximum number of Nodes without a record whose pods are watched separately for each Node.
_NODES_MAX: Final = 16

_NAME: Final = r"[A-Za-z0-9]([-\w.]{0,61}[A-Za-z0-9])?"
_KEY: Final = re.compile(rf"([-a-z0-9.]{{1,253}}/)?{_NAME}", re.ASCII)
_VALUE: Final = re.compile(_NAME, re.ASCII)
_FORMS: Final = {IN: "{} in ({})", NOT_IN: "{} notin ({})", EXISTS: "{}", MISSING: "!{}"}
_QUERY_LEN_MAX: Final = 2000


class Scope(msgspec.Struct, frozen=True):
    """The pods of one namespace or Node, or all that match a label selector."""

    namespace: str = ""
    labels: str = ""
    node: str = ""


CLUSTER: Final = Scope()
#: A group of pods that must be known: those that a selector matches, those that have a named port,
#: or CLUSTER if the labels of all pods are needed.
Need = PodSelector | NamedPort | Scope


def peers_of(
    own: Iterable[Pod],
    policies: Iterable[Policy],
    namespaces: Namespaces,
    *,
    denies_unwatched: bool = True,
) -> dict[Need, str]:
    """Return the needs of the local pods ``own``, each with the name of a policy that causes it.

    ``denies_unwatched`` is true if a Deny rule for all pods matches every unwatched pod.
    """
    # examine only one of several replicas
    own = {(each.namespace, *each.labels.items()): each for each in own}.values()
    spaces = {"", *(each.namespace for each in own)}
    near = [each for each in policies if each.subject.namespace in spaces]
    near.sort(key=lambda each: each.order)
    selections = {
        tuple(at for at, policy in enumerate(near) if policy.subject.matches(pod, namespaces))
        for pod in own
    }
    found: dict[Need, str] = {}

    @cache
    def add(at: int, direction: Direction, denies_others: bool) -> bool:
        """Add a policy's needs. Return the ``denies_others`` to use for the preceding policy."""
        name = str(near[at])
        for rule in reversed(near[at].rules.get(direction, ())):
            found.update(dict.fromkeys(_needs(rule, direction, denies_others=denies_others), name))
            if rule.action is Action.DENY and ALL_PODS in (rule.peers or ()):
                denies_others |= rule.ports is None
                if not denies_unwatched:
                    found[ALL_PODS] = name
            elif rule.action is not Action.DENY and _has_addresses(rule):
                denies_others = False
        return denies_others

    for selection, tier, direction in product(selections, Tier, Direction):
        # True if the later rules of the tier deny all traffic of the pods that they do not select.
        # An unwatched pod is then denied anyway, so an earlier Deny rule needs only the pods that
        # it selects.
        denies_others = False
        for at in reversed(selection):
            if near[at].tier is tier:
                denies_others = add(at, direction, denies_others)
    return found


def has_range_rule(policy: Policy) -> bool:
    """Return whether a policy has an Accept or Pass rule for all pods. It matches by address."""
    rules = (rule for of_direction in policy.rules.values() for rule in of_direction)
    return any(each.action is not Action.DENY and ALL_PODS in (each.peers or ()) for each in rules)


def unbound_ports(policy: Policy) -> set[str]:
    """Return the named ports to which a policy allows egress without selecting pods by label."""
    rules = policy.rules.get(Direction.EGRESS, ())
    return {port.name for rule in rules for port in _unbound_ports(rule, Direction.EGRESS)}


def _has_addresses(rule: Rule) -> bool:
    """Return whether a rule can match a pod by its address alone, without its labels."""
    peers = (ALL_PODS,) if rule.peers is None else rule.peers
    return any(each == ALL_PODS or not isinstance(each, PodSelector) for each in peers)


def _named_ports(rule: Rule, direction: Direction) -> list[NamedPort]:
    ports = rule.ports if direction is Direction.EGRESS else ()
    return [NamedPort(each.name) for each in ports or () if isinstance(each, NamedPort)]


def _unbound_ports(rule: Rule, direction: Direction) -> list[NamedPort]:
    is_unbound = rule.action is Action.ACCEPT and _has_addresses(rule)
    return _named_ports(rule, direction) if is_unbound else []


def _needs(rule: Rule, direction: Direction, *, denies_others: bool) -> Sequence[Need]:
    selectors = [each for each in rule.peers or () if isinstance(each, PodSelector)]
    if rule.action is Action.ACCEPT:
        return [*selectors, *_unbound_ports(rule, direction)]
    if _named_ports(rule, direction) and _has_addresses(rule):
        return [CLUSTER]
    if ALL_PODS in selectors:
        return [ALL_PODS] if rule.action is Action.PASS else []
    if denies_others or not selectors:
        return selectors
    # Watch all pods. Otherwise a pod that the rule does not select would be unattributed, and the
    # rule would deny it too.
    return [CLUSTER]


class Scopes:
    """Maps needs to scopes, and caches the results. Make a new object when namespaces change."""

    def __init__(self, namespaces: Namespaces) -> None:
        self._namespaces = namespaces
        self._known: dict[PodSelector, list[Scope]] = {}
        self._compared = 0

    @cached_property
    def _by_label(self) -> dict[tuple[str, str], list[str]]:
        found: dict[tuple[str, str], list[str]] = {}
        for name, labels in self._namespaces.items():
            for label in labels.items():
                found.setdefault(label, []).append(name)
        return found

    def covering(self, needs: Mapping[Need, str], coverage: Coverage) -> dict[Scope, str]:
        """Return scopes that cover all needed pods, each with the name of a policy that needs it.

        If the result includes CLUSTER, it keeps the other scopes too, as their lists arrive sooner.
        """
        before, self._known, self._compared = self._known, {}, 0
        found: dict[Scope, str] = {}
        for need, policy in needs.items():
            if isinstance(need, Scope):
                scopes = [need]
            elif is_by_records(need):
                scopes = _of_records(need, coverage)
            else:
                assert isinstance(need, PodSelector)
                scopes = self._known[need] = before[need] if need in before else self._of(need)
            if len(found.keys() | set(scopes)) > SCOPES_MAX:
                return found | {CLUSTER: policy}
            found |= dict.fromkeys(scopes, policy)
        return found

    def _of(self, peer: PodSelector) -> list[Scope]:
        if peer.namespace:
            return [Scope(peer.namespace)]
        labels = ",".join(_query(peer.pods))
        if not peer.namespaces.requirements or self._compared > _COMPARED_MAX:
            return [Scope(labels=labels)]
        having = (
            [
                name
                for value in required.values
                for name in self._by_label.get((required.key, value), ())
            ]
            for required in peer.namespaces.requirements
            if required.operator == IN
        )
        candidates = min(having, key=len, default=self._namespaces)
        self._compared += len(candidates)
        names = [each for each in candidates if peer.has_namespace(each, self._namespaces)]
        # a selector that only excludes labels matches nearly all pods of the cluster
        is_narrow = labels and not peer.pods.matches({})
        if len(names) > (_NAMESPACES_MAX if is_narrow else SCOPES_MAX):
            return [Scope(labels=labels)]
        return [Scope(each) for each in names]


def is_by_records(need: Need) -> bool:
    """Return whether the records of the Nodes decide which pods are watched for a need."""
    return isinstance(need, NamedPort) or need == ALL_PODS


def _of_records(need: Need, coverage: Coverage) -> list[Scope]:
    if coverage.unrecorded is None or len(coverage.unrecorded) > _NODES_MAX:
        return [CLUSTER]
    namespaces = coverage.ports.get(need.name, ()) if isinstance(need, NamedPort) else ()
    return [*map(Scope, namespaces), *(Scope(node=each) for each in coverage.unrecorded)]


def _query(selector: Selector) -> Iterator[str]:
    """Yield the requirements that fit into an API query. Omitting one only selects more pods."""
    room = _QUERY_LEN_MAX
    for each in selector.requirements:
        text = _FORMS[each.operator].format(each.key, ",".join(each.values))
        if (
            len(text) < room
            and _KEY.fullmatch(each.key)
            and all(map(_VALUE.fullmatch, each.values))
        ):
            room -= len(text) + 1
            yield text
