"""Tests of the planner of a Kubernetes cluster's address allocation.

The planner decides which node seeds the ring, whose addresses are taken over, and what the
ConfigMap contains.
"""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from tests.cluster.model import Model, Peer, peer_name
from weftnet.kube_api.nodes import MESSAGE, read_node
from weftnet.kube_api.peer_list import Member
from weftnet.kube_api.planner import GONE_S, UNKNOWN_S, Planner

A, B, C, D = map(peer_name, (1, 2, 3, 4))
PEERS = "kube-peers.weave.works/peers"
LONG_S = 1e5


@pytest.fixture(params=["small", "large"])
def model(request: pytest.FixtureRequest) -> Model:
    return Model(large=request.param == "large")


def three(model: Model) -> list[Peer]:
    """Start three peers that have the ring; the first is the seed."""
    made = [Peer(model, f"n{at}", peer_name(at), ring=True) for at in (1, 2, 3)]
    for each in made:
        each.settle(0)
    return made


def remove(model: Model, node: str) -> None:
    model.running.pop(node, None)
    model.delete_node(node)


def test_first_writer_seeds_although_a_node_is_down(model: Model) -> None:
    model.set_node("down", peer=C, is_down=True)
    one, other = Peer(model, "n1", A, ring=False), Peer(model, "n2", B, ring=False)
    late = other.decide(0)
    one.execute(one.decide(0))
    other.execute(late)
    other.settle(0, LONG_S)
    one.settle(0)
    assert (one.has_ring(), other.has_ring()) == (True, False)
    assert json.loads(model.annotations[PEERS]) == {"Peers": [{"PeerName": A, "NodeName": "n1"}]}


@pytest.mark.parametrize("name", [A, D])
def test_a_seed_that_lost_its_state_waits_while_a_node_has_the_ring(
    model: Model, name: str
) -> None:
    three(model)
    model.running.clear()
    again = Peer(model, "n1", name, ring=False)
    again.settle(0, LONG_S)
    model.set_annotations({})
    again.settle(2 * LONG_S)
    remove(model, "n2")
    remove(model, "n3")
    again.settle(3 * LONG_S)
    assert not again.has_ring()
    again.settle(3 * LONG_S + GONE_S)
    assert again.has_ring()


@pytest.mark.parametrize("kind", ["weave", "seed", "down", "without a ring"])
def test_seeding_next_to_weave_net(model: Model, kind: str) -> None:
    if kind != "down":
        Peer(model, "n2", B, ring=False)
    model.add_legacy("n2", B, is_weave=kind == "weave")
    model.write(replace(model.listed, seed=B if kind == "seed" else ""))
    one = Peer(model, "n1", A, ring=False)
    one.settle(0, UNKNOWN_S - 1)
    assert not one.has_ring()
    one.settle(UNKNOWN_S)
    assert one.has_ring() == (kind == "without a ring")


def test_no_seeding_if_ipalloc_init_is_set(model: Model) -> None:
    one = Peer(model, "n1", A, ring=False)
    one.planner = Planner(one.members, one, may_seed=False)
    assert one.decide(0) is None


def test_a_removed_seed_is_replaced_and_taken_over(model: Model) -> None:
    _, one, other = three(model)
    remove(model, "n1")
    one.settle(0, GONE_S - 1)
    assert (model.listed.seed, model.owners) == (B, {A, B, C})
    one.execute(one.decide(GONE_S))
    assert model.annotations[f"kube-peers.weave.works/{A.replace(':', '_')}"] == B
    other.settle(0, GONE_S)
    assert A in model.owners, "it is locked"
    remove(model, "n2")
    other.settle(LONG_S, 2 * LONG_S)
    assert model.owners == set(model.listed.entries) == set(other.members.seen) == {C}
    assert not model.listed.locks


def test_who_keeps_its_addresses(model: Model) -> None:
    one, *_ = three(model)
    outside, unlisted, renamed = map(peer_name, (5, 6, 7))
    model.delete_node("n2")  # but it is reachable
    del model.running["n3"]
    model.set_node("n3", peer="")  # it is down, and has lost its annotations
    model.add_legacy("old", D)
    model.set_node("did-not-fit", is_legacy=True)
    model.add_legacy("rolled-back", renamed)
    model.set_node("rolled-back", peer=peer_name(8), is_legacy=False)
    model.owners |= {outside, D, unlisted, renamed}
    one.settle(0, LONG_S)
    assert len(model.owners) == 7


