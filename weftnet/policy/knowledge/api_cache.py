"""Watches and caches the Kubernetes objects that network policy needs on this node.

All namespaces and policies are watched, and all pods of this Node. Pods of other Nodes are watched
only if the policies of local pods refer to them. Each such watch covers one *scope*: a namespace, a
label selector, a Node or the whole cluster (:mod:`weftnet.policy.knowledge.scopes`).

A changed policy is enforced at once, even if it needs a scope that is not listed yet. Until the
list arrives, the addresses of those pods are *unattributed*: they get only the rights that every
pod would get.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any, Final

import anyio
import msgspec

from weftnet.base.log import kv
from weftnet.base.reconciler import keep_running
from weftnet.base.trigger import Trigger
from weftnet.kube_api import store
from weftnet.kube_api.api import Api
from weftnet.kube_api.store import ApiStore
from weftnet.kube_api.watching import reflect, refresh, share
from weftnet.policy.knowledge.node_records import Coverage
from weftnet.policy.knowledge.pod_addresses import PodRef
from weftnet.policy.knowledge.scopes import (
    CLUSTER,
    SCOPES_MAX,
    Need,
    Scope,
    Scopes,
    is_by_records,
    peers_of,
)
from weftnet.policy.knowledge.snapshot import ClusterSnapshot
from weftnet.policy.knowledge.verification import CLUSTER_POLICIES, POLICIES, Verifier
from weftnet.policy.rules import cluster_policy, network_policy, objects
from weftnet.policy.rules.labels import Labels
from weftnet.policy.rules.model import Node, Policy
from weftnet.policy.rules.nodes import selects_nodes
from weftnet.policy.rules.objects import KnownPod, read_pod

log = logging.getLogger(__name__)

#: A list of pods that takes longer than this is reported as a problem.
LIST_S: Final = 3.0
#: How long a scope is watched after its last use, so that short-lived pods do not each cause a new
#: list request.
LINGER_S: Final = 300.0
#: A pod that leaves one label selector's watch is kept for this time. If it was relabelled, it can
#: meanwhile appear in the watch of another selector.
MOVE_S: Final = 0.25


class WatchedPods:
    """The pods from all watches, merged into one view. ``saved`` are the pods of the last run.

    Scopes overlap, and each watch has its own lag, so several watches may disagree about a pod. Its
    record is always taken from the first available source in this order: this Node's pods, the
    whole cluster, the pod's namespace, any other scope, the last run.
    """

    def __init__(self, node: str, saved: Mapping[str, KnownPod]) -> None:
        self.own = ApiStore(store.pods_on(node), read_pod, journal=True)
        self.own.replace_items({key: each for key, each in saved.items() if each.node == node})
        #: The stores that the caller has to keep up to date, besides ``own``.
        self.stores: dict[Scope, ApiStore[KnownPod]] = {}
        #: The stores that the current policies need.
        self.needed: list[ApiStore[KnownPod]] = []
        self._saved = {key: each for key, each in saved.items() if each.node != node}
        self._changed = set(saved)
        self._removed = frozenset[str]()
        #: Scope that is no longer needed → the time at which its watch ends, the earliest first.
        self._unused: dict[Scope, float] = {}
        #: Pod that has left a selector's watch → the time when it counts as gone, earliest first.
        self._moving: dict[str, float] = {}

    def require(self, scopes: Collection[Scope], now: float) -> None:
        """Set the needed scopes.

        If they include CLUSTER and its list has arrived, the other scopes are no longer needed.
        """
        if CLUSTER in scopes and CLUSTER in self.stores and self.stores[CLUSTER].synced:
            scopes = [CLUSTER]
        for scope in scopes:
            self._unused.pop(scope, None)
            if scope not in self.stores:
                fields = f"spec.nodeName={scope.node}" if scope.node else ""
                source = store.pods(scope.namespace, fields=fields, labels=scope.labels)
                self.stores[scope] = ApiStore(source, read_pod, journal=True)
        for scope in self.stores.keys() - set(scopes):
            self._unused.setdefault(scope, now + LINGER_S)
            if not self.stores[scope].synced:
                self._drop(scope)
        while len(self._unused) > SCOPES_MAX:
            self._drop(next(iter(self._unused)))
        self.needed = [self.stores[each] for each in scopes]

    def set_removed(self, nodes: frozenset[str]) -> None:
        """Set the Nodes whose IPAM ranges other nodes have reclaimed. Their pods count as gone."""
        changed, self._removed = nodes ^ self._removed, nodes
        for items in (
            (self._saved, *(each.items for each in self.stores.values())) if changed else ()
        ):
            self._changed.update(key for key, each in items.items() if each.node in changed)

    def expire(self, now: float, *, is_synced: bool) -> float:
        """Drop the pods and unused scopes whose time is over. Return the time of the next expiry.

        Until ``is_synced`` is true, the saved pods and the unused scopes are kept, because they
        substitute for the lists that are still missing.
        """
        for key in [key for key, end in self._moving.items() if end <= now]:
            del self._moving[key]
            self._changed.add(key)
        due = next(iter(self._moving.values()), math.inf)
        if not is_synced:
            return due
        self.drop_saved()
        for scope in [scope for scope, end in self._unused.items() if end <= now]:
            self._drop(scope)
        return min(due, next(iter(self._unused.values()), math.inf))

    @property
    def has_saved(self) -> bool:
        """True while pods of the last run substitute for lists that are still missing."""
        return bool(self._saved)

    def drop_saved(self) -> None:
        """Forget the pods of the last run."""
        self._changed.update(self._saved)
        self._saved = {}

    def _drop(self, scope: Scope) -> None:
        del self._unused[scope]
        dropped = self.stores.pop(scope)
        self._changed.update(dropped.items, dropped.take_changes())

    def collect(self, changed: ApiStore[KnownPod], now: float) -> None:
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
        keys = set(self._saved).union(
            self.own.items, *(each.items for each in self.stores.values())
        )
        return {key: found for key in keys if (found := self.get(key)) is not None}

    @property
    def has_changes(self) -> bool:
        """True if :meth:`take_changes` would return any pod."""
        return bool(self._changed)

    def take_changes(self) -> dict[str, KnownPod | None]:
        """Return the records that may have changed since the last call, None for a missing pod."""
        changed, self._changed = self._changed, set()
        return {key: self.get(key) for key in changed}


class ApiChanges(msgspec.Struct, frozen=True):
    """The objects that have changed, by name. None stands for a deleted object.

    ``policies`` has both NetworkPolicies and ClusterNetworkPolicies. ``is_partial`` means that some
    peers which the policies of local pods select may not be known yet. ``has_own`` means that some
    of the changed pods are or were on this Node.
    """

    pods: Mapping[str, KnownPod | None] = {}
    namespaces: Mapping[str, Labels | None] = {}
    policies: Mapping[str, Policy | None] = {}
    nodes: Mapping[str, Node | None] = {}
    is_partial: bool = False
    has_own: bool = False


class ApiCache:
    """The namespaces and policies of the cluster, and the pods that concern the Node ``node``.

    ``on_change`` is called after each change. The snapshot saved by the last run is used until the
    first lists are complete. Nodes are tracked only after a policy has selected some.
    """

    def __init__(
        self, api: Api, node: str, saved: ClusterSnapshot | None, on_change: Callable[[], None]
    ) -> None:
        self._api = api
        self._on_change = on_change
        self._pods = WatchedPods(node, {} if saved is None else saved.pods)
        self._namespaces = ApiStore(store.NAMESPACES, objects.read_namespace, journal=True)
        self._policies = ApiStore(POLICIES, network_policy.read_network_policy, journal=True)
        self._cluster_policies = ApiStore(
            CLUSTER_POLICIES, cluster_policy.read_cluster_policy, journal=True
        )
        self._nodes = ApiStore(store.NODES, objects.read_node, journal=True)
        self._nodes_selected = anyio.Event()
        self._scopes = Scopes(self._namespaces.items)
        #: False if the needed scopes must be recomputed, because policies or pods have changed.
        self._is_planned = False
        self._denies_unwatched = True
        self._coverage = Coverage()
        self._uses_records = False
        #: The time since which the list of a needed scope has been missing.
        self._missing_since = math.inf
        #: Scope → the name of one policy that needs it.
        self._needed_by: dict[Scope, str] = {}
        self._wake = Trigger()
        self._was_known = saved is not None
        self._has_given_nodes = False
        self._has_own_changes = False
        if saved is not None:
            self._namespaces.replace_items(saved.namespaces)
            self._policies.replace_items(saved.policies)
            self._cluster_policies.replace_items(saved.cluster_policies)
            self._nodes.replace_items(saved.nodes)
            if any(map(selects_nodes, self.cluster_policies)):
                self._nodes_selected.set()
        self.verifier = Verifier(api, self._pods.own)
        #: The stores whose watches are shared with other parts of the node, with their callbacks.
        self._shared: dict[ApiStore[Any], Callable[[], None]] = {
            self._pods.own: partial(self._on_pods, self._pods.own),
            self._namespaces: self._on_namespaces,
            self._nodes: self._on_nodes,
        }
        for each, on_store_change in self._shared.items():
            share(api, each, on_store_change)

    async def run(self) -> None:
        """Watch the API until cancelled."""
        api = self._api
        async with anyio.create_task_group() as tasks:
            for each in (self._pods.own, self._namespaces):
                tasks.start_soon(reflect, api, each, self._shared[each])
            tasks.start_soon(reflect, api, self._policies, self._replan)
            tasks.start_soon(reflect, api, self._cluster_policies, self._on_cluster_policies)
            tasks.start_soon(keep_running, "watch the pods of other Nodes", self._watch_scopes)
            tasks.start_soon(keep_running, "verify the policies of new pods", self.verifier.run)
            await self._nodes_selected.wait()
            await reflect(api, self._nodes, self._on_nodes)

    async def _watch_scopes(self) -> None:
        """Start and stop the watches of other nodes' pods."""

        async def watch(pods: ApiStore[KnownPod], scope: anyio.CancelScope) -> None:
            with scope:
                await reflect(self._api, pods, partial(self._on_pods, pods))

        running: dict[ApiStore[KnownPod], anyio.CancelScope] = {}
        async with anyio.create_task_group() as tasks:
            while True:
                now = anyio.current_time()
                due = self._pods.expire(now, is_synced=self.synced)
                wanted = set(self._pods.stores.values())
                for each in running.keys() - wanted:
                    running.pop(each).cancel()
                for each in wanted - running.keys():
                    running[each] = anyio.CancelScope()
                    tasks.start_soon(watch, each, running[each])
                if self._pods.has_changes:
                    self._on_change()
                await self._wake.wait(due - now)

    def set_coverage(self, coverage: Coverage, *, denies_unwatched: bool) -> None:
        """Set what the Nodes have published about the pods that this node does not watch.

        ``denies_unwatched`` is true if a Deny rule for all pods matches every unwatched pod by its
        address alone.
        """
        if (coverage, denies_unwatched) != (self._coverage, self._denies_unwatched):
            self._coverage, self._denies_unwatched = coverage, denies_unwatched
            self._pods.set_removed(coverage.removed)
            self._replan()

    def _notify(self) -> None:
        self._wake.set()
        self._on_change()

    def _replan(self) -> None:
        self._is_planned = False
        self._notify()

    def _on_pods(self, pods: ApiStore[KnownPod]) -> None:
        self._pods.collect(pods, anyio.current_time())
        if pods is self._pods.own:
            self._is_planned = False
            self._has_own_changes = True
            self.verifier.pods_changed()
        elif pods is self._pods.stores.get(CLUSTER) and len(self._pods.needed) > 1:
            self._is_planned = False
        self._notify()

    def _on_nodes(self) -> None:
        if self._nodes_selected.is_set():
            self._notify()
        else:
            self._nodes.take_changes()

    def _on_namespaces(self) -> None:
        self._scopes = Scopes(self._namespaces.items)
        self._replan()

    def _on_cluster_policies(self) -> None:
        """Handle changed ClusterNetworkPolicies. Begin to track Nodes if a policy selects some."""
        if not self._nodes_selected.is_set() and any(map(selects_nodes, self.cluster_policies)):
            self._nodes_selected.set()
            self._was_known &= self._nodes.synced
        self._replan()

    def _needs(self, pods: Iterable[KnownPod]) -> dict[Need, str]:
        own = (each.pod for each in pods if each.has_network)
        return peers_of(
            own, self.policies, self._namespaces.items, denies_unwatched=self._denies_unwatched
        )

    def _missing(self) -> list[ApiStore[KnownPod]]:
        """Return the needed stores that are not listed yet. Recompute the scopes if necessary."""
        if not self._is_planned:
            self._is_planned = True
            needs = self._needs(self.own.values())
            self._uses_records = any(map(is_by_records, needs))
            scopes = self._needed_by = self._scopes.covering(needs, self._coverage)
            if CLUSTER in scopes and CLUSTER not in self._pods.stores:
                log.info("watching all pods of the cluster", extra=kv(policy=scopes[CLUSTER]))
            self._pods.require(scopes, anyio.current_time())
        missing = [each for each in self._pods.needed if not each.synced]
        now = anyio.current_time()
        self._missing_since = min(self._missing_since, now) if missing else math.inf
        return missing

    @property
    def _is_partial(self) -> bool:
        return bool(self._missing()) or (self._uses_records and not self._coverage.is_settled)

    def awaits_list(self, pod: PodRef) -> bool:
        """Return whether a list that the policies of a local pod need is still in progress."""
        missing = [each for each in self._missing() if not each.problem]
        if not missing or (known := self.own.get(pod.pod)) is None:
            return False
        scopes = Scopes(self._namespaces.items).covering(self._needs([known]), self._coverage)
        stores = self._pods.stores
        return any(stores.get(each, stores.get(CLUSTER)) in missing for each in scopes)

    def needs_saved(self, pod: PodRef) -> bool:
        """Return whether the rules of a local pod would still rely on pods of the last run.

        Those pods may be gone, and other pods may have their addresses. If no needed list is
        missing any more, this call drops the saved pods and returns False.
        """
        known = self.own.get(pod.pod)
        if not self._pods.has_saved or known is None or not self._needs([known]):
            return False
        if not self._missing():
            self._pods.drop_saved()
        return self._pods.has_saved

    @property
    def _inputs(self) -> tuple[ApiStore[Any], ...]:
        always = self._pods.own, self._namespaces, self._policies, self._cluster_policies
        return (*always, self._nodes) if self._nodes_selected.is_set() else always

    @property
    def synced(self) -> bool:
        """True if every collection that is needed was read from the API."""
        return not self._is_partial and self.has_inputs

    @property
    def has_inputs(self) -> bool:
        """True if this run has read every collection from the API, except other Nodes' pods."""
        return all(each.synced for each in self._inputs)

    @property
    def is_known(self) -> bool:
        """True if the policies of the cluster are known, from the API or from the last run."""
        self._was_known = self._was_known or self.has_inputs
        return self._was_known

    def _failing(self) -> list[ApiStore[Any]]:
        return [each for each in (*self._inputs, *self._pods.stores.values()) if each.problem]

    def problem(self) -> str:
        """Return why the caches may be stale; "" if they are not."""
        if failing := self._failing():
            return failing[0].problem
        if (missing := self._missing()) and anyio.current_time() - self._missing_since > LIST_S:
            stores = self._pods.stores
            policy = next(name for at, name in self._needed_by.items() if stores.get(at) in missing)
            return f"the pods that {policy} needs are still being listed"
        return ""

    def stale_s(self) -> float:
        """Return for how long the caches have been stale because of :meth:`problem`, or 0."""
        if not self.problem():
            return 0.0
        since = min((each.stale_at for each in self._failing()), default=self._missing_since)
        return round(anyio.current_time() - since, 3)

    def take_past_problem(self) -> tuple[float, str]:
        """Return duration and text of the longest watch problem that ended since the last call."""
        stores = (*self._inputs, *self._pods.stores.values())
        longest = max(each.past_problem for each in stores)
        for each in stores:
            each.past_problem = 0.0, ""
        return longest

    @property
    def is_version_unknown(self) -> bool:
        """True while ClusterNetworkPolicies are defined, but not served in a known version."""
        return self._cluster_policies.is_unserved

    @property
    def has_policies(self) -> bool:
        """True if the cluster has a policy of any kind."""
        return bool(self._policies.items or self._cluster_policies.items)

    @property
    def own(self) -> Mapping[str, KnownPod]:
        """The pods of this Node."""
        return self._pods.own.items

    def lacks(self, pod: PodRef) -> bool:
        """Return whether the labels of a local pod, or of its namespace, are not known."""
        known = self.own.get(pod.pod)
        is_same = known is not None and pod.uid in ("", known.uid)
        return not (is_same and pod.pod.partition("/")[0] in self._namespaces.items)

    def is_deleted(self, pod: PodRef) -> bool:
        """Return whether the API lacks this pod on this Node, although the watches are working."""
        return self.lacks(pod) and not (self._pods.own.problem or self._namespaces.problem)

    async def refresh_own(self) -> None:
        """Restart the watch of this Node's pods, because it lags behind the kubelet."""
        await refresh(self._api, self._pods.own)

    def take_changes(self) -> ApiChanges:
        """Return the objects that have changed since the last call."""
        is_partial = self._is_partial
        has_own, self._has_own_changes = self._has_own_changes, False
        nodes: dict[str, Node | None] = {}
        if self._nodes_selected.is_set():
            nodes = self._nodes.take_changes() | (
                {} if self._has_given_nodes else self._nodes.items
            )
            self._has_given_nodes = True
        return ApiChanges(
            self._pods.take_changes(),
            self._namespaces.take_changes(),
            self._policies.take_changes() | self._cluster_policies.take_changes(),
            nodes,
            is_partial,
            has_own,
        )

    def snapshot(self) -> ClusterSnapshot:
        """Return a snapshot of the current content."""
        return ClusterSnapshot(
            pods=self._pods.all(),
            namespaces=dict(self._namespaces.items),
            policies=dict(self._policies.items),
            cluster_policies=dict(self._cluster_policies.items),
            nodes=dict(self._nodes.items) if self._nodes_selected.is_set() else {},
        )

    @property
    def policies(self) -> Iterable[Policy]:
        """All policies of both kinds."""
        return (*self._policies.items.values(), *self.cluster_policies)

    @property
    def cluster_policies(self) -> Iterable[Policy]:
        """All ClusterNetworkPolicies."""
        return self._cluster_policies.items.values()
