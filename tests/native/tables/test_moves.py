"""Tests that the FDB accepts a MAC address that has moved here, unless a loop brought it."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from tests.native.world import BROADCAST, DatapathHarness, datagram, frame_of, mac_of, record
from weftnet.native import lib
from weftnet.native.datapath import Batch

pytestmark = pytest.mark.native

MOVER = 11
ARP = frame_of(MOVER, BROADCAST, b"who has", ethertype=0x0806)


@pytest.fixture
def world() -> Iterator[DatapathHarness]:
    world, fd = DatapathHarness(3), os.eventfd(0)
    world.learn(1, MOVER)
    lib.wn_moves_watch(world.datapath.c, fd)
    yield world
    os.close(fd)


def sent_later(world: DatapathHarness) -> int:
    """Return how many of the kept frames pass the lookup after their wait."""
    batch = Batch()
    lib.wn_moves_take(world.datapath.c, batch.c)
    lib.wn_moves_confirm(world.datapath.c, batch.c, world.now_s, world.now_s)
    return world.lookup(batch)


def from_overlay(world: DatapathHarness, frame: bytes) -> None:
    assert world.receive(datagram(1, record(1, world.us, frame))).frames == [frame]


@pytest.mark.parametrize("ethertype", [0x0806, 0x8035, 0x86DD])
def test_an_announcement_without_a_copy_moves_the_address(
    world: DatapathHarness, ethertype: int
) -> None:
    from_overlay(world, ARP)  # its last frame at the old place
    assert world.capture(frame_of(MOVER, BROADCAST, ethertype=ethertype)).sent == []
    assert sent_later(world) == 1
    assert world.fdb()[mac_of(MOVER)] == world.us


@pytest.mark.parametrize("overlay_first", [True, False])
def test_a_frame_that_came_by_a_loop_moves_nothing(
    world: DatapathHarness, overlay_first: bool
) -> None:
    if overlay_first:
        from_overlay(world, ARP[:42])
    world.capture(ARP)
    if not overlay_first:
        from_overlay(world, ARP[:42])
    assert sent_later(world) == 0
    assert world.fdb()[mac_of(MOVER)] == 1


def test_other_frames_move_nothing(world: DatapathHarness) -> None:
    world.capture(frame_of(MOVER, BROADCAST), frame_of(MOVER, 5, ethertype=0x0806), ARP * 3)
    assert sent_later(world) == 0
    assert world.fdb()[mac_of(MOVER)] == 1


def test_a_flood_of_announcements_is_kept_in_part(world: DatapathHarness) -> None:
    world.capture(*[ARP] * 500)
    assert sent_later(world) == 64
