"""Tests of route calculation, with Weave Net's vectors and with properties of any topology."""

from __future__ import annotations

import json
import random
import time
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.mesh.graphs import Link, graph_of_all, graph_of_established
from weftnet.base.names import UNKNOWN_PEER, PeerName
from weftnet.mesh.topology.peer import Peer
from weftnet.mesh.topology.peers import Peers
from weftnet.mesh.topology.routes import (
    Graph,
    RouteTable,
    broadcast_parents,
    broadcast_routes,
    unicast_routes,
)

TOPOLOGIES = json.loads(
    (Path(__file__).parents[1] / "vectors" / "routes.json").read_text(encoding="utf-8")
)["topologies"]


def _name(number: int) -> PeerName:
    return PeerName.from_int(number)


def _links(topology: dict[str, Any]) -> list[Link]:
    return [
        Link(PeerName.parse(link["from"]), PeerName.parse(link["to"]), link["established"])
        for link in topology["connections"]
    ]


@pytest.mark.parametrize("topology", TOPOLOGIES, ids=lambda topology: topology["name"])
def test_vectors(topology: dict[str, Any]) -> None:
    links = _links(topology)
    peers = [PeerName.parse(view["ourself"]) for view in topology["views"]]
    variants = {"": graph_of_established(peers, links), "_all": graph_of_all(peers, links)}
    for view in topology["views"]:
        ourself = PeerName.parse(view["ourself"])
        for suffix, graph in variants.items():
            unicast = {str(dst): str(via) for dst, via in unicast_routes(graph, ourself).items()}
            assert unicast == view["unicast" + suffix]
            broadcast = {
                str(source): [str(peer) for peer in sorted(via)]
                for source, via in broadcast_routes(graph, ourself).items()
            }
            assert broadcast == view["broadcast" + suffix]


def test_there_are_vectors() -> None:
    assert len(TOPOLOGIES) == 18


def test_broadcasts_of_an_unknown_source_are_not_forwarded() -> None:
    routes = RouteTable(Peers(Peer(_name(1)), random.Random(1)))
    assert routes.gossip_broadcast(_name(9)) == frozenset()


def _search(graph: Graph, ourself: PeerName, source: PeerName) -> frozenset[PeerName]:
    """Find the broadcast route of one source as docs/protocol/mesh.md#routes defines it."""
    reached, level = {source}, [source]
    while level:
        following: list[PeerName] = []
        for peer in sorted(level):
            fresh = graph.of(peer) - reached
            if peer == ourself:
                return fresh
            reached |= fresh
            following += fresh
        level = following
    return frozenset()


@pytest.mark.slow
@pytest.mark.parametrize("one_way", [0.0, 0.2, 1.0])
@pytest.mark.parametrize("seed", range(4))
def test_broadcast_routes_equal_a_search_from_each_source(seed: int, one_way: float) -> None:
    rng = random.Random(seed)
    for count in (*range(1, 20), 40, 70, 130):
        peers = [_name(number) for number in rng.sample(range(1, 1 << 48), count)]
        for degree in (0.7, 1.5, 3, min(count, 20)):  # from scattered parts to a dense mesh
            links = []
            for _ in range(int(count * degree)):
                one, two = rng.choices(peers, k=2)  # a record may list its own peer
                links.append(Link(one, two))
                if rng.random() >= one_way:
                    links.append(Link(two, one))
            graph = graph_of_all(peers, links)
            for ourself in rng.sample(peers, min(count, 2)):
                expected = {source: _search(graph, ourself, source) for source in peers}
                assert broadcast_routes(graph, ourself) == expected


def test_peers_without_a_record_are_no_sources() -> None:
    us, two, three, four = map(_name, range(1, 5))
    graph = Graph({us: frozenset({two, three}), two: frozenset({us, four})})
    assert broadcast_routes(graph, us) == {us: {two, three}, two: {three}}
    assert broadcast_routes(graph, _name(9)) == {us: set(), two: set()}


def _both_ways(edges: set[tuple[int, int]]) -> list[Link]:
    ends = [(_name(a), _name(b)) for a, b in edges if a != b]
    return [Link(a, b) for a, b in ends] + [Link(b, a) for a, b in ends]


_EDGES = st.sets(st.tuples(st.integers(1, 9), st.integers(1, 9)), max_size=30)


@given(_EDGES)
def test_each_broadcast_reaches_each_connected_peer_exactly_once(
    edges: set[tuple[int, int]],
) -> None:
    peers = [_name(number) for number in range(1, 10)]
    graph = graph_of_established(peers, _both_ways(edges))
    routes = {peer: broadcast_routes(graph, peer) for peer in peers}
    parents = {peer: broadcast_parents(graph, peer) for peer in peers}
    for source in peers:
        received: dict[PeerName, int] = {}
        senders: dict[PeerName, PeerName] = {}
        pending = [source]
        while pending:
            here = pending.pop()
            for neighbour in routes[here][source]:
                received[neighbour] = received.get(neighbour, 0) + 1
                assert received[neighbour] == 1, "the same broadcast arrived twice"
                pending.append(neighbour)
                senders[neighbour] = here
        assert received.keys() == unicast_routes(graph, source).keys() - {source}
        assert senders == {peer: of[source] for peer, of in parents.items() if source in of}


@given(_EDGES)
def test_unicast_relay_ends_at_its_destination(edges: set[tuple[int, int]]) -> None:
    peers = [_name(number) for number in range(1, 10)]
    graph = graph_of_established(peers, _both_ways(edges))
    routes = {peer: unicast_routes(graph, peer) for peer in peers}
    for start in peers:
        for destination in routes[start]:
            here, hops = start, 0
            while here != destination:
                here = routes[here][destination]
                hops += 1
                assert here != UNKNOWN_PEER
                assert hops < len(peers)


@pytest.mark.slow
def test_a_full_mesh_of_a_thousand_is_quick() -> None:
    peers = [_name(number) for number in range(1, 1001)]
    everybody = frozenset(peers)
    graph = Graph({peer: everybody - {peer} for peer in peers})
    started = time.process_time()
    routes = broadcast_routes(graph, peers[500])
    assert routes[peers[500]] == everybody - {peers[500]}
    assert not any(via for source, via in routes.items() if source != peers[500])
    assert len(unicast_routes(graph, peers[500])) == 1000
    assert time.process_time() - started < 5
