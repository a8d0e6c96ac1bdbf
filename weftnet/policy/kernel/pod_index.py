"""An index of the known pods, which keeps the address sets of policy rules up to date. Sans-IO.

Each pod selector and each named port in a rule has an nftables set. The index computes such a set
once, by examining only the pods that have a label which the selector requires. After that it
updates the set whenever a pod changes.

A changed pod is tested only against the selectors that could match it, judging by its namespace and
labels. The cost of a change thus depends on neither the number of pods nor the number of policies.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from typing import Final

from weftnet.base.ip import Family
from weftnet.linux.packet_filter.tables import ADDRESSES, SERVICES, Element, LiveSet, Set
from weftnet.policy.rules.addresses import of_family
from weftnet.policy.rules.labels import IN, NAME_LABEL, Labels, Selector
from weftnet.policy.rules.model import NamedPort, Pod, PodSelector

#: The definition of a set: the addresses of the pods that any of the selectors matches, or the
#: address, protocol and port number of each pod that has the named port.
Wanted = tuple[PodSelector, ...] | NamedPort
#: The key under which a selector is indexed: namespace, label key and label value. "" means any.
_Anchor = tuple[str, str, str]
_ANY_LABEL: Final = ("", "")
_NONE: Final = frozenset[str]()
#: This many steps of a set intersection take about as long as one test of a selector.
_INTERSECTIONS_PER_TEST: Final = 20
#: A set in use.
_Followed = tuple[Wanted, Family, LiveSet]


class PodIndex:
    """The known pods that are not on the host's network, all namespaces, and the sets in use.

    Each set has the same name here as in the kernel.
    """

    def __init__(self) -> None:
        self.pods: dict[str, Pod] = {}
        #: Replaced, not modified, at each change, so that readers may keep a reference.
        self.namespaces: Mapping[str, Labels] = {}
        self._by_namespace: dict[str, set[str]] = {}
        self._by_label: dict[tuple[str, str], set[str]] = {}
        self._by_port: dict[str, set[str]] = {}
        self._sets: dict[str, _Followed] = {}
        #: An index of ``_sets``. It is None after a change of ``_sets``, and is rebuilt on demand.
        self._followers: _Followers | None = None

    def change(
        self, pods: Mapping[str, Pod | None], namespaces: Mapping[str, Labels | None] | None = None
    ) -> None:
        """Add or replace pods by their keys, and namespaces by their names; None removes one."""
        if namespaces:
            keys = (key for name in namespaces for key in self._by_namespace.get(name, ()))
            pods = {**{key: self.pods[key] for key in keys}, **pods}
        # all deletions come first, since an address may have moved from one pod to another
        for key in pods:
            if (old := self.pods.get(key)) is not None:
                for live, element in self._elements(old):
                    live.discard(element)
                self._leave(key, old)
        if namespaces:
            merged = {**self.namespaces, **namespaces}
            self.namespaces = {name: each for name, each in merged.items() if each is not None}
        for key, pod in pods.items():
            if pod is None:
                self.pods.pop(key, None)
                continue
            self._enter(key, pod)
            for live, element in self._elements(pod):
                live.add(element)

    def set_for(self, name: str, wanted: Wanted, family: Family) -> Set:
        """Return the set with this name, computing it if it is new. It is kept up to date."""
        if name not in self._sets:
            self._sets[name] = wanted, family, LiveSet(self._compute(wanted, family))
            self._followers = None
        kinds = SERVICES if isinstance(wanted, NamedPort) else ADDRESSES
        return kinds[family], self._sets[name][2]

    def cost(self, wanted: Wanted, limit: int) -> int:
        """Count the pods and namespaces examined in computing a set; stop above ``limit``."""
        if isinstance(wanted, NamedPort):
            return len(self._by_port.get(wanted.name, ()))
        total = 0
        for selector in wanted:
            keys, examined = self._candidates(selector)
            total += examined + len(keys)
            if total > limit:
                break
        return total

    def size(self, name: str) -> int:
        """Return the number of elements of a set, 0 if it is not in use."""
        return len(self._sets[name][2].elements) if name in self._sets else 0

    def keep(self, names: Container[str]) -> None:
        """Drop all sets except those in ``names``."""
        for name in [name for name in self._sets if name not in names]:
            del self._sets[name]
            self._followers = None

    def _enter(self, key: str, pod: Pod) -> None:
        self.pods[key] = pod
        self._by_namespace.setdefault(pod.namespace, set()).add(key)
        for label in pod.labels.items():
            self._by_label.setdefault(label, set()).add(key)
        for port in pod.ports:
            self._by_port.setdefault(port.name, set()).add(key)

    def _leave(self, key: str, pod: Pod) -> None:
        _remove(self._by_namespace, [pod.namespace], key)
        _remove(self._by_label, pod.labels.items(), key)
        _remove(self._by_port, {port.name for port in pod.ports}, key)

    def _compute(self, wanted: Wanted, family: Family) -> Iterator[Element]:
        if isinstance(wanted, NamedPort):
            for key in self._by_port.get(wanted.name, ()):
                yield from services(wanted, self.pods[key], family)
            return
        for selector in wanted:
            for key in self._candidates(selector)[0]:
                if selector.matches(pod := self.pods[key], self.namespaces):
                    yield from of_family(pod.addresses, family)

    def _candidates(self, selector: PodSelector) -> tuple[Collection[str], int]:
        """Return a small superset of a selector's pods, and the cost of finding that superset."""
        # Each "In" requirement of the selector gives one condition: a list with one group of pods
        # for each allowed value of the label. A selected pod is in some group of every condition.
        conditions = [
            [self._by_label.get((requirement.key, value), _NONE) for value in requirement.values]
            for requirement in selector.pods.requirements
            if requirement.operator == IN
        ]
        examined, names, spaces = 0, _named_namespaces(selector), self.namespaces
        fewest = min(map(_total, conditions), default=len(self.pods))
        if names is None and selector.namespaces.requirements and fewest > len(spaces):
            examined = len(spaces)
            names = [each for each in spaces if selector.has_namespace(each, spaces)]
        if names is not None:
            conditions.append([self._by_namespace.get(name, _NONE) for name in names])
        if not conditions:
            return self.pods, 0
        first, *others = sorted(conditions, key=_total)
        keys = _NONE.union(*first)
        for groups in others:
            examined += len(keys) // _INTERSECTIONS_PER_TEST
            keys = _NONE.union(*(keys & each for each in groups))
        return keys, examined

    def _elements(self, pod: Pod) -> Iterator[tuple[LiveSet, Element]]:
        """Yield the elements that a pod contributes to the sets in use."""
        if not (self._sets and pod.addresses):
            return
        if self._followers is None:
            self._followers = _Followers(self._sets.values())
        for selector, family, live in self._followers.of_labels(pod):
            if selector.matches(pod, self.namespaces):
                yield from ((live, address) for address in of_family(pod.addresses, family))
        for port, family, live in self._followers.of_ports(pod):
            yield from ((live, each) for each in services(port, pod, family))


