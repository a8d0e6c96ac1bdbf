"""The check whether the frames that this node relays could take another route."""

from __future__ import annotations

from typing import Final

from weftnet.base.names import PeerName
from weftnet.mesh.topology.peers import Peers

#: Time for which a stopping router goes on relaying frames after it has withdrawn its links.
DRAIN_S: Final = 1.0


def can_be_bypassed(peers: Peers) -> bool:
    """Return whether any two neighbours lack a direct link, but have a route that avoids this node.

    If not, it is useless to move relayed frames to other routes before this node stops. That is the
    case in a full mesh, and at the hub of a star.
    """
    ourself = peers.ourself.name
    left = _linked(peers, ourself)
    while left:
        queue = [next(iter(left))]
        reached = {ourself, *queue}
        for name in queue:
            fresh = _linked(peers, name) - reached
            reached |= fresh
            queue += fresh
        together, left = left & reached, left - reached
        if any(together - _linked(peers, name) - {name} for name in together):
            return True
    return False


def _linked(peers: Peers, name: PeerName) -> set[PeerName]:
    """Return the peers with which a peer has a link that both report as established."""
    peer = peers.get(name)
    ends = filter(None, map(peers.get, peer.neighbours_established if peer else ()))
    return {end.name for end in ends if name in end.neighbours_established}
