"""This module caches the cluster's Nodes, and keeps them while the API server is unreachable."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final
from urllib.parse import quote

import msgspec

from weftnet.base.trigger import Trigger
from weftnet.kube_api import store
from weftnet.kube_api.api import Api
from weftnet.kube_api.errors import MALFORMED, NOT_FOUND, ApiError, decode
from weftnet.kube_api.nodes import PATH, ClusterNode, read_node
from weftnet.kube_api.store import ApiStore
from weftnet.kube_api.watching import reflect

_STORED_PER_S: Final = 50
#: The number of Nodes from which a starting node learns whether its cluster uses host keys.
_SAMPLE: Final = 50
#: A callback that takes a Node before and after a change. None means that the Node does not exist.
Follower = Callable[[ClusterNode | None, ClusterNode | None], None]


class _Page(msgspec.Struct):
    items: list[msgspec.Raw] | None = None


async def request_node(api: Api, name: str) -> ClusterNode | None:
    """Request a Node as it is now; return None if there is none. Raises ApiError."""
    path = f"{PATH}/{quote(name, safe='')}"
    try:
        return read_node(await api.request("GET", path))
    except MALFORMED as err:
        raise ApiError(f"the Node {name} cannot be parsed: {err}") from err
    except ApiError as err:
        if err.status != NOT_FOUND:
            raise
        return None


async def request_some_nodes(api: Api) -> list[ClusterNode]:
    """Request the first page of the Nodes as they are now. Raises ApiError."""
    page = decode(await api.request("GET", PATH, query={"limit": str(_SAMPLE)}), _Page)
    try:
        return [read_node(each) for each in page.items or ()]
    except MALFORMED as err:
        raise ApiError(f"a Node cannot be parsed: {err}") from err


class NodeCache:
    """The cluster's Nodes by name.

    ``name`` is the name of this host's Node, or "" if this host is not a Node of the cluster.
    """

    def __init__(self, api: Api, name: str) -> None:
        self._api = api
        self.name = name
        self._store: ApiStore[ClusterNode] = ApiStore(store.NODES, read_node, journal=True)
        self._nodes: dict[str, ClusterNode] = {}
        self._followers: list[Follower] = []
        self._had_own = False

    def follow(self, follower: Follower) -> None:
        """Call ``follower`` for each known Node now, and for each change from now on.

        A kubelet's heartbeat does not count as a change.
        """
        self._followers.append(follower)
        for node in self._nodes.values():
            follower(None, node)

    def on_change(
        self, callback: Callable[[], None], part: Callable[[ClusterNode], object]
    ) -> None:
        """Call ``callback`` when ``part`` of a Node changes, appears or disappears."""

        def compare(old: ClusterNode | None, new: ClusterNode | None) -> None:
            if (old and part(old)) != (new and part(new)):
                callback()

        self._followers.append(compare)

    def subscribe(self, part: Callable[[ClusterNode], object] = lambda node: node) -> Trigger:
        """Return a trigger that is set when ``part`` of a Node changes, appears or disappears."""
        trigger = Trigger()
        self.on_change(trigger.set, part)
        return trigger

    def subscribe_own(self) -> Trigger:
        """Return a trigger that is set when this host's Node changes."""
        return self.subscribe(lambda node: node if node.name == self.name else None)

    @property
    def nodes(self) -> Mapping[str, ClusterNode]:
        """All known nodes by name."""
        return self._nodes

    @property
    def own(self) -> ClusterNode | None:
        """This host's Node; None if it is not listed, as when the list is another cluster's."""
        return self._nodes.get(self.name)

    @property
    def is_deleted(self) -> bool:
        """True if this host's Node was listed in this run, and no longer is."""
        return self._had_own and self.own is None

    @property
    def is_synced(self) -> bool:
        """True once a complete list was read."""
        return self._store.synced

    @property
    def store_interval_s(self) -> float:
        """The minimum interval between writes of a file of all Nodes; it grows with the cluster."""
        return len(self._nodes) / _STORED_PER_S

    def problem(self) -> str:
        """Return why the cache may be stale or unusable; "" if it is neither."""
        if self.is_deleted:
            return f"the Node {self.name} was deleted; restart its kubelet to register it again"
        if not self._store.problem and self._store.synced and self.name and self.own is None:
            return (
                f"the cluster has no node {self.name}; NODE_NAME has to be the pod's spec.nodeName"
            )
        return self._store.problem

    def access_problem(self) -> str:
        """Return why this host's Node is not known; "" if it is."""
        if self.own is not None:
            return ""
        return self.problem() or "the list of Nodes has not arrived from the API server"

    async def run(self) -> None:
        """Keep the cache up to date until cancelled."""
        await reflect(self._api, self._store, self._changed)

    def _changed(self) -> None:
        changes, error = self._store.take_changes(), None
        # process our own Node first, because followers do not trust a list that lacks it
        for name, new in sorted(changes.items(), key=lambda each: each[0] != self.name):
            old = self._nodes.pop(name, None)
            if new is not None:
                self._nodes[name] = new
                self._had_own |= name == self.name
            for follower in self._followers if old != new else ():
                try:
                    follower(old, new)
                except Exception as err:  # noqa: BLE001  the others must not miss a deleted Node
                    error = err
        self._api.backoff.nodes = len(self._nodes)
        if error is not None:
            raise error
