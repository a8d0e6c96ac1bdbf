"""The four circular orders of all peers, in each of which a node connects to the next peer.

The orders decide who connects to whom in a thin mesh (:mod:`weftnet.mesh.thin.thin_mesh`). A peer's
position in an order is the SHA-256 of the order's number and the peer's name.

Ref: docs/protocol/mesh.md#thin-mesh.
"""

from __future__ import annotations

import bisect
import functools
import hashlib
from collections.abc import Iterator
from typing import Final

from weftnet.base.names import PeerName
from weftnet.mesh.topology.topology import PEERS_MAX

ROUNDS: Final = 4
_POSITION_LEN: Final = 8
_CIRCLE: Final = 1 << 8 * _POSITION_LEN


@functools.lru_cache(maxsize=PEERS_MAX)
def positions(name: PeerName) -> tuple[int, ...]:
    """Return the position of a peer in each order."""
    digests = (hashlib.sha256(bytes((each,)) + name.octets).digest() for each in range(ROUNDS))
    return tuple(int.from_bytes(each[:_POSITION_LEN], "big") for each in digests)


def ahead(start: PeerName, name: PeerName, order: int) -> int:
    """Return how far ``name`` comes after ``start`` in an order."""
    return (positions(name)[order] - positions(start)[order]) % _CIRCLE


def distance(one: PeerName, two: PeerName) -> int:
    """Return the least distance between two peers, in any order and either direction."""
    gaps = [abs(ours - theirs) for ours, theirs in zip(positions(one), positions(two), strict=True)]
    return min(*gaps, _CIRCLE - max(gaps))


class Orders:
    """The other peers in each order, beginning with the peer that follows this node."""

    def __init__(self, ourself: PeerName) -> None:
        self._ourself = ourself
        self._names = frozenset((ourself,))
        self._orders: list[list[tuple[int, PeerName]]] = [[] for _ in range(ROUNDS)]

    def update(self, names: frozenset[PeerName]) -> bool:
        """Set the names of all peers, including this node; return True if they have changed."""
        gone, new = self._names - names, names - self._names
        self._names = names
        for order, entries in enumerate(self._orders):
            for name in gone:
                del entries[bisect.bisect_left(entries, (ahead(self._ourself, name, order), name))]
            for name in new:
                bisect.insort(entries, (ahead(self._ourself, name, order), name))
        return bool(gone or new)

    def following(self, order: int) -> Iterator[PeerName]:
        """Yield the other peers in an order, the next one first."""
        return (name for _, name in self._orders[order])
