"""An index of the cluster's pods: the addresses that each selector matches. Without I/O.

A selector is evaluated once, and its result is then updated incrementally. So one pod that changes
among thousands costs one test for each selector.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Mapping
from typing import Final, TypeVar

from weftnet.policy.rules.labels import Labels
from weftnet.policy.rules.model import NamedPort, Pod, PodSelector

#: The pods of a rule: those that any of these selectors matches.
Peers = tuple[PodSelector, ...]
#: An address with a protocol in nft's form and a port.
Service = tuple[str, str, int]

#: With more changed pods than this, all selectors are evaluated again.
_CHANGES_MAX: Final = 100
_W = TypeVar("_W")
_E = TypeVar("_E")


class PodIndex:
    """All pods that have a network of their own, and all namespaces.

    Each selector in use has a name of its own, that of its set in the kernel.
    """

    def __init__(self) -> None:
        self.pods: dict[str, Pod] = {}
        self.namespaces: dict[str, Labels] = {}
        self._by_namespace: dict[str, dict[str, Pod]] = {}
        self._members: dict[str, tuple[Peers, frozenset[str]]] = {}
        self._services: dict[str, tuple[NamedPort, frozenset[Service]]] = {}

    def set_namespaces(self, namespaces: Mapping[str, Labels]) -> None:
        """Set the labels of all namespaces."""
        if namespaces != self.namespaces:
            self.namespaces = dict(namespaces)
            self._members.clear()

    def change(self, pods: Mapping[str, Pod | None]) -> None:
        """Add or replace pods by their keys; None removes one."""
        changed = [(self.pods.get(key), pod) for key, pod in pods.items()]
        for key, pod in pods.items():
            if (old := self.pods.pop(key, None)) is not None:
                del self._by_namespace[old.namespace][key]
            if pod is not None:
                self.pods[key] = pod
                self._by_namespace.setdefault(pod.namespace, {})[key] = pod
        if len(changed) > _CHANGES_MAX:
            self._members.clear()
            self._services.clear()
            return
        _update(self._members, changed, self._addresses)
        _update(self._services, changed, _services)

    def members(self, name: str, peers: Peers) -> frozenset[str]:
        """Return the addresses of all pods that ``peers`` matches."""
        if name not in self._members:
            found = frozenset(
                address
                for selector in peers
                for namespace, pods in self._by_namespace.items()
                if selector.has_namespace(namespace, self.namespaces)
                for pod in pods.values()
                if selector.pods.matches(pod.labels)
                for address in pod.addresses
            )
            self._members[name] = peers, found
        return self._members[name][1]

    def services(self, name: str, port: NamedPort) -> frozenset[Service]:
        """Return where each pod that has a port of this name listens."""
        if name not in self._services:
            found = (_services(port, pod) for pod in self.pods.values())
            self._services[name] = port, frozenset(one for each in found for one in each)
        return self._services[name][1]

    def keep(self, names: Container[str]) -> None:
        """Drop the cached results of all other names."""
        self._members = {name: each for name, each in self._members.items() if name in names}
        self._services = {name: each for name, each in self._services.items() if name in names}

    def _addresses(self, peers: Peers, pod: Pod) -> tuple[str, ...]:
        chosen = any(selector.matches(pod, self.namespaces) for selector in peers)
        return pod.addresses if chosen else ()


def _services(port: NamedPort, pod: Pod) -> Iterable[Service]:
    return [
        (address, each.protocol.lower(), each.number)
        for each in pod.ports
        if each.name == port.name and port.protocol in ("", each.protocol)
        for address in pod.addresses
    ]


def _update(
    results: dict[str, tuple[_W, frozenset[_E]]],
    changed: Collection[tuple[Pod | None, Pod | None]],
    share: Callable[[_W, Pod], Iterable[_E]],
) -> None:
    """Update all results by what the changed pods contributed before and contribute now."""
    for name, (wanted, found) in results.items():
        gone: set[_E] = set()
        new: set[_E] = set()
        for old, pod in changed:
            gone.update(() if old is None else share(wanted, old))
            new.update(() if pod is None else share(wanted, pod))
        if gone != new:
            results[name] = wanted, (found - gone) | new
