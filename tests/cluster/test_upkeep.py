"""Division of the range and take-over of addresses, by the ConfigMap and the nodes."""

from __future__ import annotations

import functools
import json
import random
from typing import Any

import pytest

from weftnet.cluster.book import Book, Entry, created
from weftnet.cluster.nodes import ClusterNode
from weftnet.cluster.upkeep import (
    GONE_S,
    SPARED_S,
    UNKNOWN_S,
    Divide,
    Step,
    TakeOver,
    Upkeep,
    Write,
)

PEERS = "kube-peers.weave.works/peers"
A, B, C = "ce:01:00:00:00:01", "ce:02:00:00:00:02", "ce:03:00:00:00:03"
#: Simulations read the same version thousands of times.
_read = functools.lru_cache(1)(Book.read)


class Map:
    """The ConfigMap as the server keeps it."""

    def __init__(self, **notes: str) -> None:
        self.notes: dict[str, str] = dict(notes)
        self.version = 1 if notes else 0

    @property
    def book(self) -> Book:
        if not self.version:
            return Book()
        meta = {"resourceVersion": str(self.version), "annotations": self.notes}
        return _read(json.dumps({"metadata": meta}).encode())

    def write(self, step: Step | None) -> None:
        assert isinstance(step, Write), step
        if self.version:
            notes: dict[str, Any] = self.book.patch(step.notes)["metadata"]["annotations"]
        else:
            notes = created(step.notes)["metadata"]["annotations"]
        merged = self.notes | notes
        self.notes = {key: value for key, value in merged.items() if value is not None}
        self.version += 1


def nodes(*names: str, **uids: str) -> dict[str, ClusterNode]:
    found = {name: f"u-{name}" for name in names} | uids
    return {name: ClusterNode(name, uid, "192.0.2.1", None) for name, uid in found.items()}


def step(one: Upkeep, shared: Map, here: dict[str, ClusterNode], now: float = 0, **at: bool) -> Any:
    return one.next_step(shared.book, here, now, knows_division=at.get("knows", False))


def test_the_first_to_write_divides() -> None:
    here, shared = nodes("n1", "n2"), Map()
    one, other = Upkeep(A, "n1"), Upkeep(B, "n2")
    shared.write(step(one, shared, here))
    assert isinstance(step(one, shared, here), Divide)
    assert isinstance(step(Upkeep(A, "n1"), shared, here), Divide), "also after a crash in between"
    shared.write(step(other, shared, here))
    assert step(other, shared, here) is None, "it waits for the division"
    again = Upkeep(A, "n1")
    assert step(again, shared, here) is None, "the other may know what it has lost"
    assert again.wait_s(0, 60) == GONE_S
    assert isinstance(step(again, shared, here, GONE_S), Divide)
    assert step(one, shared, here, knows=True) is None
    assert json.loads(shared.notes[PEERS]) == {
        "Peers": [{"PeerName": A, "NodeName": "n1"}, {"PeerName": B, "NodeName": "n2"}]
    }


@pytest.mark.parametrize("seed", range(30))
def test_many_start_at_once_and_one_divides(seed: int) -> None:
    """Every write is based on what was read; the server refuses those that come second."""
    rng = random.Random(seed)
    names = [f"n{number}" for number in range(6)]
    here, shared = nodes(*names), Map()
    peers = [Upkeep(f"ce:00:00:00:00:{number:02x}", name) for number, name in enumerate(names)]
    read = {one: (shared.version, step(one, shared, here)) for one in peers}
    dividers = set()
    for _ in range(400):
        one = rng.choice(peers)
        version, wanted = read[one]
        if isinstance(wanted, Divide):
            dividers.add(one)
        elif wanted is not None and version == shared.version:
            shared.write(wanted)
        read[one] = (shared.version, step(one, shared, here, knows=one in dividers))
    assert len(dividers) == 1
    assert len(shared.book.entries) == 6


def test_the_name_of_who_knows_outlives_its_node() -> None:
    shared, before = Map(), nodes("n1", "n2")
    one, other, new = Upkeep(A, "n1"), Upkeep(B, "n2"), Upkeep(C, "n3")
    shared.write(step(one, shared, before))
    shared.write(step(other, shared, before))
    after = nodes("n2", "n3")
    shared.write(step(new, shared, after))
    assert shared.book.seed == A, "the new one knows nothing, the second may"
    assert step(new, shared, after, 60) is None
    shared.write(step(other, shared, after, 60, knows=True))
    assert shared.book.seed == B
    assert step(new, shared, after, 60 + UNKNOWN_S) != Divide()


def test_somebody_divides_if_nobody_knows() -> None:
    shared = Map()
    shared.write(step(Upkeep(A, "n1"), shared, nodes("n1", "n2", "n3")))
    left = nodes("n2", "n3")
    two, three = Upkeep(B, "n2"), Upkeep(C, "n3")
    shared.write(step(two, shared, left))
    shared.write(step(three, shared, left))
    later = GONE_S + 1
    assert shared.book.seed == A
    step(two, shared, left, later)
    assert two.wait_s(later, 1000) <= UNKNOWN_S
    shared.write(step(two, shared, left, later + UNKNOWN_S))
    assert isinstance(step(two, shared, left, later + UNKNOWN_S), Divide)


