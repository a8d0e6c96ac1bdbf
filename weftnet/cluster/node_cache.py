"""A cache of the cluster's Nodes, which stays usable while the API server is unreachable."""

from __future__ import annotations

from collections.abc import Mapping

from weftnet.base.trigger import Trigger
from weftnet.cluster import store
from weftnet.cluster.api import Api
from weftnet.cluster.errors import DENIED
from weftnet.cluster.nodes import DENIALS_KEY, PATH, ClusterNode, read_node
from weftnet.cluster.store import Store
from weftnet.cluster.watching import reflect


async def set_denials_key(api: Api, node: str, text: str | None) -> None:
    """Write a Node's annotation DENIALS_KEY, or remove it. Raises ApiError.

    The subresource ``status`` takes annotations too, so the pod needs no right to change the spec.
    """
    await api.request(
        "PATCH",
        f"{PATH}/{node}/status",
        body={"metadata": {"annotations": {DENIALS_KEY: text}}},
        content_type="application/strategic-merge-patch+json",
    )


class NodeCache:
    """The cluster's nodes by name. ``name`` is that of this node."""

    def __init__(self, api: Api, name: str) -> None:
        self._api = api
        self.name = name
        self._store: Store[ClusterNode] = Store(store.NODES, read_node)
        self._triggers: list[Trigger] = []

    def subscribe(self) -> Trigger:
        """Return a new trigger that is set whenever the Nodes change."""
        trigger = Trigger()
        self._triggers.append(trigger)
        return trigger

    @property
    def nodes(self) -> Mapping[str, ClusterNode]:
        """All known nodes by name."""
        return self._store.items

    @property
    def own(self) -> ClusterNode | None:
        """This host's Node; None if it is not listed, as when the list is another cluster's."""
        return self._store.items.get(self.name)

    @property
    def identities(self) -> frozenset[str]:
        """The UIDs of all known Node objects."""
        return frozenset(one.uid for one in self._store.items.values())

    def problem(self) -> str:
        """Return why the cache may be stale or unusable; "" if it is neither."""
        if not self._store.problem and self._store.synced and self.own is None:
            return (
                f"the cluster has no node {self.name}; NODE_NAME has to be the pod's spec.nodeName"
            )
        return self._store.problem

    def access_problem(self) -> str:
        """Return why the pod has no API access; "" if it has, or had before an outage."""
        if self.own is None:
            return self.problem() or "the list of Nodes has not arrived from the API server"
        return self._store.problem if self._store.failure_status in DENIED else ""

    async def run(self) -> None:
        """Keep the cache up to date until cancelled."""
        await reflect(self._api, self._store, self._changed)

    def _changed(self) -> None:
        for trigger in self._triggers:
            trigger.set()
