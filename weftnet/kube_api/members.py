"""This module tracks which peer runs on which Node of the cluster. Sans-IO.

The sources are the Nodes' annotations and the ConfigMap (:mod:`weftnet.kube_api.peer_list`).
A *legacy* Node runs Weave Net, which lists its peers only in the ConfigMap.

A peer is *gone* if a Node or the ConfigMap once named it, and it belongs to no Node now. An owner
in the IPAM ring that was never named is a host outside the cluster or a router of Weave Net.
Such a peer never counts as gone.

The cost of processing one Node's change does not depend on the number of Nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain

from weftnet.kube_api.nodes import ClusterNode, Groups
from weftnet.kube_api.peer_list import Member, PeerList


class Members:
    """The cluster's peers, as the peer ``peer`` on the Node ``node`` knows them.

    The caller reports each change of ``nodes`` by :meth:`node_changed`. ``stored`` has the entries
    of :attr:`seen` from the last run, because Nodes may be deleted while no Weftnet node runs.
    """

    def __init__(
        self, peer: str, node: str, nodes: Mapping[str, ClusterNode], stored: Iterable[Member] = ()
    ) -> None:
        self.peer = peer
        self.node = node
        self.nodes = nodes
        self.listed = PeerList()
        #: The peers that annotations have named. A peer stays until it is gone and owns no address.
        self.seen: dict[str, Member] = {}
        self.gone: dict[str, Member] = {}
        self._seen_on: Groups[str] = Groups()
        self._listed_on: Groups[str] = Groups()
        self._by_peer: Groups[str] = Groups()
        self._by_mtu: Groups[int] = Groups()
        self._with_ring: Groups[bool] = Groups()
        #: The other Nodes that are up, grouped by the name of the IPAM ring in their annotation.
        self.by_ring: Groups[str] = Groups()
        #: The other Nodes that have a router, and the legacy Nodes. The key is True if it is up.
        self._routers: Groups[bool] = Groups()
        self._legacy: Groups[bool] = Groups()
        for member in stored:
            self._see(member)
            self._review_peer(member.peer)

    def node_changed(self, name: str) -> None:
        """Take note that a Node was added, changed or deleted."""
        node = self.nodes.get(name)
        before = self._by_peer.put(name, (node and node.peer) or None)
        if node is not None and node.peer:
            self._see(Member(node.peer, name, node.uid))
        listed = self._listed_on[name]
        for peer in filter(None, {before, *self._seen_on[name], *listed}):
            self._review_peer(peer)
        if node is None:
            for groups in (
                self._by_mtu,
                self._with_ring,
                self.by_ring,
                self._routers,
                self._legacy,
            ):
                groups.put(name, None)
            return
        entries = [self.listed.entries[peer] for peer in listed if peer not in self.gone]
        is_legacy = node.is_legacy or (bool(entries) and not node.peer)
        mtu = min((each.mtu for each in entries if is_legacy and each.mtu), default=0)
        self._by_mtu.put(name, mtu or node.mtu or None)
        if name != self.node:
            self._with_ring.put(name, node.has_ring or None)
            self.by_ring.put(name, None if node.is_down else node.ring or None)
            self._routers.put(name, not node.is_down if entries or node.peer else None)
            self._legacy.put(name, not node.is_down if is_legacy else None)

    def set_list(self, listed: PeerList) -> None:
        """Replace the content of the ConfigMap."""
        changed = {*self.listed.entries.values()} ^ {*listed.entries.values()}
        self.listed = listed
        for peer in {each.peer for each in changed}:
            entry = listed.entries.get(peer)
            self._listed_on.put(peer, None if entry is None else entry.node)
            self._review_peer(peer)
        for name in {each.node for each in changed}:
            self.node_changed(name)

    def forget(self, peer: str) -> None:
        """Forget a peer that owns no addresses any more, unless it has returned."""
        if peer in self.gone:
            self.seen.pop(peer, None)
            self._seen_on.put(peer, None)
            self._review_peer(peer)

    def _see(self, member: Member) -> None:
        self.seen[member.peer] = member
        self._seen_on.put(member.peer, member.node)

    def _review_peer(self, peer: str) -> None:
        seen, listed = self.seen.get(peer), self.listed.entries.get(peer)
        member = listed or seen
        if member is None or peer == self.peer or self.node_of(peer) is not None:
            self.gone.pop(peer, None)
        else:
            self.gone[peer] = member

    def node_of(self, peer: str) -> ClusterNode | None:
        """Return the other Node on which a peer runs; None if there is none."""
        for name in self._by_peer[peer]:
            if name != self.node:
                return self.nodes[name]
        # The ConfigMap outranks the annotation, which may be stale after a rollback. If the Node's
        # annotation names another peer, the listed peer still counts as running there. Only the
        # peer on that Node can know whether it has replaced the listed peer.
        if node := self._other_node(self.listed.entries.get(peer)):
            return node
        node = self._other_node(self.seen.get(peer))
        # A Node that named this peer and now names none has merely lost its annotation. It still
        # counts as the peer's Node.
        return None if node is None or node.peer else node

    def _other_node(self, member: Member | None) -> ClusterNode | None:
        if member is None or member.node == self.node:
            return None
        node = self.nodes.get(member.node)
        return node if node is not None and member.uid in ("", node.uid) else None

    def is_annotated(self, entry: Member) -> bool:
        """Return whether a listed peer has annotated its Node, and so needs no ConfigMap entry."""
        node = self.nodes.get(entry.node)
        return node is not None and node.peer == entry.peer and not node.is_legacy

    def legacy_entries(self) -> Iterator[Member]:
        """Yield the entries of the other legacy Nodes."""
        for name in chain(self._legacy[False], self._legacy[True]):
            peers = self._listed_on[name]
            yield from (self.listed.entries[peer] for peer in peers if peer not in self.gone)

    @property
    def is_mixed(self) -> bool:
        """Whether a Node that is up runs Weave Net."""
        return bool(self._legacy[True])

    @property
    def routers(self) -> Sequence[str]:
        """The other Nodes that have a router and are not down."""
        return self._routers[True]

    @property
    def with_ring(self) -> Sequence[str]:
        """The other Nodes that show that they have the ring."""
        return self._with_ring[True]

    @property
    def seed(self) -> Member | None:
        """The peer that the ConfigMap names as having the ring, unless its Node is gone."""
        entry = self.listed.entries.get(self.listed.seed)
        return None if entry is None or entry.peer in self.gone else entry

    @property
    def lowest_mtu(self) -> tuple[int, str] | None:
        """The smallest MTU, and a Node that has it; None while no MTU is known."""
        mtu = min(self._by_mtu, default=None)
        return None if mtu is None else (mtu, self._by_mtu[mtu][0])
