"""The pods of other nodes that a node has to watch for the policies of its own. Without I/O.

The address of a pod that is not watched is unattributed: it matches no rule that allows pods, and
each that denies some. A pod need not be watched if that gives the same verdicts as its labels.

Source of truth: docs/design/watches.md#watched-pods.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import cache, cached_property
from itertools import product
from typing import Final

import msgspec

from weftnet.policy.rules.labels import EXISTS, IN, MISSING, NOT_IN, Selector
from weftnet.policy.rules.model import (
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
_ALL_PODS: Final = PodSelector()

_NAME: Final = r"[A-Za-z0-9]([-\w.]{0,61}[A-Za-z0-9])?"
_KEY: Final = re.compile(rf"([-a-z0-9.]{{1,253}}/)?{_NAME}", re.ASCII)
_VALUE: Final = re.compile(_NAME, re.ASCII)
_FORMS: Final = {IN: "{} in ({})", NOT_IN: "{} notin ({})", EXISTS: "{}", MISSING: "!{}"}
_QUERY_LEN_MAX: Final = 2000


class Scope(msgspec.Struct, frozen=True):
    """The pods of one namespace, or those of all namespaces that match a label selector."""

    namespace: str = ""
    labels: str = ""


CLUSTER: Final = Scope()


def peers_of(
    own: Iterable[Pod],
    policies: Iterable[Policy],
    namespaces: Namespaces,
    *,
    denies_unwatched: bool = True,
) -> dict[PodSelector, str]:
    """Return selectors for all pods that the verdicts of ``own`` depend on, each with a policy."""
    own = list(own)
    spaces = {"", *(each.namespace for each in own)}
    near = [each for each in policies if each.subject.namespace in spaces]
    near.sort(key=lambda each: each.order)
    selections = {
        tuple(at for at, each in enumerate(near) if each.subject.matches(pod, namespaces))
        for pod in own
    }
    found: dict[PodSelector, str] = {}

    @cache
    def add(at: int, direction: Direction, denies_others: bool) -> bool:
        """Add the peers of a policy; return ``denies_others`` for the policy before it."""
        name = str(near[at])
        for rule in reversed(near[at].rules.get(direction, ())):
            found.update(dict.fromkeys(_needs(rule, direction, denies_others=denies_others), name))
            if rule.action is Action.DENY and _ALL_PODS in (rule.peers or ()):
                denies_others |= rule.ports is None
                if not denies_unwatched:
                    found[_ALL_PODS] = name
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


def _has_addresses(rule: Rule) -> bool:
    """Return whether a rule may match a pod that it does not select."""
    return rule.peers is None or not all(isinstance(each, PodSelector) for each in rule.peers)


def _needs(rule: Rule, direction: Direction, *, denies_others: bool) -> list[PodSelector]:
    selectors = [each for each in rule.peers or () if isinstance(each, PodSelector)]
    needs_ports = direction is Direction.EGRESS and any(
        isinstance(each, NamedPort) for each in rule.ports or ()
    )
    if needs_ports and _has_addresses(rule):
        return [_ALL_PODS]
    if rule.action is Action.DENY and _ALL_PODS in selectors and not needs_ports:
        return []
    if rule.action is Action.ACCEPT or denies_others or not selectors:
        return selectors
    return [_ALL_PODS]  # any other pod has to be told from a new one that the rule selects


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

    def covering(self, peers: Mapping[PodSelector, str]) -> dict[Scope, str]:
        """Return scopes that have all selected pods, each with a policy that needs it."""
        before, self._known, self._compared = self._known, {}, 0
        found: dict[Scope, str] = {}
        for peer, policy in peers.items():
            self._known[peer] = before[peer] if peer in before else self._of(peer)
            found |= dict.fromkeys(self._known[peer], policy)
            if CLUSTER in found or len(found) > SCOPES_MAX:
                return {CLUSTER: policy}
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