def test_beside_weave_net_nobody_divides() -> None:
    listed = json.dumps({"Peers": [{"PeerName": A, "NodeName": "n1"}]})
    shared, here, new = Map(**{PEERS: listed}), nodes("n1", "n2"), Upkeep(B, "n2")
    shared.write(step(new, shared, here))
    for now in (0, GONE_S, UNKNOWN_S, 10 * UNKNOWN_S):
        assert step(new, shared, here, now) is None


def test_who_is_told_how_does_not_ask_the_api() -> None:
    shared, here = Map(), nodes("n1")
    one = Upkeep(A, "n1", divides=False)
    shared.write(step(one, shared, here))
    assert step(one, shared, here) is None
    assert shared.book.seed == ""
    shared.write(step(one, shared, here, knows=True))
    assert shared.book.seed == A


@pytest.fixture
def shared() -> Map:
    """Two nodes that know the division, and a third."""
    made, here = Map(), nodes("n1", "n2", "n3")
    for peer, name in ((A, "n1"), (B, "n2"), (C, "n3")):
        made.write(step(Upkeep(peer, name), made, here, knows=True))
    return made


def test_a_removed_node_is_taken_over_by_one(shared: Map) -> None:
    left = nodes("n1", "n2")
    one, other = Upkeep(A, "n1"), Upkeep(B, "n2")
    for each in (one, other):
        assert step(each, shared, left, knows=True) is None, "it may come back"
        assert each.wait_s(0, 60) == GONE_S
    shared.write(step(one, shared, left, GONE_S, knows=True))
    assert step(other, shared, left, GONE_S, knows=True) is None, "it is locked"
    assert shared.notes[f"kube-peers.weave.works/{C.replace(':', '_')}"] == A
    found = step(one, shared, left, GONE_S, knows=True)
    assert isinstance(found, TakeOver)
    assert found.entry.node == "n3"
    shared.write(one.taken(C, shared.book))
    assert set(shared.book.entries) == {A, B}
    assert not shared.book.locks


def test_who_removes_may_be_removed(shared: Map) -> None:
    left = nodes("n1")
    one = Upkeep(A, "n1")
    shared.write(Write(shared.book.lock(C, B)))
    assert step(one, shared, left, knows=True) is None
    for _ in range(4):
        found = step(one, shared, left, GONE_S, knows=True)
        if isinstance(found, TakeOver):
            found = one.taken(found.entry.peer, shared.book)
        shared.write(found)
    assert set(shared.book.entries) == {A}
    assert not shared.book.locks


def test_a_node_replaced_under_its_name_is_another(shared: Map) -> None:
    here = nodes("n1", "n2", n3="u-new")
    one = Upkeep(A, "n1")
    step(one, shared, here, knows=True)
    shared.write(step(one, shared, here, GONE_S, knows=True))
    assert isinstance(step(one, shared, here, GONE_S, knows=True), TakeOver)
    # the same host with the same peer, whose Node was deleted and came back
    shared.write(step(Upkeep(C, "n3"), shared, here, GONE_S, knows=True))
    assert step(one, shared, here, GONE_S, knows=True) is None


def test_an_earlier_peer_of_this_host(shared: Map) -> None:
    new, here = Upkeep("ce:04:00:00:00:04", "n3"), nodes("n1", "n2", "n3")
    shared.write(step(new, shared, here, knows=True))
    shared.write(step(new, shared, here, GONE_S, knows=True))
    found = step(new, shared, here, GONE_S, knows=True)
    assert isinstance(found, TakeOver)
    assert found.entry.peer == C


def test_a_peer_that_can_be_reached_is_left_alone(shared: Map) -> None:
    left, one = nodes("n1", "n2"), Upkeep(A, "n1")
    step(one, shared, left, knows=True)
    shared.write(step(one, shared, left, GONE_S, knows=True))
    shared.write(one.refused(C, shared.book, GONE_S))
    assert step(one, shared, left, GONE_S + 1, knows=True) is None
    assert isinstance(step(one, shared, left, GONE_S + SPARED_S, knows=True), Write)


def test_a_list_without_this_node_is_not_believed(shared: Map) -> None:
    one = Upkeep(A, "n1")
    assert step(one, shared, {}, knows=True) is None
    assert step(one, shared, nodes("other"), 10 * GONE_S, knows=True) is None


@pytest.mark.parametrize("text", ["", "{", "[]", '{"Peers": 3}', '{"Peers": null}', "null"])
def test_a_damaged_list_is_written_again(text: str) -> None:
    shared, here = Map(**{PEERS: text, "weft/nodes": text}), nodes("n1")
    one = Upkeep(A, "n1")
    shared.write(step(one, shared, here, knows=True))
    assert set(shared.book.entries) == {A}


def test_the_smallest_mtu_of_the_cluster_is_known_to_all() -> None:
    here, shared = nodes("n1", "n2"), Map()
    one, other = Upkeep(A, "n1"), Upkeep(B, "n2")

    def look(at: Upkeep, mtu: int) -> Any:
        return at.next_step(shared.book, here, 0, knows_division=True, mtu=mtu)

    def narrowest() -> Entry | None:
        return shared.book.narrowest

    shared.write(look(one, 0))
    assert narrowest() is None
    shared.write(look(one, 1438))
    shared.write(look(other, 1338))
    assert look(other, 0) is None, "a router that restarts changes nothing"
    assert narrowest() == Entry(B, "n2", "u-n2", 1338)
    shared.write(look(other, 8938))
    assert narrowest() == Entry(A, "n1", "u-n1", 1438)
    shared.notes["weft/mtus"] = json.dumps({A: 5, B: -1})
    assert narrowest() is None, "nobody can mean that"
