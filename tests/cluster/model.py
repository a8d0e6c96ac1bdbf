"""An in-memory model of a cluster: its Nodes, its ConfigMap, and peers that run real planners."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from weftnet.kube_api.members import Members
from weftnet.kube_api.nodes import ClusterNode
from weftnet.kube_api.peer_list import Member, PeerList
from weftnet.kube_api.planner import LISTED_MAX, Planner, SeedRing, Step, TakeOver, Write


def peer_name(number: int) -> str:
    return f"ce:00:00:00:{number // 256:02x}:{number % 256:02x}"


class Model:
    """The cluster. A ``large`` one has many Nodes that run no router."""

    def __init__(self, *, large: bool = False) -> None:
        self.nodes: dict[str, ClusterNode] = {}
        self.running: dict[str, Peer] = {}
        #: The owners in each ring, by its name.
        self.rings: dict[str, set[str]] = defaultdict(set)
        self.owners = self.rings[peer_name(1)]
        self.annotations: dict[str, str] = {}
        self.listed = PeerList("1")
        for number in range(LISTED_MAX if large else 0):
            self.set_node(f"windows{number}")

    def set_node(self, name: str, **fields: Any) -> None:
        node = self.nodes.get(name) or ClusterNode(name, f"uid-{name}", "192.0.2.1", None)
        self.nodes[name] = replace(node, **fields)
        self._notify(name)

    def delete_node(self, name: str) -> None:
        del self.nodes[name]
        self._notify(name)

    def _notify(self, name: str) -> None:
        for each in self.running.values():
            each.members.node_changed(name)

    def set_annotations(self, annotations: dict[str, str]) -> None:
        self.annotations = annotations
        meta = {"resourceVersion": str(int(self.listed.version) + 1), "annotations": annotations}
        self.listed = PeerList.read(json.dumps({"metadata": meta}).encode())

    def write(self, content: PeerList) -> None:
        """Write the ConfigMap as the server does, unless it has changed."""
        if content.version == self.listed.version:
            merged = self.annotations | content.body(self.listed)["metadata"]["annotations"]
            self.set_annotations({key: text for key, text in merged.items() if text is not None})

    def add_legacy(self, node: str, peer: str, mtu: int = 0, *, is_weave: bool = False) -> None:
        """Leave the traces of a node of an earlier release."""
        self.set_node(node, is_legacy=True, has_ring=False, ring="")
        entry = Member(peer, node, "" if is_weave else self.nodes[node].uid, mtu)
        self.write(replace(self.listed, entries={**self.listed.entries, peer: entry}))


class Peer:
    """A process that starts on a Node, in place of any other.

    ``ring`` is the name of its ring; True stands for the ring of the first seed.
    """

    def __init__(
        self, model: Model, node: str, peer: str, *, ring: bool | str, stored: Iterable[Member] = ()
    ) -> None:
        self.model, self.node, self.peer, self.mtu = model, node, peer, 1438
        self.ring_name = peer_name(1) if ring is True else ring or ""
        self.runs_pods = False
        self.cut_off: set[str] = set()
        self.members = Members(peer, node, model.nodes, stored)
        self.planner = Planner(self.members, self)
        model.running[node] = self
        for name in model.nodes:
            self.members.node_changed(name)
        self.annotate()

    def annotate(self) -> None:
        if self.ring_name:
            self.model.rings[self.ring_name].add(self.peer)
        shown = {"has_ring": self.has_ring(), "ring": self.ring_name, "is_legacy": False}
        self.model.set_node(self.node, peer=self.peer, mtu=self.mtu, **shown)

    def has_key(self) -> bool:
        return False

    def has_ring(self) -> bool:
        return bool(self.ring_name)

    def ring(self) -> str:
        return self.ring_name

    def has_pods(self) -> bool:
        return self.runs_pods

    def owners(self) -> frozenset[str]:
        return frozenset(self.model.rings[self.ring_name])

    def reaches(self, peer: str) -> bool:
        running = self.model.running.values()
        joined = (
            each for each in running if self.ring_name in ("", each.ring_name or self.ring_name)
        )
        return peer in {each.peer for each in joined} - self.cut_off

    def decide(self, now: float) -> Step | None:
        self.members.set_list(self.model.listed)
        return self.planner.next_step(now)

    def execute(self, step: Step | None) -> None:
        match step:
            case Write(content):
                self.model.write(content)
            case SeedRing():
                self.ring_name = self.peer
                self.model.rings[self.peer].clear()
                self.annotate()
            case TakeOver(member):
                self.model.rings[self.ring_name].discard(member.peer)
                self.execute(self.planner.taken(member.peer))

    def settle(self, *moments: float) -> None:
        """Execute all steps that are due at each of these times."""
        for now in moments:
            for _ in range(20):
                self.execute(self.decide(now))
            assert self.decide(now) is None
