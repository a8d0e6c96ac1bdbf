"""Seeding the ring and taking over addresses, decided from the ConfigMap and the Nodes."""

from __future__ import annotations

import json
import random
from typing import Any

import pytest

from tests.cluster.config_map import Map, nodes
from weftnet.cluster.nodes import ClusterNode
from weftnet.cluster.peer_list import ListedPeer
from weftnet.cluster.planner import (
    GONE_S,
    RETRY_TAKE_OVER_S,
    UNKNOWN_S,
    Planner,
    SeedRing,
    TakeOver,
    Write,
)

PEERS = "kube-peers.weave.works/peers"
A, B, C = "ce:01:00:00:00:01", "ce:02:00:00:00:02", "ce:03:00:00:00:03"


def step(
    one: Planner, shared: Map, here: dict[str, ClusterNode], now: float = 0, **at: bool
) -> Any:
    return one.next_step(shared.peer_list, here, now, has_ring=at.get("knows", False))


def test_first_writer_seeds() -> None:
    here, shared = nodes("n1", "n2"), Map()
    one, other = Planner(A, "n1"), Planner(B, "n2")
    shared.write(step(one, shared, here))
    assert isinstance(step(one, shared, here), SeedRing)
    assert isinstance(step(Planner(A, "n1"), shared, here), SeedRing), (
        "also after a crash in between"
    )
    shared.write(step(other, shared, here))
    assert step(other, shared, here) is None, "it waits for the ring"
    again = Planner(A, "n1")
    assert step(again, shared, here) is None, "the other may know what it has lost"
    assert again.wait_s(0, 60) == GONE_S
    assert isinstance(step(again, shared, here, GONE_S), SeedRing)
    assert step(one, shared, here, knows=True) is None
    assert json.loads(shared.changes[PEERS]) == {
        "Peers": [{"PeerName": A, "NodeName": "n1"}, {"PeerName": B, "NodeName": "n2"}]
    }


@pytest.mark.parametrize("seed", range(30))
def test_one_of_many_simultaneous_nodes_seeds(seed: int) -> None:
    """Every write is based on what was read; the server refuses those that come second."""
    rng = random.Random(seed)
    names = [f"n{number}" for number in range(6)]
    here, shared = nodes(*names), Map()
    peers = [Planner(f"ce:00:00:00:00:{number:02x}", name) for number, name in enumerate(names)]
    read = {one: (shared.version, step(one, shared, here)) for one in peers}
    seeders = set()
    for _ in range(400):
        one = rng.choice(peers)
        version, wanted = read[one]
        if isinstance(wanted, SeedRing):
            seeders.add(one)
        elif wanted is not None and version == shared.version:
            shared.write(wanted)
        read[one] = (shared.version, step(one, shared, here, knows=one in seeders))
    assert len(seeders) == 1
    assert len(shared.peer_list.entries) == 6


def test_seed_annotation_passes_to_a_peer_with_the_ring() -> None:
    shared, before = Map(), nodes("n1", "n2")
    one, other, new = Planner(A, "n1"), Planner(B, "n2"), Planner(C, "n3")
    shared.write(step(one, shared, before))
    shared.write(step(other, shared, before))
    after = nodes("n2", "n3")
    shared.write(step(new, shared, after))
    assert shared.peer_list.seed == A, "the new one knows nothing, the second may"
    assert step(new, shared, after, 60) is None
    shared.write(step(other, shared, after, 60, knows=True))
    assert shared.peer_list.seed == B
    assert step(new, shared, after, 60 + UNKNOWN_S) != SeedRing()


def test_a_peer_seeds_if_none_has_a_ring() -> None:
    shared = Map()
    shared.write(step(Planner(A, "n1"), shared, nodes("n1", "n2", "n3")))
    left = nodes("n2", "n3")
    two, three = Planner(B, "n2"), Planner(C, "n3")
    shared.write(step(two, shared, left))
    shared.write(step(three, shared, left))
    later = GONE_S + 1
    assert shared.peer_list.seed == A
    step(two, shared, left, later)
    assert two.wait_s(later, 1000) <= UNKNOWN_S
    shared.write(step(two, shared, left, later + UNKNOWN_S))
    assert isinstance(step(two, shared, left, later + UNKNOWN_S), SeedRing)


def test_nobody_seeds_beside_weave_net() -> None:
    listed = json.dumps({"Peers": [{"PeerName": A, "NodeName": "n1"}]})
    shared, here, new = Map(**{PEERS: listed}), nodes("n1", "n2"), Planner(B, "n2")
    shared.write(step(new, shared, here))
    for now in (0, GONE_S, UNKNOWN_S, 10 * UNKNOWN_S):
        assert step(new, shared, here, now) is None


def test_no_seeding_if_ipalloc_init_is_set() -> None:
    shared, here = Map(), nodes("n1")
    one = Planner(A, "n1", may_seed=False)
    shared.write(step(one, shared, here))
    assert step(one, shared, here) is None
    assert shared.peer_list.seed == ""
    shared.write(step(one, shared, here, knows=True))
    assert shared.peer_list.seed == A


