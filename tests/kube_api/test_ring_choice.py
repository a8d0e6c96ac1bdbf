"""Tests of how a cluster with two IPAM rings chooses one, and which nodes give up their ring."""

from __future__ import annotations

import pytest

from tests.cluster.model import Model, Peer, peer_name
from weftnet.ipam.ring.ring import ring_name
from weftnet.kube_api.peer_list import RingRecord
from weftnet.kube_api.planner import GONE_S

OLD, NEW = peer_name(1), peer_name(11)


def side(model: Model, ring: str, count: int, *, runs_pods: bool = True) -> list[Peer]:
    """Start nodes that have the ring ``OLD`` or ``NEW``."""
    first = 1 if ring == OLD else 11
    made = [Peer(model, f"n{at}", peer_name(at), ring=ring) for at in range(first, first + count)]
    for each in made:
        each.runs_pods = runs_pods
    return made


def seeded(model: Model) -> Peer:
    """Let a new node seed the ring ``NEW``."""
    seed = Peer(model, "n11", NEW, ring=False)
    seed.settle(0, GONE_S)
    assert model.listed.ring == RingRecord(NEW)
    return seed


def foreign(*peers: Peer) -> list[bool]:
    for each in (*peers, *peers):
        each.settle(0)
    return [each.planner.rings.is_foreign() for each in peers]


def test_the_name_of_a_ring_differs_for_different_seeds() -> None:
    assert (ring_name(()), ring_name((0xCE0000000001,))) == ("", OLD)
    assert len({ring_name(each) for each in ((1,), (1, 2), (1, 3), (2,))}) == 4


@pytest.mark.parametrize("runs_pods", [False, True])
def test_nodes_that_return_give_their_ring_up_however_many_they_are(runs_pods: bool) -> None:
    model = Model()
    seed = seeded(model)
    before = model.annotations
    assert foreign(seed, *side(model, OLD, 3, runs_pods=runs_pods)) == [False, True, True, True]
    assert model.annotations == before, "they write nothing meanwhile"


def test_the_record_counts_before_the_seed_has_written_its_node() -> None:
    model = Model()
    seeded(model)
    model.set_node("n11", ring="", has_ring=False)
    assert foreign(*side(model, OLD, 2)) == [True, True]


@pytest.mark.parametrize("loss", ["deleted", "down", "restored"])
def test_a_lost_ring_blocks_no_node(loss: str) -> None:
    model = Model()
    seeded(model)
    del model.running["n11"]
    if loss == "deleted":
        model.delete_node("n11")
    else:
        model.set_node("n11", is_down=loss == "down", ring=OLD if loss == "restored" else NEW)
    assert foreign(*side(model, OLD, 2, runs_pods=False)) == [False, False]
    assert model.listed.ring.name == OLD


@pytest.mark.parametrize("is_small_first", [False, True])
def test_of_two_rings_without_a_record_the_smaller_one_goes(is_small_first: bool) -> None:
    """Only one node of each side is updated so far; the others show no ring."""
    model = Model()
    (large, *others), (small, other) = side(model, OLD, 3), side(model, NEW, 2)
    for each in (*others, other):
        model.set_node(each.node, ring="")
    (small if is_small_first else large).settle(0)
    assert foreign(large, small) == [False, True]
    assert model.listed.ring == RingRecord(OLD, 3)


def test_a_node_that_seeds_after_a_restore_does_not_displace_the_running_ones() -> None:
    model = Model()
    running = side(model, OLD, 3)
    assert not any(foreign(*running))
    for each in running:
        model.delete_node(each.node)
    model.set_annotations({})
    seed = seeded(model)
    running[0].annotate()  # the kubelets register again, one after the other
    assert foreign(running[0], seed) == [False, True]
