"""PeerRegistry tracks the peers that the allocator knows, their nicknames, and which are reachable.

A nickname from the mesh's topology is authoritative, and stays so if a peer that owns addresses
leaves the topology. A nickname from IPAM's gossip is used only for a peer that was never in the
topology. Weave Net trusts gossiped nicknames, so there any peer can rename any other peer, and the
next ``rmpeer`` then removes the wrong one.

A peer *takes part* in the allocation if it sends IPAM gossip, or is listed among the gossiped
nicknames. Only such a peer, or an owner in the ring, can inherit the ranges of a leaving node.

Ref: docs/protocol/addresses.md#reactions, docs/protocol/addresses.md#leaving.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from weftnet.base.names import PeerName
from weftnet.base.text import printable
from weftnet.ipam.allocator.lookups import ListedNick
from weftnet.ipam.options import KnownPeer
from weftnet.ipam.ring.paxos import NodeId

_NICKS_MAX: Final = 16_384


class PeerRegistry:
    """The peers, by their names as integers. ``peer``, ``nick`` and ``uid`` are this node's."""

    def __init__(self, peer: int, nick: str, uid: int, listed_nick: ListedNick) -> None:
        self.peer = peer
        self._nick = nick
        self._node = NodeId(peer, uid)
        self.known: dict[int, KnownPeer] = {}
        #: The number of configured peers other than this node; None until it is set.
        self.targets: int | None = None
        self._listed_nick = listed_nick
        self._gossiped: dict[int, str] = {}
        #: Those peers in ``_gossiped`` whose nickname comes from the topology.
        self._seen: set[int] = set()
        #: Peers that are about to leave, each with the ID of the process that announced this.
        self._leaving: dict[int, int] = {}

    def set_topology(self, peers: Iterable[KnownPeer], owners: set[int]) -> bool:
        """Update the list of all reachable peers; return whether there is a new one.

        Peers in ``owners``, which own space, keep their nicknames when they become unreachable.
        """
        before = self.known
        self.known = {int(one.name): one for one in peers if int(one.name) != self.peer}
        for peer in (before.keys() - self.known.keys()) & owners:
            if before[peer].nick:
                self._gossiped[peer] = before[peer].nick
                self._seen.add(peer)
            else:
                self._gossiped.setdefault(peer, "")
        return not self.known.keys() <= before.keys()

    def learn(self, nicknames: Mapping[int, str]) -> bool:
        """Merge the nicknames from a peer's gossip; return whether any changed."""
        changed = False
        for peer, nick in nicknames.items():
            if peer in (0, self.peer) or peer in self._seen or self._gossiped.get(peer) == nick:
                continue
            if not nick and self._gossiped.get(peer):
                continue  # the sender knows that the peer exists, not its nickname
            if peer in self._gossiped or len(self._gossiped) < _NICKS_MAX:
                shown = printable(nick)
                changed |= self._gossiped.get(peer) != shown
                self._gossiped[peer] = shown
        return changed

    def forget(self, names: Iterable[PeerName], owners: set[int]) -> None:
        """Forget peers that have gone, except those that own space."""
        for name in names:
            if (peer := int(name)) not in owners:
                self._gossiped.pop(peer, None)
                self._seen.discard(peer)
                self._leaving.pop(peer, None)

    def nick(self, peer: int) -> str:
        """Return the nickname of a peer; "" if it is unknown."""
        is_down = peer != self.peer and peer not in self.known
        return (is_down and self._listed_nick(PeerName.from_int(peer))) or self._announced(peer)

    def _announced(self, peer: int) -> str:
        if peer == self.peer:
            return self._nick
        found = self.known.get(peer)
        return (found.nick if found is not None else "") or self._gossiped.get(peer, "")

    def nicknames(self) -> dict[int, str]:
        """Return the nicknames of all peers that take part, for our gossip.

        They are sorted, so that all peers send the same bytes, which receivers decode only once.
        """
        return {peer: self._announced(peer) for peer in sorted([self.peer, *self._gossiped])}

    def named(self, nick: str, owners: Iterable[int]) -> list[int]:
        """List the peers with a nickname: reachable, owners of space, or known by gossip."""
        everybody = {self.peer, *self.known, *self._gossiped, *owners}
        return sorted(peer for peer in everybody if self.nick(peer) == nick)

    def leaves(self, peer: int) -> None:
        """Record that a reachable peer is about to leave."""
        if (found := self.known.get(peer)) is not None:
            self._leaving[peer] = found.uid

    def stays(self, peer: int) -> bool:
        """Return whether a peer is reachable and has not announced that it leaves."""
        found = self.known.get(peer)
        return found is not None and self._leaving.get(peer) != found.uid

    def reachable(self, peer: int) -> bool:
        """Return whether the topology contains a peer."""
        return peer in self.known

    def taking_part(self, owners: Iterable[int]) -> list[int]:
        """List the other reachable peers that allocate addresses, or own space."""
        return sorted(self.known.keys() & {*self._gossiped, *owners})

    def participants(self) -> int:
        """Count the other reachable peers that take part in the allocation."""
        return len(self.known.keys() & self._gossiped.keys())

    def is_live(self, node: NodeId) -> bool:
        """Return whether a voter is still in the mesh, and has not restarted since it voted."""
        found = self.known.get(node.name)
        return node == self._node or (found is not None and found.uid == node.uid)

    def heir(
        self, first_owner: Callable[[Callable[[int], bool]], int], refused: Collection[int] = ()
    ) -> int:
        """Return the peer that inherits our ranges when this node leaves, or 0 if there is none.

        No peer in ``refused`` is chosen. ``first_owner(condition)`` returns the first owner in the
        ring that meets the condition.
        """

        def may(peer: int) -> bool:
            return peer not in refused and peer not in self._leaving

        def stays(peer: int) -> bool:
            return peer not in refused and self.stays(peer)

        gossiped = sorted(self._gossiped)
        return (
            first_owner(stays)
            or next(filter(stays, gossiped), 0)
            or first_owner(may)
            or next(filter(may, gossiped), 0)
        )