def test_nodes_that_were_removed_while_no_node_ran(model: Model) -> None:
    one, *_ = three(model)
    model.add_legacy("old", D, is_weave=True)
    model.owners.add(D)
    model.running.clear()
    for name in ("n2", "n3", "old"):
        remove(model, name)
    model.set_node("n3", uid="recreated")
    Peer(model, "n1", A, ring=True, stored=one.members.seen.values()).settle(0, GONE_S)
    assert model.owners == {A}


def test_an_earlier_peer_of_this_host(model: Model) -> None:
    three(model)
    Peer(model, "n2", D, ring=True).settle(0, GONE_S)
    assert model.owners == {A, C, D}


def test_node_list_without_this_node_is_ignored(model: Model) -> None:
    one, *_ = three(model)
    remove(model, "n2")
    model.delete_node("n1")
    assert one.decide(0) is one.decide(LONG_S) is None


def test_a_partitioned_node_takes_over_no_unlisted_peer() -> None:
    model = Model(large=True)
    one, *_ = three(model)
    one.cut_off = {B}
    remove(model, "n3")
    one.settle(0, LONG_S)
    assert C in model.owners
    model.set_node("n2", is_down=True)
    one.settle(2 * LONG_S)
    assert model.owners == {A, B}


@pytest.mark.parametrize("text", ["", "{", "[]", '{"Peers": 3}', '{"Peers": null}', "null"])
def test_a_damaged_list_is_written_again(model: Model, text: str) -> None:
    model.set_annotations({PEERS: text, "weft/nodes": text})
    Peer(model, "n1", A, ring=True).settle(0)
    assert set(model.listed.entries) == {A}


def test_a_large_cluster_lists_only_what_weave_net_needs() -> None:
    model = Model(large=True)
    updated = [Member(peer_name(at), f"n{at}", f"uid-n{at}", 1438) for at in range(10, 1500)]
    for each in updated:
        model.set_node(each.node, peer=each.peer, mtu=each.mtu)
    model.write(replace(model.listed, entries={each.peer: each for each in updated}))
    model.add_legacy("old", D, 1400)
    one, narrow, _ = three(model)
    assert set(model.listed.entries) == {A, D}
    narrow.mtu = 1300
    narrow.settle(0)
    assert set(model.listed.entries) == {A, B, D}
    assert one.members.is_mixed
    Peer(model, "old", D, ring=True)
    assert not one.members.is_mixed


def test_the_smallest_mtu(model: Model) -> None:
    one, *_ = three(model)
    model.set_node("n2", mtu=1338)
    assert one.members.lowest_mtu == (1338, "n2")
    for listed, lowest in ((1300, (1300, "n2")), (8938, (1438, "n1")), (5, (1338, "n2"))):
        model.add_legacy("n2", B, listed)  # a rollback leaves the annotation
        one.settle(0)
        assert one.members.lowest_mtu == lowest
    one.mtu = 0
    assert one.decide(0) is None, "a router that restarts changes nothing"
    remove(model, "n2")
    assert one.members.lowest_mtu == (1438, "n1")


@pytest.mark.parametrize(
    ("reason", "message", "is_legacy"),
    [
        ("WeaveIsUp", "Weave pod has set this", True),
        ("WeftIsUp", MESSAGE, False),
        ("RouteCreated", "RouteController created a route", False),
    ],
)
def test_the_condition_shows_a_rollback(reason: str, message: str, is_legacy: bool) -> None:
    said = {"type": "NetworkUnavailable", "status": "False", "reason": reason, "message": message}
    left = {"weft/revision": "r", "weft/has-ring": "true", "weft/bridge-addresses": "10.32.0.1"}
    meta = {"name": "n", "uid": "u", "annotations": left}
    node = read_node(json.dumps({"metadata": meta, "status": {"conditions": [said]}}).encode())
    assert node.is_legacy == is_legacy
    assert {bool(node.revision), node.has_ring, bool(node.bridge_addresses)} == {not is_legacy}
