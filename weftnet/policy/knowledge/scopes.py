"""The pods of other nodes that a node has to watch for the policies of its own. Without I/O.

The address of a pod that is not watched is unattributed: it matches each rule that denies some
pods, and no rule that allows some. The records of the Nodes let it match a rule for all pods. A pod
need not be watched if that gives the same verdicts as its labels.

Source of truth: docs/design/cluster.md#watched-pods.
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

#: Each scope takes a connection. A full node may run the pods of 110 namespaces.
SCOPES_MAX: Final = 128
#: Pods with certain labels in more namespaces than this are watched by their labels.
_NAMESPACES_MAX: Final = 3
#: Most namespaces that are compared with selectors at a time, since that blocks all other tasks.
_COMPARED_MAX: Final = 200_000
#: Most Nodes without a record whose pods are watched Node by Node.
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
#: The selected pods, the pods that have a port, or CLUSTER for the labels of all.
Need = PodSelector | NamedPort | Scope


def peers_of(
    own: Iterable[Pod],
    policies: Iterable[Policy],
    namespaces: Namespaces,
    *,
    denies_unwatched: bool = True,
) -> dict[Need, str]:
    """Return all pods that the verdicts of ``own`` depend on, each with a policy."""
    own = {(each.namespace, *each.labels.items()): each for each in own}.values()  # no replicas
    spaces = {"", *(each.namespace for each in own)}
    near = [each for each in policies if each.subject.namespace in spaces]
    near.sort(key=lambda each: each.order)
    selections = {
        tuple(at for at, each in enumerate(near) if each.subject.matches(pod, namespaces))
        for pod in own
    }
    found: dict[Need, str] = {}

    @cache
    def add(at: int, direction: Direction, denies_others: bool) -> bool:
        """Add the peers of a policy; return ``denies_others`` for the policy before it."""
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
        # whether the later rules of the tier deny everything to the pods that none of them names
        denies_others = False
        for at in reversed(selection):
            if near[at].tier is tier:
                denies_others = add(at, direction, denies_others)
    return found


def has_range_rule(policy: Policy) -> bool:
    """Return whether a policy lets all pods pass, by their addresses."""
    rules = (rule for each in policy.rules.values() for rule in each)
    return any(each.action is not Action.DENY and ALL_PODS in (each.peers or ()) for each in rules)


def unbound_ports(policy: Policy) -> set[str]:
    """Return the names of the ports to which a policy allows egress, whichever pod has them."""
    rules = policy.rules.get(Direction.EGRESS, ())
    return {one.name for rule in rules for one in _unbound_ports(rule, Direction.EGRESS)}


def _has_addresses(rule: Rule) -> bool:
    """Return whether a rule may match a pod without its labels."""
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
    return [CLUSTER]  # any other pod must be distinguished from a new one that is selected


class Scopes:
    """The scopes of selectors, which are computed once for a state of the namespaces."""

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
        """Return scopes that have all needed pods, each with a policy that needs it.

        CLUSTER does not displace the others, which can be listed sooner.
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
            [name for value in each.values for name in self._by_label.get((each.key, value), ())]
            for each in peer.namespaces.requirements
            if each.operator == IN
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
    """Yield the requirements that fit into a query; leaving one out only selects more pods."""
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
