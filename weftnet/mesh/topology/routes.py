"""Unicast and broadcast routes from a graph of connections; pure functions of the topology.

Every peer computes the same breadth-first tree from the same topology, so that each broadcast
reaches each peer exactly once. This requires that all peers keep one rule: *inside a level peers
are processed in ascending name order*. Frames use the graph of connections that both ends report as
established (:meth:`Graph.established`); gossip uses all (:meth:`Graph.all_connections`).

Source of truth: docs/protocol/mesh.md#routes, vectors ``routes.json``.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import Final, NamedTuple, Self

import msgspec

from weftnet.base.names import UNKNOWN_PEER, PeerName

_NO_PEERS: Final[frozenset[PeerName]] = frozenset()
#: Sort key for ascending names; comparing the name objects themselves is many times slower.
_ORDER: Final = operator.attrgetter("octets")


class Link(NamedTuple):
    """A connection to ``target`` as ``source`` reports it."""

    source: PeerName
    target: PeerName
    established: bool = True


class Graph(msgspec.Struct, frozen=True):
    """A graph of connections: ``neighbours[x]`` are the peers that the connections of x lead to."""

    neighbours: Mapping[PeerName, frozenset[PeerName]]

    @classmethod
    def all_connections(cls, peers: Iterable[PeerName], links: Iterable[Link]) -> Self:
        """Build the graph of all connections, in the direction in which they are reported."""
        table: dict[PeerName, set[PeerName]] = {peer: set() for peer in peers}
        for link in links:
            table.setdefault(link.source, set()).add(link.target)
            table.setdefault(link.target, set())
        frozen = {peer: frozenset(ends) for peer, ends in table.items()}
        return cls(MappingProxyType(frozen))

    @classmethod
    def established(cls, peers: Iterable[PeerName], links: Iterable[Link]) -> Self:
        """Build the graph of the connections that both ends report as established."""
        reported = list(links)
        up = {(link.source, link.target) for link in reported if link.established}
        names = {*peers, *(link.source for link in reported), *(link.target for link in reported)}
        both = [Link(*ends) for ends in up if (ends[1], ends[0]) in up]
        return cls.all_connections(names, both)

    def of(self, peer: PeerName) -> frozenset[PeerName]:
        """Return the neighbours of ``peer``; an unknown peer has none."""
        return self.neighbours.get(peer, _NO_PEERS)


def unicast_routes(graph: Graph, ourself: PeerName) -> dict[PeerName, PeerName]:
    """Return the first hop by destination, for every peer that can be reached.

    Our own entry maps to UNKNOWN_PEER, as Weave Net prints it.
    """
    first_hop = {ourself: UNKNOWN_PEER}
    level = [ourself]
    while level:
        following: list[PeerName] = []
        for peer in sorted(level, key=_ORDER):
            if len(first_hop) == len(graph.neighbours):
                return first_hop  # nothing left to reach; saves O(n^2) in a full mesh
            for neighbour in graph.of(peer).difference(first_hop):
                first_hop[neighbour] = neighbour if peer == ourself else first_hop[peer]
                following.append(neighbour)
        level = following
    return first_hop


def broadcast_route(graph: Graph, ourself: PeerName, source: PeerName) -> frozenset[PeerName]:
    """Return the neighbours to which we forward a broadcast of ``source``.

    The tree is built from the source until our own turn comes. Peers that it has reached by then
    get the broadcast from others. The result is empty if the source is unknown or cannot reach us.
    """
    if source not in graph.neighbours:
        return _NO_PEERS
    reached = {source}
    for peer in _processing_order(graph, source, reached):
        if peer == ourself:
            return graph.of(ourself) - reached
        if len(reached) == len(graph.neighbours):
            return _NO_PEERS  # nothing left to forward; saves O(n^2) per source in a full mesh
    return _NO_PEERS


def _processing_order(graph: Graph, source: PeerName, reached: set[PeerName]) -> Iterator[PeerName]:
    """Yield the peers in the order in which the tree grows.

    A peer's neighbours are added to ``reached`` when the caller asks for the next peer.
    """
    level = [source]
    while level:
        following: list[PeerName] = []
        for peer in sorted(level, key=_ORDER):
            yield peer
            fresh = graph.of(peer) - reached
            reached |= fresh
            following.extend(fresh)
        level = following


def broadcast_routes(graph: Graph, ourself: PeerName) -> dict[PeerName, frozenset[PeerName]]:
    """Return the result of :func:`broadcast_route` for every known source."""
    return {source: broadcast_route(graph, ourself, source) for source in graph.neighbours}
