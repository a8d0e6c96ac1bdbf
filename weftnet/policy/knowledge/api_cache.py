"""Caches of the API objects that policies need."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import anyio
import msgspec

from weftnet.cluster import store
from weftnet.cluster.api import Api
from weftnet.cluster.store import Source, Store
from weftnet.cluster.watching import reflect
from weftnet.policy.knowledge.pod_addresses import PodRef
from weftnet.policy.knowledge.snapshot import ClusterSnapshot
from weftnet.policy.rules import cluster_policy, network_policy, objects
from weftnet.policy.rules.labels import Labels
from weftnet.policy.rules.model import Node, Policy
from weftnet.policy.rules.nodes import selects_nodes
from weftnet.policy.rules.objects import KnownPod


class ApiChanges(msgspec.Struct, frozen=True):
    """Changed objects by their names, None for a deleted one; ``policies`` has both kinds."""

    pods: Mapping[str, KnownPod | None] = {}
    namespaces: Mapping[str, Labels | None] = {}
    policies: Mapping[str, Policy | None] = {}
    nodes: Mapping[str, Node | None] = {}


class ApiCache:
    """The pods, namespaces and policies of the cluster, kept up to date.

    ``on_change`` is called after each change. The snapshot saved by the last run is used until the
    first lists are complete. Nodes are watched only once a policy selects some.
    """

    def __init__(
        self, api: Api, saved: ClusterSnapshot | None, on_change: Callable[[], None]
    ) -> None:
        self._api = api
        self._on_change = on_change
        self._pods = Store(store.pods(), objects.read_pod, journal=True)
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
        self._has_saved = saved is not None
        if saved is not None:
            self._pods.replace_items(saved.pods)
            self._namespaces.replace_items(saved.namespaces)
            self._policies.replace_items(saved.policies)
            self._cluster_policies.replace_items(saved.cluster_policies)
            self._nodes.replace_items(saved.nodes)
            if any(map(selects_nodes, self.cluster_policies)):
                self._nodes_selected.set()

    async def run(self) -> None:
        """Watch the API until cancelled."""
        async with anyio.create_task_group() as tasks:
            for cache in (self._pods, self._namespaces, self._policies):
                tasks.start_soon(reflect, self._api, cache, self._on_change)
            tasks.start_soon(
                reflect,
                self._api,
                self._cluster_policies,
                self._on_cluster_policies,
            )
            await self._nodes_selected.wait()
            await reflect(self._api, self._nodes, self._on_change)

    def _on_cluster_policies(self) -> None:
        """Handle changed ClusterNetworkPolicies; one that selects Nodes waits for their list."""
        if not self._nodes_selected.is_set() and any(map(selects_nodes, self.cluster_policies)):
            self._nodes_selected.set()
            self._has_saved = False  # the saved snapshot lacks the Nodes
        self._on_change()

    @property
    def _all(self) -> tuple[Store[Any], ...]:
        always = self._pods, self._namespaces, self._policies, self._cluster_policies
        return (*always, self._nodes) if self._nodes_selected.is_set() else always

    @property
    def synced(self) -> bool:
        """True once every collection was read from the API."""
        return all(cache.synced for cache in self._all)

    @property
    def is_known(self) -> bool:
        """True if the policies of the cluster are known, from the API or from the last run."""
        return self._has_saved or self.synced

    def problem(self) -> str:
        """Return why the caches may be stale; "" if they are not."""
        return next((cache.problem for cache in self._all if cache.problem), "")

    @property
    def is_version_unknown(self) -> bool:
        """True while ClusterNetworkPolicies are defined, but not served in a known version."""
        return self._cluster_policies.is_unserved

    @property
    def has_policies(self) -> bool:
        """True if the cluster has a policy of any kind."""
        return bool(self._policies.items or self._cluster_policies.items)

    def lacks(self, pod: PodRef) -> bool:
        """Return whether a pod's labels are yet to come from an API server that responds."""
        known = self._pods.items.get(pod.pod)
        is_same = known is not None and pod.uid in ("", known.uid)
        has_namespace = pod.pod.partition("/")[0] in self._namespaces.items
        return not (is_same and has_namespace) and not self.problem()

    def take_changes(self) -> ApiChanges:
        """Return the objects that have changed since the last call."""
        return ApiChanges(
            self._pods.take_changes(),
            self._namespaces.take_changes(),
            self._policies.take_changes() | self._cluster_policies.take_changes(),
            self._nodes.take_changes(),
        )

    def snapshot(self) -> ClusterSnapshot:
        """Return a snapshot of the current content."""
        return ClusterSnapshot(
            pods=dict(self._pods.items),
            namespaces=dict(self._namespaces.items),
            policies=dict(self._policies.items),
            cluster_policies=dict(self._cluster_policies.items),
            nodes=dict(self._nodes.items),
        )

    @property
    def cluster_policies(self) -> Iterable[Policy]:
        """All ClusterNetworkPolicies."""
        return self._cluster_policies.items.values()