@pytest.fixture
def shared() -> Map:
    """Two nodes that have the ring, and a third."""
    made, here = Map(), nodes("n1", "n2", "n3")
    for peer, name in ((A, "n1"), (B, "n2"), (C, "n3")):
        made.write(step(Planner(peer, name), made, here, knows=True))
    return made


def test_a_removed_node_is_taken_over_by_one(shared: Map) -> None:
    left = nodes("n1", "n2")
    one, other = Planner(A, "n1"), Planner(B, "n2")
    for each in (one, other):
        assert step(each, shared, left, knows=True) is None, "it may come back"
        assert each.wait_s(0, 60) == GONE_S
    shared.write(step(one, shared, left, GONE_S, knows=True))
    assert step(other, shared, left, GONE_S, knows=True) is None, "it is locked"
    assert shared.changes[f"kube-peers.weave.works/{C.replace(':', '_')}"] == A
    found = step(one, shared, left, GONE_S, knows=True)
    assert isinstance(found, TakeOver)
    assert found.entry.node == "n3"
    shared.write(one.taken(C, shared.peer_list))
    assert set(shared.peer_list.entries) == {A, B}
    assert not shared.peer_list.locks


def test_lock_of_a_removed_peer_is_taken_over(shared: Map) -> None:
    left = nodes("n1")
    one = Planner(A, "n1")
    shared.write(Write(shared.peer_list.lock(C, B)))
    assert step(one, shared, left, knows=True) is None
    for _ in range(4):
        found = step(one, shared, left, GONE_S, knows=True)
        if isinstance(found, TakeOver):
            found = one.taken(found.entry.peer, shared.peer_list)
        shared.write(found)
    assert set(shared.peer_list.entries) == {A}
    assert not shared.peer_list.locks


def test_recreated_node_is_distinguished_by_uid(shared: Map) -> None:
    here = nodes("n1", "n2", n3="u-new")
    one = Planner(A, "n1")
    step(one, shared, here, knows=True)
    shared.write(step(one, shared, here, GONE_S, knows=True))
    assert isinstance(step(one, shared, here, GONE_S, knows=True), TakeOver)
    # the same host with the same peer, whose Node was deleted and came back
    shared.write(step(Planner(C, "n3"), shared, here, GONE_S, knows=True))
    assert step(one, shared, here, GONE_S, knows=True) is None


def test_an_earlier_peer_of_this_host(shared: Map) -> None:
    new, here = Planner("ce:04:00:00:00:04", "n3"), nodes("n1", "n2", "n3")
    shared.write(step(new, shared, here, knows=True))
    shared.write(step(new, shared, here, GONE_S, knows=True))
    found = step(new, shared, here, GONE_S, knows=True)
    assert isinstance(found, TakeOver)
    assert found.entry.peer == C


def test_reachable_peer_is_not_taken_over(shared: Map) -> None:
    left, one = nodes("n1", "n2"), Planner(A, "n1")
    step(one, shared, left, knows=True)
    shared.write(step(one, shared, left, GONE_S, knows=True))
    shared.write(one.refused(C, shared.peer_list, GONE_S))
    assert step(one, shared, left, GONE_S + 1, knows=True) is None
    assert isinstance(step(one, shared, left, GONE_S + RETRY_TAKE_OVER_S, knows=True), Write)


def test_node_list_without_this_node_is_ignored(shared: Map) -> None:
    one = Planner(A, "n1")
    assert step(one, shared, {}, knows=True) is None
    assert step(one, shared, nodes("other"), 10 * GONE_S, knows=True) is None


@pytest.mark.parametrize("text", ["", "{", "[]", '{"Peers": 3}', '{"Peers": null}', "null"])
def test_a_damaged_list_is_written_again(text: str) -> None:
    shared, here = Map(**{PEERS: text, "weft/nodes": text}), nodes("n1")
    one = Planner(A, "n1")
    shared.write(step(one, shared, here, knows=True))
    assert set(shared.peer_list.entries) == {A}


def test_the_smallest_mtu_of_the_cluster_is_known_to_all() -> None:
    here, shared = nodes("n1", "n2"), Map()
    one, other = Planner(A, "n1"), Planner(B, "n2")

    def step(at: Planner, mtu: int) -> Any:
        return at.next_step(shared.peer_list, here, 0, has_ring=True, mtu=mtu)

    def lowest_mtu_peer() -> ListedPeer | None:
        return shared.peer_list.lowest_mtu_peer

    shared.write(step(one, 0))
    assert lowest_mtu_peer() is None
    shared.write(step(one, 1438))
    shared.write(step(other, 1338))
    assert step(other, 0) is None, "a router that restarts changes nothing"
    assert lowest_mtu_peer() == ListedPeer(B, "n2", "u-n2", 1338)
    shared.write(step(other, 8938))
    assert lowest_mtu_peer() == ListedPeer(A, "n1", "u-n1", 1438)
    shared.changes["weft/mtus"] = json.dumps({A: 5, B: -1})
    assert lowest_mtu_peer() is None, "nobody can mean that"
