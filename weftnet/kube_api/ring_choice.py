"""This module decides which IPAM ring is the cluster's when nodes have different rings. Sans-IO.

The ConfigMap *records* the name of the cluster's ring, and each Node's annotation shows the ring
that its peer has. The record counts only while a Node that is up has that ring, so a lost ring
blocks nobody.

A node that returns with a different ring gives up its ring. The exception is when both rings have
given addresses to pods. Then the side with fewer nodes gives up its ring, because the pods of the
losing side may have to be restarted. The larger side replaces the record, and writes its number of
nodes into it. Only a still larger side can replace the record again, so the contest ends.

Ref: docs/design/cluster.md#one-ring.
"""

from __future__ import annotations

from typing import Protocol

from weftnet.kube_api.members import Members
from weftnet.kube_api.peer_list import RingRecord


class LocalRing(Protocol):
    """This host's view of its ring."""

    def ring(self) -> str:
        """Return the name of this peer's ring; "" without one."""

    def owners(self) -> frozenset[str]:
        """Return the peers that own a part of the ring."""

    def reaches(self, peer: str) -> bool:
        """Return whether a peer is in the mesh."""

    def has_pods(self) -> bool:
        """Return whether containers are attached on this host."""


class RingChoice:
    """The decisions of one peer about the record of the ring."""

    def __init__(self, members: Members, local: LocalRing) -> None:
        self._members = members
        self._local = local
        #: The name of our ring, once this process has seen it as the recorded ring.
        self._agreed = ""

    def cluster_ring(self) -> str:
        """Return the name of the cluster's ring; "" while the record is to be replaced."""
        record, ours = self._members.listed.ring, self._local.ring()
        if record.name == ours:
            self._agreed = ours
            return ours
        return record.name if self.holder() and not self._outweighs(record) else ""

    def holder(self) -> str:
        """Return another Node that is up, and has or seeds the recorded ring; "" if none does."""
        members, name = self._members, self._members.listed.ring.name
        if holders := members.by_ring[name]:
            return holders[0]
        seed = members.node_of(name) if members.listed.seed == name else None
        return seed.name if seed is not None and not (seed.is_down or seed.ring) else ""

    def is_foreign(self) -> bool:
        """Return whether this peer has a ring that it has to give up."""
        ours = self._local.ring()
        return bool(ours) and self.cluster_ring() not in ("", ours)

    def is_split(self) -> bool:
        """Return whether this peer and another Node that is up have different rings."""
        ours = self._local.ring()
        return bool(ours) and (
            self.is_foreign() or any(one != ours for one in self._members.by_ring)
        )

    def new_record(self) -> RingRecord | None:
        """Return the record that this peer has to write; None if there is none.

        Our Node must show the ring first. Otherwise other peers would think that the recorded ring
        is lost.
        """
        ours, own = self._local.ring(), self._members.nodes[self._members.node]
        is_due = ours and own.ring == ours and not self.cluster_ring()
        return RingRecord(ours, self._count_side()) if is_due else None

    def _outweighs(self, record: RingRecord) -> bool:
        """Return whether our ring wins: it is in use beside the recorded ring, on more nodes."""
        ours = self._local.ring()
        has_served = ours and (self._agreed == ours or record.nodes) and self._local.has_pods()
        others = max(record.nodes, len(self._members.by_ring[record.name]), 1)
        return bool(has_served) and self._count_side() > others

    def _count_side(self) -> int:
        """Count the running nodes that have our ring.

        Weave Net shows no ring on its Node. Such a node counts if it owns a part of ours.
        """
        ours = self._local.ring()

        def has_ours(peer: str) -> bool:
            if (node := self._members.node_of(peer)) is None or node.is_down:
                return self._local.reaches(peer)
            return node.ring in ("", ours)

        return 1 + sum(map(has_ours, self._local.owners() - {self._members.peer}))
