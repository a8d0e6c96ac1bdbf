"""The pods of this node and of some scopes, as one collection. Sans-IO.

Scopes overlap, and each watch has its own lag. So a pod's record always comes from the first of:
this node's pods, the whole cluster, the pod's namespace, any other scope, the last run.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Final

from weftnet.kube_api import store
from weftnet.kube_api.store import Store
from weftnet.policy.knowledge.scopes import CLUSTER, SCOPES_MAX, Scope
from weftnet.policy.rules.objects import KnownPod, read_pod

#: How long a scope is watched after its last use, so that short-lived pods cause no lists.
LINGER_S: Final = 300.0
#: Time for a relabelled pod to appear in one selector's watch after it has left another's.
MOVE_S: Final = 0.25


class WatchedPods:
    """The stores of pods. ``saved`` are the pods of the last run."""

    def __init__(self, node: str, saved: Mapping[str, KnownPod]) -> None:
        self.own = Store(store.pods_on(node), read_pod, journal=True)
        self.own.replace_items({key: each for key, each in saved.items() if each.node == node})
        #: The stores that the caller has to keep up to date, besides ``own``.
        self.stores: dict[Scope, Store[KnownPod]] = {}
        #: Those of them that policies need now.
        self.needed: list[Store[KnownPod]] = []
        self._saved = {key: each for key, each in saved.items() if each.node != node}
        self._changed = set(saved)
        self._removed = frozenset[str]()
        #: The ends of the scopes that are not needed any more, the first one first.
        self._unused: dict[Scope, float] = {}
        #: The times at which pods that have left a selector count as gone, likewise.
        self._moving: dict[str, float] = {}

    def require(self, scopes: Collection[Scope], now: float) -> None:
        """Set the scopes that are needed; once all pods are listed, no other scope is."""
        if CLUSTER in scopes and CLUSTER in self.stores and self.stores[CLUSTER].synced:
            scopes = [CLUSTER]
        for scope in scopes:
            self._unused.pop(scope, None)
            if scope not in self.stores:
                fields = f"spec.nodeName={scope.node}" if scope.node else ""
                source = store.pods(scope.namespace, fields=fields, labels=scope.labels)
                self.stores[scope] = Store(source, read_pod, journal=True)
        for scope in self.stores.keys() - set(scopes):
            self._unused.setdefault(scope, now + LINGER_S)
            if not self.stores[scope].synced:
                self._drop(scope)
        while len(self._unused) > SCOPES_MAX:
            self._drop(next(iter(self._unused)))
        self.needed = [self.stores[each] for each in scopes]

    def set_removed(self, nodes: frozenset[str]) -> None:
        """Set the Nodes whose addresses were taken over, so that their pods count as gone."""
        changed, self._removed = nodes ^ self._removed, nodes
        for items in (
            (self._saved, *(each.items for each in self.stores.values())) if changed else ()
        ):
            self._changed.update(key for key, each in items.items() if each.node in changed)

    def expire(self, now: float, *, is_synced: bool) -> float:
        """Drop what is due; return the next such time.

        Until all ``is_synced``, saved pods and unused scopes stand in for the missing lists.
        """
        for key in [key for key, end in self._moving.items() if end <= now]:
            del self._moving[key]
            self._changed.add(key)
        due = next(iter(self._moving.values()), math.inf)
        if not is_synced:
            return due
        self._changed.update(self._saved)
        self._saved = {}
        for scope in [scope for scope, end in self._unused.items() if end <= now]:
            self._drop(scope)
        return min(due, next(iter(self._unused.values()), math.inf))

    def _drop(self, scope: Scope) -> None:
        del self._unused[scope]
        dropped = self.stores.pop(scope)
        self._changed.update(dropped.items, dropped.take_changes())

    def collect(self, changed: Store[KnownPod], now: float) -> None:
        """Take note of the changes of a store."""
        may_move = changed.source.labels and sum(bool(each.labels) for each in self.stores) > 1
        for key, record in changed.take_changes().items():
            if may_move and record is None:
                self._moving.setdefault(key, now + MOVE_S)
            else:
                self._changed.add(key)

    def get(self, key: str) -> KnownPod | None:
        """Return a pod's record."""
        found = self._find(key)
        return None if found is None or found.node in self._removed else found

    def _find(self, key: str) -> KnownPod | None:
        if (found := self.own.items.get(key)) is not None:
            return found
        for scope in (CLUSTER, Scope(key.partition("/")[0])):
            if (whole := self.stores.get(scope)) is not None and whole.synced:
                return whole.items.get(key)
        copies = (each.items[key] for each in self.stores.values() if key in each.items)
        return next(copies, self._saved.get(key))

    def all(self) -> dict[str, KnownPod]:
        """Return all records."""
        keys = set(self._saved).union(self.own.items, *(one.items for one in self.stores.values()))
        return {key: found for key in keys if (found := self.get(key)) is not None}

    @property
    def has_changes(self) -> bool:
        """True if :meth:`take_changes` has something."""
        return bool(self._changed)

    def take_changes(self) -> dict[str, KnownPod | None]:
        """Return the records that may have changed since the last call, None for a missing pod."""
        changed, self._changed = self._changed, set()
        return {key: self.get(key) for key in changed}
