"""A ConfigMap in memory, and the Nodes from which the planner decides."""

from __future__ import annotations

import functools
import json
from typing import Any

from weftnet.cluster.nodes import ClusterNode
from weftnet.cluster.peer_list import PeerList, created
from weftnet.cluster.planner import Step, Write

#: Simulations read the same version thousands of times.
_read = functools.lru_cache(1)(PeerList.read)


class Map:
    """The ConfigMap as the server keeps it."""

    def __init__(self, **changes: str) -> None:
        self.changes: dict[str, str] = dict(changes)
        self.version = 1 if changes else 0

    @property
    def peer_list(self) -> PeerList:
        if not self.version:
            return PeerList()
        meta = {"resourceVersion": str(self.version), "annotations": self.changes}
        return _read(json.dumps({"metadata": meta}).encode())

    def write(self, step: Step | None) -> None:
        assert isinstance(step, Write), step
        if self.version:
            changes: dict[str, Any] = self.peer_list.patch(step.changes)["metadata"]["annotations"]
        else:
            changes = created(step.changes)["metadata"]["annotations"]
        merged = self.changes | changes
        self.changes = {key: value for key, value in merged.items() if value is not None}
        self.version += 1


def nodes(*names: str, **uids: str) -> dict[str, ClusterNode]:
    found = {name: f"u-{name}" for name in names} | uids
    return {name: ClusterNode(name, uid, "192.0.2.1", None) for name, uid in found.items()}
