"""Unicast and broadcast routes from a graph of connections; pure functions of the topology.

Every peer computes the same breadth-first tree from the same topology, so that each broadcast
reaches each peer exactly once. This requires that all peers keep one rule: *inside a level peers
are processed in ascending name order*. Frames use the graph of connections that both ends report as
established (:meth:`Graph.established`); gossip uses all (:meth:`Graph.all_connections`).

Source of truth: docs/protocol/mesh.md#routes, vectors ``routes.json``.
"""

from __future__ import annotations

import bisect
import functools
import operator
from collections import defaultdict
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


def broadcast_routes(graph: Graph, ourself: PeerName) -> dict[PeerName, frozenset[PeerName]]:
    """Return, for every known source, the neighbours to which we forward its broadcasts.

    The result is empty for a source that cannot reach us.
    """
    names = sorted(graph.neighbours.keys() | graph.of(ourself) | {ourself}, key=_ORDER)
    numbers = {name: number for number, name in enumerate(names)}
    leading_to: defaultdict[PeerName, list[int]] = defaultdict(list)
    for number, name in enumerate(names):
        for end in graph.of(name):
            leading_to[end].append(number)
    forwarded = _forwarded_sources(
        [leading_to[name] for name in names],
        numbers[ourself],
        [numbers[name] for name in graph.of(ourself)],
    )
    via: defaultdict[PeerName, list[PeerName]] = defaultdict(list)
    for neighbour, sources in forwarded.items():
        for source in _members(sources):
            via[names[source]].append(names[neighbour])
    return {source: frozenset(via.get(source, ())) for source in graph.neighbours}


def _forwarded_sources(leading_to: list[list[int]], us: int, ours: list[int]) -> dict[int, int]:
    """Return, for each of the neighbours ``ours``, the sources whose broadcasts we forward to it.

    Peers are numbered in name order, and a set of them is an integer with a bit for each.
    ``leading_to[x]`` are the peers with a connection to x, ascending.

    The trees of all sources grow together, one level in each round: ``reached_by[x]`` are the
    sources whose tree includes x so far. In a tree that has just reached us, a neighbour is ours
    unless the tree includes it, or a peer that leads to it and has its turn before us.
    """
    everybody = (1 << len(leading_to)) - 1
    reached_by = [1 << number for number in range(len(leading_to))]
    forwarded = dict.fromkeys(ours, 0)
    arrived = reached_by[us]
    while arrived:
        for neighbour in ours:
            if sources := arrived & ~reached_by[neighbour]:
                rivals = leading_to[neighbour][: bisect.bisect_left(leading_to[neighbour], us)]
                forwarded[neighbour] |= sources & ~_union(reached_by, rivals)
        before = reached_by[us]
        if before == everybody:
            break
        reached_by = [
            sources if sources == everybody else sources | _union(reached_by, peers)
            for sources, peers in zip(reached_by, leading_to, strict=True)
        ]
        arrived = reached_by[us] & ~before
    return forwarded


def _union(sets: list[int], chosen: Iterable[int]) -> int:
    """Return the union of the bit sets at the ``chosen`` indexes."""
    return functools.reduce(operator.or_, map(sets.__getitem__, chosen), 0)


def _members(bits: int) -> Iterator[int]:
    """Yield the numbers of the bits that are set."""
    while bits:
        highest = bits.bit_length() - 1
        yield highest
        bits ^= 1 << highest
