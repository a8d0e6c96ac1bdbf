"""The configured peers of a node in a thin mesh: which are neighbours, and which need not be.

A thousand nodes may have been given the same peer, or each of them all others. Such a peer is
*relayed*: it counts as connected for as long as it is in the topology, and is dialled when it is
not.

Source of truth: docs/protocol/mesh.md#direct-peers-in-a-thin-mesh.
"""

from __future__ import annotations

from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from typing import Final

from weftnet.base.names import PeerName
from weftnet.mesh.dialer import ConfiguredPeer, Dialer
from weftnet.mesh.endpoints import host_of, to_topology
from weftnet.mesh.thin.orders import ROUNDS
from weftnet.mesh.thin.surplus import GIVEN_MAX
from weftnet.mesh.topology.local_peer import LocalPeer
from weftnet.mesh.topology.peers import Peers

#: The successors and predecessors of a node, and the connections that it keeps for users.
NEIGHBOURS_MAX: Final = 2 * ROUNDS + GIVEN_MAX


class GivenPeers:
    """The configured peers by their texts. Of more than ``limit``, none has to be a neighbour."""

    def __init__(self, peers: Peers, local: LocalPeer, dialer: Dialer, limit: int) -> None:
        #: The configured peers that are not to be dialled.
        self.relayed: dict[str, PeerName] = {}
        self._peers = peers
        self._local = local
        self._dialer = dialer
        self._limit = limit
        self._neighbours: dict[str, PeerName] = {}
        #: The peers at the addresses of the others; None for those that the topology lacks.
        self._located: dict[str, PeerName | None] = {}

    def released(self, name: PeerName) -> None:
        """Record that the connection to a peer was given up."""
        self.relayed |= {text: name for text, each in self._neighbours.items() if each == name}

    def added(self, texts: Iterable[str]) -> None:
        """Have these configured peers dialled again, since the user has just given them."""
        for text in texts:
            self.relayed.pop(text, None)

    def update(self, not_thin: AbstractSet[PeerName], *, peers_changed: bool) -> set[PeerName]:
        """Bring :attr:`relayed` up to date; return the neighbours to keep as configured peers."""
        configured = self._dialer.configured
        self._neighbours = self._find_neighbours()
        absent = configured.keys() - self._neighbours.keys()
        self.relayed = {
            text: name
            for text, name in self.relayed.items()
            if text in absent and name in self._peers and name not in not_thin
        }
        absent -= self.relayed.keys()
        if peers_changed or not absent <= self._located.keys():
            self._located = self._locate([configured[text] for text in absent])
        are_many = len(configured) > self._limit
        for text in absent:
            name = self._located[text]
            peer = None if name is None or name in not_thin else self._peers.get(name)
            if peer and (are_many or len(peer.neighbours - not_thin) >= NEIGHBOURS_MAX):
                self.relayed[text] = peer.name
        return set() if are_many else set(self._neighbours.values())

    def _find_neighbours(self) -> dict[str, PeerName]:
        """Return the configured peers that are neighbours, whichever end has dialled."""
        at = {
            each.addr if each.outbound else host_of(each.addr): each.peer.name
            for each in self._local
            if each.peer is not None
        }
        for addr, target in self._dialer.targets.items():
            if target.peer is not None and self._local.get(target.peer) is not None:
                at.setdefault(addr, target.peer)
        return {
            text: at[place]
            for text, peer in self._dialer.configured.items()
            for place in (*(peer.ips if peer.port is None else ()), *self._dialer.addrs(peer))
            if place in at
        }

    def _locate(self, sought: list[ConfiguredPeer]) -> dict[str, PeerName | None]:
        """Search the topology for the peers that others have dialled at these addresses."""
        found: dict[str, PeerName | None] = {peer.text: None for peer in sought}
        texts = {
            to_topology(addr): peer.text for peer in sought for addr in self._dialer.addrs(peer)
        }
        ourself = self._peers.ourself.name
        for peer in self._peers:
            if not texts:
                break
            for record in peer.connections.values():
                if record.addr in texts and record.remote != ourself:
                    found[texts.pop(record.addr)] = record.remote
        return found
