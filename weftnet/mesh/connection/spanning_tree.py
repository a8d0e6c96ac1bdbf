"""The spanning tree of the mesh, whose links no node closes voluntarily.

Several nodes may close surplus connections at the same time. To avoid a partition, all nodes keep
the links of the same tree. It is the minimum spanning tree by a weight that depends only on the
names of a link's two ends. A link is outside the tree if a path of lighter links joins its ends.

Ref: docs/protocol/mesh.md#spanning-tree.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator

from weftnet.base.names import PeerName
from weftnet.mesh.topology.peers import Peers

Weight = Callable[[PeerName, PeerName], int]


def checksum(one: PeerName, two: PeerName) -> int:
    """Return the weight of a link in a full mesh; a hash spreads the tree over all peers."""
    return zlib.crc32(b"".join(sorted((one.octets, two.octets))))


def rank(one: PeerName, two: PeerName, weight: Weight) -> tuple[int, bytes, bytes]:
    """Return the sort key of a link: its weight, then its ends."""
    first, second = sorted((one.octets, two.octets))
    return weight(one, two), first, second


def is_outside_tree(peers: Peers, neighbour: PeerName, weight: Weight) -> bool:
    """Return whether the tree reaches a neighbour without our link to it.

    The search grows from both ends, so among thousands of peers it reads few records.
    """
    ourself = peers.ourself.name
    bound = rank(ourself, neighbour, weight)
    seen, seen_opposite = {ourself}, {neighbour}
    edge, edge_opposite = [ourself], [neighbour]
    while edge:
        following: list[PeerName] = []
        for name in edge:
            for other in _linked(peers, name):
                if other not in seen and rank(name, other, weight) < bound:
                    if other in seen_opposite:
                        return True
                    seen.add(other)
                    following.append(other)
        edge = following
        if len(edge_opposite) < len(edge):
            seen, seen_opposite, edge, edge_opposite = seen_opposite, seen, edge_opposite, edge
    return False


def _linked(peers: Peers, name: PeerName) -> Iterator[PeerName]:
    """Yield the peers whose connection to ``name`` both ends report as established."""
    if (peer := peers.get(name)) is not None:
        for other in filter(None, map(peers.get, peer.neighbours_established)):
            if name in other.neighbours_established:
                yield other.name
