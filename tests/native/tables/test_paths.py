"""Tests of frames on direct paths. Peer 1 is a neighbour, and peers 2 and 3 are behind it."""

from __future__ import annotations

import os

import pytest

from tests.native.world import (
    BROADCAST,
    PORT,
    DatapathHarness,
    address_of,
    datagram,
    forwarder_of,
    frame_of,
    name_of,
    record,
)
from tests.router.fakes import FakeSocket
from weftnet.crypto.sealed import SealedBox
from weftnet.native import lib, paths
from weftnet.native.paths import PathTable, Use
from weftnet.router.direct_paths.path import Kind, Message
from weftnet.router.liveness import Liveness


@pytest.fixture
def world():
    made = DatapathHarness(
        4, neighbours=[1], unicast={1: 1, 2: 1, 3: 1}, broadcast={0: [1], 2: [1]}
    )
    for peer in (1, 2):
        made.learn(peer, 10 * peer)
    return made


@pytest.fixture
def table(world):
    made, wanted = PathTable(world.datapath), os.eventfd(0)
    made.watch(wanted)
    yield made
    made.watch(None)
    os.close(wanted)


def open_path(world):
    world.datapath.set_forwarder(paths.forwarder_of(2), 2, name_of(2), address_of(2), PORT)


def first_hop(world):
    (message,) = world.capture(frame_of(1, 20)).messages
    return message.forwarder


def test_a_relayed_frame_asks_for_a_path_once_a_second(world, table):
    world.capture(frame_of(1, 10), frame_of(1, BROADCAST))
    assert table.take_wanted() == []
    for expected in ([2], []):
        assert first_hop(world) == forwarder_of(1)
        assert table.take_wanted() == expected
    table.postpone(2, world.now_s + 5)
    for step_s, expected in ((4, []), (1, [2])):
        world.now_s += step_s
        first_hop(world)
        assert table.take_wanted() == expected


def test_a_datagram_for_a_path_that_is_gone_asks_for_a_new_one(world, table):
    for sender in (2, 0):
        assert world.receive(datagram(sender, record(2, 0, frame_of(20, 1)))).frames == []
    assert table.take_wanted() == [2]


def test_only_our_own_frames_take_a_path_that_is_up(world, table):
    open_path(world)
    assert first_hop(world) == forwarder_of(1)
    table.set(2, up=True)
    assert first_hop(world) == paths.forwarder_of(2)
    assert (table.poll(), table.poll()) == ({2: Use(sent=True, received=False)}, {})
    (message,) = world.receive(datagram(1, record(3, 2, frame_of(30, 20)))).messages
    assert message.forwarder == forwarder_of(1)


def test_relayed_frames_keep_a_path_open_that_is_given_up(world, table):
    open_path(world)
    table.set(2, up=True)
    liveness = Liveness(world.datapath, FakeSocket(), SealedBox(world.datapath))
    lib.wn_echoes_set_clock(world.datapath.c, 1)
    liveness.watch(paths.forwarder_of(2), 99)
    for tick in range(1, 30):
        lib.wn_echoes_set_clock(world.datapath.c, tick * 100_000)
        liveness.tick()
    assert first_hop(world) == forwarder_of(1)
    assert list(table.poll()) == [2]
    world.receive(datagram(1, record(2, 0, frame_of(20, 1))))
    assert (list(table.poll()), table.poll()) == ([2], {})


def test_a_frame_from_a_path_is_neither_flooded_nor_relayed(world, table):
    open_path(world)
    frame = frame_of(20, BROADCAST)
    records = (record(2, 0, frame), record(2, 1, frame), record(3, 0, frame))
    outcome = world.receive(datagram(2, *records), sender=2)
    assert (outcome.frames, outcome.messages) == ([frame], [])
    assert table.poll() == {2: Use(sent=False, received=True)}


def test_from_another_address_only_a_message_is_taken(world):
    open_path(world)
    message = Message(Kind.REQUEST, 1, 7)
    records = (record(2, 0, frame_of(20, 1)), record(2, 0, message.encode(99)))
    outcome = world.receive(datagram(2, *records), sender=3)
    (event,) = outcome.events
    assert (event.uid, Message.of_body(event.body, event.frame_len)) == (99, message)
    assert (outcome.frames, world.drops()) == ([], {"drop_wrong_address": 1})
