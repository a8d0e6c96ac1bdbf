"""Caches of the API objects that policies need.

Which pods are watched depends on the policies of this node's pods. So a change of policies,
namespaces or these pods is held back while the lists that it needs are read. Otherwise allowed
peers would be denied for that time.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final

import anyio
import msgspec

from weftnet.base.log import kv
from weftnet.base.trigger import Trigger
from weftnet.cluster import store
from weftnet.cluster.api import Api
from weftnet.cluster.store import Source, Store
from weftnet.cluster.watching import reflect
from weftnet.policy.knowledge.pod_addresses import PodRef
from weftnet.policy.knowledge.scopes import CLUSTER, Scopes, peers_of
from weftnet.policy.knowledge.snapshot import FORM, PARTIAL_FORM, ClusterSnapshot
from weftnet.policy.knowledge.watched_pods import WatchedPods
from weftnet.policy.rules import cluster_policy, network_policy, objects
from weftnet.policy.rules.evaluator import denies_unattributed
from weftnet.policy.rules.labels import Labels
from weftnet.policy.rules.model import Node, Policy
from weftnet.policy.rules.nodes import selects_nodes
from weftnet.policy.rules.objects import KnownPod

log = logging.getLogger(__name__)

#: Longest delay of changes, so that one tenant's stream of new selectors cannot hold back those of
#: others. Only the list of all pods is awaited to its end: it may take minutes, and is needed once.
HOLD_S: Final = 3.0


class ApiChanges(msgspec.Struct, frozen=True):
    """Changed objects by their names, None for a deleted one; ``policies`` has both kinds.

    ``is_partial`` says that pods may be missing which the policies of this node's pods select.
    """

    pods: Mapping[str, KnownPod | None] = {}
    namespaces: Mapping[str, Labels | None] = {}
    policies: Mapping[str, Policy | None] = {}
    nodes: Mapping[str, Node | None] = {}
    is_partial: bool = False


class ApiCache:
    """The namespaces and policies of the cluster, and the pods that concern the Node ``node``.

    ``on_change`` is called after each change. The snapshot saved by the last run is used until the
    first lists are complete. Nodes are watched only once a policy selects some.
    """

    def __init__(
        self, api: Api, node: str, saved: ClusterSnapshot | None, on_change: Callable[[], None]
    ) -> None:
        self._api = api
        self._on_change = on_change
        self._pods = WatchedPods(node, {} if saved is None else saved.pods)
        self._namespaces = Store(store.NAMESPACES, objects.read_namespace, journal=True)
        self._policies = Store(
            Source(network_policy.PATH), network_policy.read_network_policy, journal=True
        )
        self._cluster_policies = Store(
            Source(cluster_policy.PATH, optional=True),
            cluster_policy.read_cluster_policy,
            journal=True,
        )
        self._nodes = Store(store.NODES, objects.read_node, journal=True)
        self._nodes_selected = anyio.Event()
        self._scopes = Scopes(self._namespaces.items)
        #: False if the scopes may not fit the policies any more.
        self._is_planned = False
        self._denies_unwatched = True
        self._wake = Trigger()
        self._held_until: float | None = None
        self._was_known = saved is not None
        #: The lists without which changes were last let through; None before the first time.
        self._skipped: list[Store[KnownPod]] | None = None
        if saved is not None:
            self._namespaces.replace_items(saved.namespaces)
            self._policies.replace_items(saved.policies)
            self._cluster_policies.replace_items(saved.cluster_policies)
            self._nodes.replace_items(saved.nodes)
            if any(map(selects_nodes, self.cluster_policies)):
                self._nodes_selected.set()

    async def run(self) -> None:
        """Watch the API until cancelled."""
        api, own = self._api, self._pods.own
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(reflect, api, own, partial(self._on_pods, own))
            tasks.start_soon(reflect, api, self._namespaces, self._on_namespaces)
            tasks.start_soon(reflect, api, self._policies, self._replan)
            tasks.start_soon(reflect, api, self._cluster_policies, self._on_cluster_policies)
            tasks.start_soon(self._watch_scopes)
            await self._nodes_selected.wait()
            await reflect(api, self._nodes, self._notify)

    async def _watch_scopes(self) -> None:
        """Start and stop the watches of other nodes' pods."""

        async def watch(pods: Store[KnownPod], scope: anyio.CancelScope) -> None:
            with scope:
                await reflect(self._api, pods, partial(self._on_pods, pods))

        running: dict[Store[KnownPod], anyio.CancelScope] = {}
        was_loading = False
        async with anyio.create_task_group() as tasks:
            while True:
                now, is_loading = anyio.current_time(), self.is_loading
                due = self._pods.expire(now, is_synced=self.synced)
                wanted = set(self._pods.stores.values())
                for each in running.keys() - wanted:
                    running.pop(each).cancel()
                for each in wanted - running.keys():
                    running[each] = anyio.CancelScope()
                    tasks.start_soon(watch, each, running[each])
                if not is_loading and (was_loading or self._pods.has_changes):
                    self._on_change()
                was_loading = is_loading
                await self._wake.wait(min(due - now, HOLD_S / 10 if is_loading else math.inf))

    def set_denies_unwatched(self, denies: bool) -> None:
        """Set whether Deny rules match the address of each pod that is not watched."""
        if denies != self._denies_unwatched:
            self._denies_unwatched = denies
            self._replan()

    def _notify(self) -> None:
        self._wake.set()
        self._on_change()

    def _replan(self) -> None:
        self._is_planned = False
        self._notify()

    def _on_pods(self, pods: Store[KnownPod]) -> None:
        self._pods.collect(pods, anyio.current_time())
        self._is_planned &= pods is not self._pods.own
        self._notify()

    def _on_namespaces(self) -> None:
        self._scopes = Scopes(self._namespaces.items)
        self._replan()

    def _on_cluster_policies(self) -> None:
        """Handle changed ClusterNetworkPolicies; one that selects Nodes waits for their list."""
        if not self._nodes_selected.is_set() and any(map(selects_nodes, self.cluster_policies)):
            self._nodes_selected.set()
            self._was_known = False
        self._replan()

    def _missing(self) -> list[Store[KnownPod]]:
        """Return the needed stores that lack their list."""
        if not self._is_planned:
            self._is_planned = True
            own = (each.pod for each in self._pods.own.items.values() if each.has_network)
            policies = (*self._policies.items.values(), *self.cluster_policies)
            peers = peers_of(
                own, policies, self._namespaces.items, denies_unwatched=self._denies_unwatched
            )
            scopes = self._scopes.covering(peers)
            if CLUSTER in scopes and CLUSTER not in self._pods.stores:
                log.info("watching all pods of the cluster", extra=kv(policy=scopes[CLUSTER]))
            self._pods.require(scopes, anyio.current_time())
        return [each for each in self._pods.needed if not each.synced]

    @property
    def _inputs(self) -> tuple[Store[Any], ...]:
        always = self._pods.own, self._namespaces, self._policies, self._cluster_policies
        return (*always, self._nodes) if self._nodes_selected.is_set() else always

    @property
    def synced(self) -> bool:
        """True if every collection that is needed was read from the API."""
        return all(each.synced for each in self._inputs) and not self._missing()

    @property
    def is_loading(self) -> bool:
        """True while changes are held back, so that no pod may start."""
        missing = set(self._missing()).difference(self._skipped or ())
        if not (awaited := [each for each in missing if not each.problem]):
            return False
        if self._held_until is None:
            self._held_until = anyio.current_time() + HOLD_S
        return anyio.current_time() < self._held_until or self._pods.stores.get(CLUSTER) in awaited

    @property
    def is_known(self) -> bool:
        """True if the policies of the cluster are known, from the API or from the last run."""
        if not self._was_known:
            self._was_known = all(each.synced for each in self._inputs) and not self.is_loading
        return self._was_known

    def problem(self) -> str:
        """Return why the caches may be stale; "" if they are not."""
        stores = (*self._inputs, *self._pods.stores.values())
        return next((each.problem for each in stores if each.problem), "")

    @property
    def is_version_unknown(self) -> bool:
        """True while ClusterNetworkPolicies are defined, but not served in a known version."""
        return self._cluster_policies.is_unserved

    @property
    def has_policies(self) -> bool:
        """True if the cluster has a policy of any kind."""
        return bool(self._policies.items or self._cluster_policies.items)

    def lacks(self, pod: PodRef) -> bool:
        """Return whether an own pod's labels are yet to come from an API server that responds."""
        known = self._pods.own.items.get(pod.pod)
        is_same = known is not None and pod.uid in ("", known.uid)
        has_namespace = pod.pod.partition("/")[0] in self._namespaces.items
        problem = self._pods.own.problem or self._namespaces.problem
        return not (is_same and has_namespace) and not problem

    def take_changes(self) -> ApiChanges:
        """Return the objects that have changed since the last call."""
        if self.is_loading and self._skipped is not None:
            pods, nodes = self._pods.take_changes(with_own=False), self._nodes.take_changes()
            return ApiChanges(pods, nodes=nodes, is_partial=bool(self._skipped))
        self._skipped, self._held_until = self._missing(), None
        return ApiChanges(
            self._pods.take_changes(with_own=True),
            self._namespaces.take_changes(),
            self._policies.take_changes() | self._cluster_policies.take_changes(),
            self._nodes.take_changes(),
            bool(self._skipped),
        )

    def snapshot(self) -> ClusterSnapshot:
        """Return a snapshot of the current content."""
        has_all = CLUSTER in self._pods.stores and self._pods.stores[CLUSTER].synced
        denies_pods = any(
            denies_unattributed(rule, policy.tier, direction)
            for policy in self.cluster_policies
            for direction, rules in policy.rules.items()
            for rule in rules
        )
        return ClusterSnapshot(
            form=PARTIAL_FORM if denies_pods and not has_all else FORM,
            pods=self._pods.all(),
            namespaces=dict(self._namespaces.items),
            policies=dict(self._policies.items),
            cluster_policies=dict(self._cluster_policies.items),
            nodes=dict(self._nodes.items),
        )

    @property
    def cluster_policies(self) -> Iterable[Policy]:
        """All ClusterNetworkPolicies."""
        return self._cluster_policies.items.values()