class _Followers:
    """The sets in use, indexed by the namespace, label or port name that their pods must have."""

    def __init__(self, sets: Iterable[_Followed]) -> None:
        self._selectors = defaultdict[_Anchor, list[tuple[PodSelector, Family, LiveSet]]](list)
        self._ports = defaultdict[str, list[tuple[NamedPort, Family, LiveSet]]](list)
        for wanted, family, live in sets:
            if isinstance(wanted, NamedPort):
                self._ports[wanted.name].append((wanted, family, live))
                continue
            for selector in wanted:
                names = _named_namespaces(selector) or ()
                namespace = next(iter(names)) if len(names) == 1 else ""
                for key, value in _required_labels(selector.pods):
                    self._selectors[namespace, key, value].append((selector, family, live))

    def of_labels(self, pod: Pod) -> Iterator[tuple[PodSelector, Family, LiveSet]]:
        for namespace in (pod.namespace, ""):
            for key, value in (_ANY_LABEL, *pod.labels.items()):
                yield from self._selectors.get((namespace, key, value), ())

    def of_ports(self, pod: Pod) -> Iterator[tuple[NamedPort, Family, LiveSet]]:
        for name in {port.name for port in pod.ports}:
            yield from self._ports.get(name, ())


def services(port: NamedPort, pod: Pod, family: Family) -> list[Element]:
    """Return address, protocol and number of a pod's ports that have this name."""
    return [
        (address, declared.protocol.lower(), declared.number)
        for declared in pod.ports
        if declared.name == port.name and port.protocol in ("", declared.protocol)
        for address in of_family(pod.addresses, family)
    ]


def _required_labels(selector: Selector) -> list[tuple[str, str]]:
    """Return a list of labels such that every selected pod has at least one of them."""
    for each in selector.requirements:
        if each.operator == IN:
            return [(each.key, value) for value in each.values]
    return [_ANY_LABEL]


def _named_namespaces(selector: PodSelector) -> Collection[str] | None:
    """Return the only namespaces that a selector can match; None if it does not name them."""
    if selector.namespace:
        return (selector.namespace,)
    requirements = selector.namespaces.requirements
    return next((e.values for e in requirements if (e.key, e.operator) == (NAME_LABEL, IN)), None)


def _total(groups: Iterable[Collection[str]]) -> int:
    return sum(map(len, groups))


def _remove[K](index: dict[K, set[str]], under: Iterable[K], key: str) -> None:
    for each in under:
        index[each].remove(key)
        if not index[each]:
            del index[each]
