"""The decisions that seed the IPAM ring and remove dead peers in a cluster. Sans-IO.

:meth:`Planner.next_step` compares the ConfigMap (:mod:`weftnet.cluster.peer_list`), the Node
objects and this peer, and returns the next step. The shell executes it, reads both again, and
repeats until no step is left. So a missed event or a half-finished step does no harm.

**Seeding the ring.** The annotation ``weft/seed`` names the peer that seeds the ring: the first to
write its name there. The others wait until they receive the ring. Three rules prevent a second
ring:

- A peer that has the ring writes its name if the annotation is empty or names a removed node.
- A peer without the ring writes its name only if no other peer can have one: none is listed, or all
  listed peers had three minutes to write theirs. If a Weave Net peer is listed, it never does,
  since Weave Net does not write this annotation.
- The named peer seeds the ring. After a restart it first waits 30 s if other peers are listed: it
  may have lost its state, and they then send it the ring.

**Take-over of addresses.** A peer's addresses are taken over when its Node, identified by UID, has
been gone for 30 s. The same holds for an earlier peer of this host. Weave Net's lock lets only one
peer do it. A reachable peer keeps its addresses, whatever the API says.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final

import msgspec

from weftnet.base.timer_scale import scaled
from weftnet.cluster.nodes import ClusterNode
from weftnet.cluster.peer_list import ListedPeer, PeerList

GONE_S: Final = scaled(30.0)
#: How long to wait for a ring that another peer may have.
UNKNOWN_S: Final = 180.0
#: Delay before a take-over is retried that was refused because the peer was reachable.
RETRY_TAKE_OVER_S: Final = 600.0


class Write(msgspec.Struct, frozen=True):
    """The step to write these annotations, unless another node has written since."""

    changes: Mapping[str, str | None]


class SeedRing(msgspec.Struct, frozen=True):
    """The step to initialise the ring."""


class TakeOver(msgspec.Struct, frozen=True):
    """The step to take over a removed peer's addresses.

    Report the outcome by :meth:`Planner.taken` or :meth:`Planner.refused`.
    """

    entry: ListedPeer


Step = Write | SeedRing | TakeOver


class Planner:
    """The decisions of one peer about its cluster.

    ``may_seed`` is false if the user has configured how the ring is initialised.
    """

    def __init__(self, peer: str, node: str, *, may_seed: bool = True) -> None:
        self._peer = peer
        self._node = node
        self._may_seed = may_seed
        #: Peer → time since which its Node has been gone.
        self._gone: dict[str, float] = {}
        #: Peer → time before which its take-over is not retried.
        self._retry_at: dict[str, float] = {}
        #: Time since which the ConfigMap names no live peer that has the ring.
        self._unknown_since: float | None = None
        #: True once this process has written its peer's name into the ConfigMap.
        self._is_chosen = False
        #: Time until which this peer waits for others to send a ring that it may have lost.
        self._await_ring_until: float | None = None

    def next_step(
        self,
        peer_list: PeerList,
        nodes: Mapping[str, ClusterNode],
        now: float,
        *,
        has_ring: bool,
        mtu: int = 0,
    ) -> Step | None:
        """Return the next step; None if nothing is to be done now.

        ``mtu`` is this node's MTU, 0 while it is not known; the ConfigMap then keeps the old one.

        If ``nodes`` lacks this node, the list is not to be trusted, and nothing is done.
        """
        own = nodes.get(self._node)
        if own is None:
            return None
        gone = {entry.peer: entry for entry in self._gone_peers(peer_list, nodes.values())}
        self._gone = {peer: self._gone.get(peer, now) for peer in gone}
        if not mtu and self._peer in peer_list.entries:
            mtu = peer_list.entries[self._peer].mtu
        changes = dict(peer_list.register(ListedPeer(self._peer, self._node, own.uid, mtu)))
        if peer_list.seed not in peer_list.entries or peer_list.seed in gone:
            if has_ring or self._may_seed_now(peer_list, now):
                changes |= peer_list.choose_seed(self._peer)
                self._is_chosen = True
        else:
            self._unknown_since = None
        if changes:
            return Write(changes)
        if self._may_seed and not has_ring and peer_list.seed == self._peer:
            if self._await_ring_until is None:
                may_have_ring = not self._is_chosen and self._others(peer_list, now)
                self._await_ring_until = now + GONE_S if may_have_ring else now
            return SeedRing() if now >= self._await_ring_until else None
        # without the ring this peer does not know the removed peer's ranges and would lose them
        return self._removal(peer_list, gone, now) if has_ring else None

    def _gone_peers(
        self, peer_list: PeerList, nodes: Collection[ClusterNode]
    ) -> Iterator[ListedPeer]:
        uids, names = {one.uid for one in nodes}, {one.name for one in nodes}
        for entry in peer_list.entries.values():
            if entry.peer == self._peer:
                continue
            exists = entry.uid in uids if entry.uid else entry.node in names
            if not exists or entry.node == self._node:
                yield entry

    def _others(self, peer_list: PeerList, now: float) -> list[ListedPeer]:
        """List the other peers, without those whose Nodes have been gone for half a minute.

        A Node that is recreated has a new UID, so its peer seems gone for some seconds.
        """
        left = {peer for peer, since in self._gone.items() if now - since >= GONE_S}
        return [one for one in peer_list.entries.values() if one.peer not in {self._peer, *left}]

    def _may_seed_now(self, peer_list: PeerList, now: float) -> bool:
        """Return whether this peer, which has no ring, may seed one."""
        if not self._may_seed:
            return False
        others = self._others(peer_list, now)
        if not others:
            return True
        if self._unknown_since is None:
            self._unknown_since = now
        return all(one.uid for one in others) and now - self._unknown_since >= UNKNOWN_S

    def _removal(
        self, peer_list: PeerList, gone: Mapping[str, ListedPeer], now: float
    ) -> Step | None:
        for peer, entry in gone.items():
            if now - self._gone[peer] < GONE_S or now < self._retry_at.get(peer, now):
                continue
            remover = peer_list.locks.get(peer)
            if remover == self._peer:
                return TakeOver(entry)
            if remover is None or remover not in peer_list.entries or remover in gone:
                return Write(peer_list.lock(peer, self._peer))
        return None

    def taken(self, peer: str, peer_list: PeerList) -> Write:
        """Return the step that deletes a peer whose addresses were taken over."""
        self._retry_at.pop(peer, None)
        return Write(peer_list.remove(peer))

    def refused(self, peer: str, peer_list: PeerList, now: float) -> Write:
        """Return the step that unlocks a peer whose take-over was refused.

        The take-over is retried after ten minutes.
        """
        self._retry_at[peer] = now + RETRY_TAKE_OVER_S
        return Write(peer_list.unlock(peer))

    def wait_s(self, now: float, most: float) -> float:
        """Return the seconds until a step may be due without any change, ``most`` at most."""
        moments = [since + GONE_S for since in self._gone.values() if now < since + GONE_S]
        if self._unknown_since is not None and now < self._unknown_since + UNKNOWN_S:
            moments.append(self._unknown_since + UNKNOWN_S)
        if self._await_ring_until is not None and now < self._await_ring_until:
            moments.append(self._await_ring_until)
        return min([most, *(moment - now for moment in moments)])
