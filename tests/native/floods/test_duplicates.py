"""Tests of duplicate floods, and of unicast frames that come back, while routes change."""

from __future__ import annotations

import time

import pytest

from tests.native.floods.network import data
from tests.native.world import BROADCAST, DatapathHarness, datagram, forwarder_of, frame_of, record
from weftnet.native import ffi, lib
from weftnet.native.datapath import Batch, Tables
from weftnet.native.floods import FloodTable

US, PARENT, OTHER, OLD, CHILD, SOURCE = range(6)
FRAME = frame_of(50, BROADCAST)


class Relay(DatapathHarness):
    """A router that passes the floods of SOURCE on to CHILD."""

    parent = PARENT
    u_turn: int | None = None
    _now_ms = 1_000_000

    def __init__(self) -> None:
        super().__init__(
            6,
            neighbours=(PARENT, OTHER, OLD, CHILD),
            unicast={SOURCE: PARENT},
            broadcast={SOURCE: [CHILD], US: [PARENT, OTHER]},
        )
        self.pass_time(0)

    def pass_time(self, ms: int) -> None:
        self._now_ms += ms
        lib.wn_floods_set_clock(self.datapath.c, self._now_ms)

    def tables(self) -> Tables:
        tables = super().tables()
        for peer in (PARENT, OTHER, CHILD):
            tables.set_neighbour(peer, forwarder_of(peer), overlaps=True)
        tables.set_parent(SOURCE, forwarder_of(self.parent))
        if self.u_turn is not None:
            tables.set_u_turn(SOURCE, self.u_turn)
        return tables

    def flood(self, sender: int, *frames: bytes) -> tuple[int, int]:
        """Return how many of the frames are delivered, and how many are passed on."""
        outcome = self.receive(datagram(sender, *(record(SOURCE, US, each) for each in frames)))
        return len(outcome.frames), len(outcome.sent)

    def relay(self, sender: int, src: int) -> list[int]:
        outcome = self.receive(datagram(sender, record(src, SOURCE, frame_of(1, 50))))
        return [each.to for each in outcome.sent]


def test_the_first_copy_counts_from_any_neighbour() -> None:
    relay = Relay()
    assert relay.flood(OTHER, FRAME) == (1, 1)
    assert relay.flood(PARENT, FRAME) == relay.flood(OLD, FRAME) == (0, 0)
    assert relay.counted()["duplicate_frames"] == 2


def test_a_successor_knows_the_floods_that_its_predecessor_has_passed_on() -> None:
    old, new, forgotten = Relay(), Relay(), frame_of(51, BROADCAST)
    old.flood(PARENT, forgotten)
    for relay in (old, new):
        relay.pass_time(5000)
    assert FloodTable(old.datapath).save_recent() == b""
    assert old.flood(OTHER, FRAME) == (1, 1)
    FloodTable(new.datapath).restore_recent(FloodTable(old.datapath).save_recent())
    assert new.flood(PARENT, FRAME) == (0, 0)
    assert new.flood(OTHER, FRAME) == (1, 1), "its sender has repeated it"


@pytest.mark.parametrize("ticks_first", [False, True])
def test_floods_are_discarded_after_a_freeze_but_not_after_idle_time(ticks_first: bool) -> None:
    relay, batch = Relay(), Batch()
    relay.learn(US, 7)

    def tick() -> None:
        lib.wn_echoes_tick(relay.datapath.c, batch.c, -1, ffi.NULL)

    for _ in range(20):
        tick()
        relay.pass_time(lib.WN_ECHO_TICK_MS)
    assert relay.flood(PARENT, FRAME) == (1, 1)
    relay.pass_time(1000)
    if ticks_first:
        tick()
    assert relay.flood(PARENT, FRAME, frame_of(50, 8)) == (0, 0)
    assert relay.flood(PARENT, frame_of(50, 7)) == (1, 0), "unicast for our bridge passes"
    assert relay.drops() == {"drop_stale_flood": 2}
    relay.pass_time(500)
    assert relay.flood(PARENT, FRAME) == (1, 1)


def test_repetitions_of_the_sender_all_arrive() -> None:
    relay = Relay()
    assert relay.flood(PARENT, *[FRAME] * 3) == (3, 3)
    assert relay.flood(OTHER, *[FRAME] * 5) == (2, 2)
    assert relay.flood(PARENT, *[FRAME] * 3) == (1, 1)


@pytest.mark.slow
def test_after_a_second_only_the_parent_brings_a_repetition() -> None:
    relay, repeated = Relay(), frame_of(51, BROADCAST)
    lib.wn_floods_set_clock(relay.datapath.c, 0)
    assert relay.flood(PARENT, FRAME) == relay.flood(OTHER, repeated) == (1, 1)
    time.sleep(1)
    assert relay.flood(OTHER, FRAME) == (0, 0), "it has waited for a handover"
    assert relay.flood(PARENT, repeated) == (1, 1)


def test_a_new_tree_need_not_catch_up_with_a_stream_of_equal_frames() -> None:
    relay = Relay()
    relay.flood(PARENT, *[FRAME] * 50)
    relay.pass_time(50)
    assert [relay.flood(each, FRAME)[0] for each in (PARENT, OTHER, OTHER)] == [1, 0, 1]


def test_an_old_router_has_to_be_the_parent() -> None:
    relay = Relay()
    assert relay.flood(OLD, FRAME) == (1, 0)
    assert relay.flood(PARENT, FRAME) == (0, 1)


@pytest.mark.slow
def test_a_full_table_leaves_the_parent_alone_in_charge() -> None:
    relay = Relay()
    frames = [frame_of(50, BROADCAST, number.to_bytes(4)) for number in range(60_000)]
    records = [record(SOURCE, US, each) for each in frames]
    filling = [datagram(PARENT, *records[at : at + 800]) for at in range(0, 48_000, 800)]
    relay.receive(*filling)
    delivered, passed = relay.flood(OTHER, *frames[-800:])
    assert delivered == passed < 800
    assert relay.flood(PARENT, *frames[-1600:-800]) == (800, 800)


def test_unicast_for_our_bridge_is_checked_only_after_a_change() -> None:
    relay, frame = Relay(), frame_of(50, 7)
    relay.learn(US, 7)
    assert [relay.flood(each, frame) for each in (PARENT, OTHER)] == [(1, 0), (1, 0)]
    relay.parent = OTHER
    relay.swap()
    assert [relay.flood(each, frame) for each in (PARENT, OTHER)] == [(1, 0), (0, 0)]


def test_all_trees_get_the_same_fragments() -> None:
    sent = Relay().capture(data("ff05::1:3", 3000)).sent
    first, second = ([each.frame for each in sent if each.to == to] for to in (PARENT, OTHER))
    assert len(first) == 3
    assert first == second


def test_unicast_that_comes_back_takes_the_other_route() -> None:
    relay = Relay()
    assert relay.relay(PARENT, CHILD) == [PARENT], "it may have another route"
    assert relay.relay(PARENT, US) == []
    relay.u_turn = forwarder_of(OTHER)
    relay.swap()
    assert relay.relay(CHILD, CHILD) == [PARENT]
    assert relay.relay(PARENT, CHILD) == relay.relay(PARENT, US) == [OTHER]
    relay.u_turn = lib.WN_FORWARDER_NONE
    relay.swap()
    assert relay.relay(PARENT, CHILD) == []
