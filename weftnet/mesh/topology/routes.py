"""The unicast and broadcast routes over the topology: one table for gossip, and one for frames.

Every peer computes the same breadth-first tree from the same topology, so that each broadcast
reaches each peer exactly once. This requires that all peers keep one rule: *within a level, peers
are processed in ascending order of their names*. Frames use the connections that both ends report
as established. Gossip uses all.

A table is computed lazily, at its first use after :meth:`RouteTable.recalculate`. Its broadcast
routes are computed at their own first use, for all sources at once. A table is kept if its graph
has not changed.

Ref: docs/protocol/mesh.md#random-neighbours, docs/protocol/mesh.md#routes, vectors
``routes.json``.
"""

from __future__ import annotations

import functools
import math
import operator
import random
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from typing import Final, Self

import msgspec

from weftnet.base.names import UNKNOWN_PEER, PeerName
from weftnet.mesh.topology.peers import Peers

_NO_PEERS: Final[frozenset[PeerName]] = frozenset()
#: Sort key for ascending names; comparing the name objects themselves is many times slower.
NAME_ORDER: Final = operator.attrgetter("octets")
#: A set of targets is a bit mask. This bit is this node, and each higher bit is one neighbour.
_US: Final = 1

#: For each peer, the other ends of some of its connections.
Adjacency = Mapping[PeerName, frozenset[PeerName]]

DEFERRAL_S: Final = 0.1


class Graph(msgspec.Struct, frozen=True):
    """A graph of connections: ``neighbours[x]`` are the peers that the connections of x lead to."""

    neighbours: Adjacency

    def of(self, peer: PeerName) -> frozenset[PeerName]:
        """Return the neighbours of ``peer``; an unknown peer has none."""
        return self.neighbours.get(peer, _NO_PEERS)


class LinkIndex:
    """The reverse index of a graph, which is updated incrementally.

    ``leading_to[x]`` are the peers that report a connection to x. ``mutual[x]`` are those of them
    to which x reports a connection too. An update reads only the peers that have changed. Usually
    both ends report a connection, and the graph and both indexes then share one set.
    """

    def __init__(self) -> None:
        self.leading_to: dict[PeerName, frozenset[PeerName]] = {}
        self.mutual: dict[PeerName, frozenset[PeerName]] = {}
        self._reported: Adjacency = {}

    def update(self, reported: Adjacency) -> Self:
        """Update the index to a new state of the graph, which the caller must not change later."""
        before, self._reported = self._reported, reported
        # A record's set of neighbours is always replaced as a whole, so a new object is a change.
        changed = [name for name, ends in reported.items() if before.get(name) is not ends]
        changed += [name for name in before if name not in reported]
        toggled: defaultdict[PeerName, list[PeerName]] = defaultdict(list)
        for name in changed:
            for end in before.get(name, _NO_PEERS) ^ reported.get(name, _NO_PEERS):
                toggled[end].append(name)
        for name in {*changed, *toggled}:
            ends = reported.get(name, _NO_PEERS)
            leading = self.leading_to.pop(name, _NO_PEERS).symmetric_difference(toggled[name])
            is_symmetric = leading == ends
            if leading:
                self.leading_to[name] = ends if is_symmetric else leading
            if name in reported:
                self.mutual[name] = ends if is_symmetric else ends & leading
            else:
                self.mutual.pop(name, None)
        return self


def unicast_routes(graph: Graph, ourself: PeerName) -> dict[PeerName, PeerName]:
    """Return the first hop by destination, for every peer that can be reached.

    Our own entry maps to UNKNOWN_PEER, as Weave Net prints it.
    """
    first_hop = {ourself: UNKNOWN_PEER}
    level = [ourself]
    while level:
        following: list[PeerName] = []
        for peer in sorted(level, key=NAME_ORDER):
            if len(first_hop) == len(graph.neighbours):
                return first_hop  # All peers are reached. Stopping saves O(n^2) in a full mesh.
            for neighbour in graph.of(peer).difference(first_hop):
                first_hop[neighbour] = neighbour if peer == ourself else first_hop[peer]
                following.append(neighbour)
        level = following
    return first_hop


