"""Copies of the objects in the cluster's API that policies need."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from typing import Any

import anyio

from weftnet.cluster import nodes
from weftnet.cluster.api import Api
from weftnet.cluster.reflector import Reflector
from weftnet.cluster.watching import reflect
from weftnet.policy.knowledge.memory import Remembered
from weftnet.policy.rules import cluster_policy, network_policy, objects
from weftnet.policy.rules.labels import Labels
from weftnet.policy.rules.model import Node, Policy
from weftnet.policy.rules.nodes import names_nodes
from weftnet.policy.rules.objects import KnownPod


class Copies:
    """The pods, namespaces and policies of the cluster, kept up to date.

    ``on_change`` is called after each change. What the node remembers of its last run serves until
    the API has answered. Nodes are followed only once a policy names some.
    """

    def __init__(
        self, api: Api, remembered: Remembered | None, on_change: Callable[[], None]
    ) -> None:
        rng = random.SystemRandom()
        self._api = api
        self._on_change = on_change
        self._pods: Reflector[KnownPod] = Reflector(objects.read_pod, rng)
        self._namespaces: Reflector[Labels] = Reflector(objects.read_namespace, rng)
        self._policies: Reflector[Policy] = Reflector(network_policy.read_network_policy, rng)
        self._cluster_policies: Reflector[Policy] = Reflector(
            cluster_policy.read_cluster_policy, rng, optional=True
        )
        self._nodes: Reflector[Node] = Reflector(objects.read_node, rng)
        self._nodes_named = anyio.Event()
        self._remembers = remembered is not None
        if remembered is not None:
            self._pods.items = dict(remembered.pods)
            self._namespaces.items = dict(remembered.namespaces)
            self._policies.items = dict(remembered.policies)
            self._cluster_policies.items = dict(remembered.cluster_policies)
            self._nodes.items = dict(remembered.nodes)
            if any(map(names_nodes, self.cluster_policies)):
                self._nodes_named.set()

    async def run(self) -> None:
        """Follow the API until cancelled."""
        paths: list[tuple[str, Reflector[Any]]] = [
            (objects.PODS, self._pods),
            (objects.NAMESPACES, self._namespaces),
            (network_policy.PATH, self._policies),
        ]
        async with anyio.create_task_group() as tasks:
            for path, copy in paths:
                tasks.start_soon(reflect, self._api, path, copy, self._on_change)
            tasks.start_soon(
                reflect,
                self._api,
                cluster_policy.PATH,
                self._cluster_policies,
                self._look_for_nodes,
            )
            await self._nodes_named.wait()
            await reflect(self._api, nodes.PATH, self._nodes, self._on_change)

    def _look_for_nodes(self) -> None:
        """Handle changed ClusterNetworkPolicies; one that names Nodes waits for their list."""
        if not self._nodes_named.is_set() and any(map(names_nodes, self.cluster_policies)):
            self._nodes_named.set()
            self._remembers = False  # what the last run knew lacks the Nodes
        self._on_change()

    @property
    def _all(self) -> tuple[Reflector[Any], ...]:
        always = self._pods, self._namespaces, self._policies, self._cluster_policies
        return (*always, self._nodes) if self._nodes_named.is_set() else always

    @property
    def synced(self) -> bool:
        """True once every collection was read from the API."""
        return all(copy.synced for copy in self._all)

    @property
    def is_known(self) -> bool:
        """True if the policies of the cluster are known, from the API or from the last run."""
        return self._remembers or self.synced

    def problem(self) -> str:
        """Return why the copies may be outdated; "" if they are not."""
        return next((copy.problem for copy in self._all if copy.problem), "")

    def take(self) -> Remembered:
        """Return the present content, which does not change any more."""
        return Remembered(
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
