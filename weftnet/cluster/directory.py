"""The node's copy of the cluster's list of Nodes, which stays usable while the API is away."""

from __future__ import annotations

import random
from collections.abc import Mapping

from weftnet.base.trigger import Trigger
from weftnet.cluster.api import Api
from weftnet.cluster.nodes import PATH, ClusterNode, read_node
from weftnet.cluster.reflector import Reflector
from weftnet.cluster.watching import reflect


class Directory:
    """The cluster's nodes by name. ``name`` is that of this node."""

    def __init__(self, api: Api, name: str, rng: random.Random) -> None:
        self._api = api
        self.name = name
        self._copy: Reflector[ClusterNode] = Reflector(read_node, rng)
        self._triggers: list[Trigger] = []

    def subscribe(self) -> Trigger:
        """Return a new signal by which another part of the program can wait for changes."""
        trigger = Trigger()
        self._triggers.append(trigger)
        return trigger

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
        for trigger in self._triggers:
            trigger.set()