def broadcast_routes(
    graph: Graph, ourself: PeerName, leading_to: Adjacency | None = None
) -> dict[PeerName, frozenset[PeerName]]:
    """Return, for every known source, the neighbours to which we forward its broadcasts.

    The result is empty for a source that cannot reach us. ``leading_to`` is the attribute of the
    graph's :class:`LinkIndex`, if the caller has one.

    The tree of a source is built breadth-first. A neighbour is our child unless the search has
    reached it before the search processes this node. So the source must be nearer to us than to the
    neighbour. It must also be nearer to us than to the neighbour's *rivals*: the peers that have a
    connection to the neighbour and have lower names than ours.
    """
    if leading_to is None:
        leading_to = LinkIndex().update(graph.neighbours).leading_to
    direct = leading_to.get(ourself, _NO_PEERS) | {ourself}
    # Take the shortcut only in a dense graph. If we are the hub of a star, the shortcut would check
    # nearly all of our neighbours for each spoke, and the bit masks below are faster.
    dense = len(direct) ** 2 <= 2 * sum(map(len, graph.neighbours.values()))
    if dense and all(name in direct or not ends for name, ends in graph.neighbours.items()):
        return _routes_of_adjacent_sources(graph, ourself, leading_to)
    bits = {name: _US << place for place, name in enumerate(graph.of(ourself), 1)}
    around = _NO_PEERS.union(*map(leading_to.__getitem__, bits))
    lower = frozenset(peer for peer in around if peer.octets < ourself.octets)
    # Count each neighbour among its own rivals. In a full mesh, all then have the same rivals.
    by_rivals: defaultdict[frozenset[PeerName], int] = defaultdict(int)
    for neighbour, bit in bits.items():
        by_rivals[lower & (leading_to[neighbour] | {neighbour})] |= bit
    targets = {ourself: _US}
    for peers, bit in (*by_rivals.items(), *(((name,), bit) for name, bit in bits.items())):
        for peer in peers:
            targets[peer] = targets.get(peer, 0) | bit
    near = _targets_as_near_as_us(graph, leading_to, targets)
    # Thousands of sources share a few results, so build each result only once.
    hops = {
        taken: frozenset(name for name, bit in bits.items() if not taken & bit)
        for taken in set(near.values())
    }
    hops[0] = _NO_PEERS
    return {source: hops[near.get(source, 0)] for source in graph.neighbours}


def _routes_of_adjacent_sources(
    graph: Graph, ourself: PeerName, leading_to: Adjacency
) -> dict[PeerName, frozenset[PeerName]]:
    """Compute :func:`broadcast_routes` if every peer that has connections is adjacent to us."""
    ours = graph.of(ourself) - {ourself}
    lower = frozenset(peer for peer in graph.neighbours if peer.octets < ourself.octets)
    rivals = functools.cache(lambda name: lower & leading_to[name])
    routes = dict.fromkeys(graph.neighbours, _NO_PEERS)
    for source, ends in graph.neighbours.items():
        if source == ourself:
            routes[source] = ours
        elif ends and (missed := ours - ends - {source}):
            routes[source] = frozenset(name for name in missed if ends.isdisjoint(rivals(name)))
    return routes


def _targets_as_near_as_us(
    graph: Graph, leading_to: Adjacency, targets: dict[PeerName, int]
) -> dict[PeerName, int]:
    """Map each peer that reaches us to the bits of the targets that are as near to it as we are.

    Nearer targets count too. The ``targets`` are this node, its neighbours and their rivals.
    The bits spread against the direction of the connections, one hop in each round. A peer is
    finished in the round in which our own bit reaches it. So only a few rounds touch each peer,
    however long the paths are.
    """
    unsettled = dict.fromkeys(graph.neighbours, 0) | targets
    settled: dict[PeerName, int] = {}
    fresh = targets
    all_bits = functools.reduce(operator.or_, targets.values())
    while arrived := [peer for peer, bits in fresh.items() if bits & _US]:
        for peer in arrived:
            settled[peer] = unsettled.pop(peer)
        if not unsettled:
            break
        spreading, fresh = fresh, {}
        incomplete = len(unsettled) - operator.countOf(unsettled.values(), all_bits)
        for end, bits in spreading.items():
            for peer in leading_to.get(end, _NO_PEERS):
                known = unsettled.get(peer)
                if known is not None and known | bits != known:
                    fresh[peer] = unsettled[peer] = known | bits
                    incomplete -= known | bits == all_bits
            if not incomplete:
                break  # Stopping here saves O(n^2) in a full mesh.
    return settled


def broadcast_parents(graph: Graph, ourself: PeerName) -> dict[PeerName, PeerName]:
    """Return, by source, the neighbour from which we get its broadcasts; ``graph`` is symmetric.

    That is the neighbour with the lowest name among those on a shortest path. The queue begins in
    the order of names and keeps that order, so the first neighbour to reach a source is correct.
    """
    queue = sorted(graph.of(ourself) - {ourself}, key=NAME_ORDER)
    parents = {name: name for name in (ourself, *queue)}
    for peer in queue:
        if len(parents) == len(graph.neighbours):
            break
        for source in graph.of(peer).difference(parents):
            parents[source] = parents[peer]
            queue.append(source)
    del parents[ourself]
    return parents


