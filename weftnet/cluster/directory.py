"""The node's copy of the cluster's list of Nodes, which stays usable while the API is away."""

from __future__ import annotations

import random
from collections.abc import Mapping

import anyio

from weftnet.cluster.api import Api
from weftnet.cluster.nodes import PATH, ClusterNode, read_node
from weftnet.cluster.reflector import Reflector
from weftnet.cluster.watching import reflect


class News:
    """A signal that nodes have changed, for one reader."""

    def __init__(self) -> None:
        self._event = anyio.Event()

    def set(self) -> None:
        """Signal a change of nodes."""
        self._event.set()

    async def wait(self, most_s: float | None = None) -> None:
        """Wait for the next change, ``most_s`` seconds at most."""
        with anyio.move_on_after(most_s):
            await self._event.wait()
        self._event = anyio.Event()


class Directory:
    """The cluster's nodes by name. ``name`` is that of this node."""

    def __init__(self, api: Api, name: str, rng: random.Random) -> None:
        self._api = api
        self.name = name
        self._copy: Reflector[ClusterNode] = Reflector(read_node, rng)
        self._readers: list[News] = []

    def reader(self) -> News:
        """Return a new signal by which another part of the program can wait for changes."""
        news = News()
        self._readers.append(news)
        return news

    @property
    def nodes(self) -> Mapping[str, ClusterNode]:
        """All known nodes by name."""
        return self._copy.items

    @property
    def own(self) -> ClusterNode | None:
        """The node of this host; None if the list lacks it, and may be another cluster's."""
        return self._copy.items.get(self.name)

    @property
    def identities(self) -> frozenset[str]:
        """The UIDs of all known Node objects."""
        return frozenset(one.uid for one in self._copy.items.values())

    def problem(self) -> str:
        """Return why the copy may be outdated or useless; "" if it is neither."""
        if not self._copy.problem and self._copy.synced and self.own is None:
            return (
                f"the cluster has no node {self.name}; NODE_NAME has to be the pod's spec.nodeName"
            )
        return self._copy.problem

    async def run(self) -> None:
        """Keep the copy up to date until cancelled."""
        await reflect(self._api, PATH, self._copy, self._changed)

    def _changed(self) -> None:
        for news in self._readers:
            news.set()