class _Table:
    """The routes of one graph. The broadcast routes are computed at their first use.

    ``index`` is reused from one table to the next. A symmetric graph needs none.
    """

    def __init__(self, graph: Graph, ourself: PeerName, index: LinkIndex | None = None) -> None:
        self.graph = graph
        self.unicast = unicast_routes(graph, ourself)
        self._ourself = ourself
        self._index = index

    @functools.cached_property
    def broadcast(self) -> dict[PeerName, frozenset[PeerName]]:
        links = self.graph.neighbours
        leading_to = links if self._index is None else self._index.update(links).leading_to
        return broadcast_routes(self.graph, self._ourself, leading_to)

    @functools.cached_property
    def parents(self) -> dict[PeerName, PeerName]:
        return broadcast_parents(self.graph, self._ourself)

    @functools.cached_property
    def peers_behind(self) -> Counter[PeerName]:
        return Counter(self.unicast.values())


class RouteTable:
    """The routes as of the last recalculation."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._gossip: _Table | None = None
        self._frames: _Table | None = None
        self._is_gossip_stale = self._are_frames_stale = False
        self._generation = -1
        self._all = LinkIndex()
        self._established = LinkIndex()

    def recalculate(self) -> bool:
        """Mark the tables as stale if any connection has changed; return True in this case."""
        if self._generation == self._peers.generation:
            return False
        self._generation = self._peers.generation
        self._is_gossip_stale = self._are_frames_stale = True
        return True

    def gossip_hop(self, destination: PeerName) -> PeerName | None:
        """Return the first hop for gossip to ``destination``; None if no route leads there."""
        return self._gossip_table().unicast.get(destination)

    def gossip_broadcast(self, source: PeerName) -> frozenset[PeerName]:
        """Return the neighbours to which we forward gossip that ``source`` broadcasts."""
        return self._gossip_table().broadcast.get(source, _NO_PEERS)

    def nearest_first(self) -> list[PeerName]:
        """List the peers that gossip reaches, by their number of hops."""
        return list(self._gossip_table().unicast)

    def frame_hop(self, destination: PeerName) -> PeerName | None:
        """Return the first hop for frames to ``destination``; None if no route leads there."""
        return self._frame_table().unicast.get(destination)

    def frame_graph(self) -> Graph:
        """Return the connections that frames may use."""
        return self._frame_table().graph

    def frame_routes(self) -> dict[PeerName, PeerName]:
        """Return the first hop for frames by destination; our own entry is UNKNOWN_PEER."""
        return dict(self._frame_table().unicast)

    def frame_broadcasts(self) -> dict[PeerName, frozenset[PeerName]]:
        """Return, by source, the neighbours to which we forward the frames that it floods."""
        return dict(self._frame_table().broadcast)

    def frame_parents(self) -> dict[PeerName, PeerName]:
        """Return, by source, the neighbour from which we get the frames that it floods."""
        return dict(self._frame_table().parents)

    def random_neighbours(
        self, rng: random.Random, exclude: Collection[PeerName] = ()
    ) -> list[PeerName]:
        """Choose neighbours for a round of gossip: twice the binary logarithm of the peers' number.

        The probability of a neighbour is proportional to the number of peers behind it. Neighbours
        that are newer than the routes take part too.
        """
        ours = self._peers.ourself.neighbours
        names = sorted(ours.difference(exclude), key=NAME_ORDER)
        wanted = int(2 * math.log2(max(len(self._peers.reachable()), len(ours) + 1)))
        if wanted >= len(names):
            return names
        behind = self._gossip_table().peers_behind
        weights = {name: behind[name] or 1 for name in names}
        chosen: list[PeerName] = []
        for _ in range(wanted):
            hops = list(weights)
            (hop,) = rng.choices(hops, [weights[hop] for hop in hops])
            chosen.append(hop)
            del weights[hop]
        return chosen

    def _gossip_table(self) -> _Table:
        if self._gossip is None or self._is_gossip_stale:
            self._is_gossip_stale = False
            graph = Graph({peer.name: peer.neighbours for peer in self._peers})
            if self._gossip is None or self._gossip.graph != graph:
                self._gossip = _Table(graph, self._peers.ourself.name, self._all)
        return self._gossip

    def _frame_table(self) -> _Table:
        if self._frames is None or self._are_frames_stale:
            self._are_frames_stale = False
            reported = {peer.name: peer.neighbours_established for peer in self._peers}
            graph = Graph(dict(self._established.update(reported).mutual))
            if self._frames is None or self._frames.graph != graph:
                self._frames = _Table(graph, self._peers.ourself.name)
        return self._frames
