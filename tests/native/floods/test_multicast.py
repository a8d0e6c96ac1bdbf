"""Tests that multicast is sent to the hosts that have listeners according to IGMP and MLD."""

from __future__ import annotations

import os
from ipaddress import ip_address

import pytest

from tests.native.floods.network import (
    FLOODED,
    OUR_MAC,
    LimitedFloodHarness,
    data,
    directed,
    entry,
    old_report,
    report,
    to_group,
)
from tests.native.world import datagram, mac_of, record
from weftnet.contract.floods import Receives
from weftnet.native import lib
from weftnet.native.floods import Membership
from weftnet.router.floods import igmp_query, mld_query

pytestmark = pytest.mark.native
both_families = pytest.mark.parametrize("group", ["239.1.2.3", "ff05::1:3"])
IS_EXCLUDE, TO_INCLUDE, TO_EXCLUDE, ALLOW, BLOCK = 2, 3, 4, 5, 6


def key(group: str) -> int:
    return int(ip_address(group)) & 0xFFFFFFFF


def groups(world: LimitedFloodHarness) -> set[int]:
    snooped = world.table.snooped(world.now_s)
    return {each.group for each in (*snooped.joined, *snooped.left)}


def unanswered_round(world: LimitedFloodHarness) -> None:
    world.now_s += 4
    world.table.sweep(world.now_s - 3, world.now_s)


@both_families
def test_a_group_goes_to_its_listeners_and_to_those_of_all(group: str) -> None:
    world = LimitedFloodHarness()
    assert world.receivers(data(group)) == []
    world.add(*(entry(Receives.GROUP, peer, group) for peer in (2, 4, 77)))
    assert world.receivers(data(group)) == [2, 4]
    world.add(entry(Receives.ALL, 1), entry(Receives.ALL, 2))
    assert world.receivers(data(group)) == [1, 2, 4]
    assert world.receivers(data(group + "0")) == [1, 2]
    assert world.arrive(3, directed(data(group, mac=mac_of(3)))).frames == [
        data(group, mac=mac_of(3))
    ]


def test_what_is_in_doubt_is_flooded() -> None:
    world, usual = LimitedFloodHarness(), data("239.1.2.3")
    of_link = ("224.0.0.1", "224.0.0.18", "224.0.0.251", "ff02::1", "ff02::fb", "ff12::8")
    tagged = usual[:12] + b"\x81\0\0\5" + usual[12:]
    for frame in (*map(data, of_link), tagged, b"\xff" * 6 + usual[6:]):
        assert world.receivers(frame) == FLOODED
    assert world.receivers(usual) == []
    world.configure(multicast=False)
    assert world.receivers(usual) == FLOODED
    world.configure()
    world.peers += 1
    world.swap()
    assert world.receivers(usual) == FLOODED
    world.add(entry(Receives.PEER, world.peers - 1))
    assert world.receivers(usual) == []


def test_a_group_with_many_listeners_is_flooded() -> None:
    world, most = LimitedFloodHarness(40), list(range(1, 33))
    world.add(*(entry(Receives.GROUP, peer, "239.1.2.3") for peer in most))
    assert world.receivers(data("239.1.2.3")) == most
    sent = world.capture(*[data("239.1.2.3")] * 300).sent  # more than one round of records
    assert sorted(each.to for each in sent) == sorted(most * 300)
    world.add(entry(Receives.ALL, 39))
    assert world.receivers(data("239.1.2.3")) == FLOODED


@both_families
def test_a_long_packet_is_fragmented_by_sender_and_relay(group: str) -> None:
    world = LimitedFloodHarness(mtu=1300)
    world.add(entry(Receives.GROUP, 2, group))
    frame = data(group, 1350) if ":" in group else data(group, 1350, flags="DF")
    relayed = world.receive(datagram(1, record(1, 2, directed(frame))))
    for outcome in (world.capture(frame), relayed):
        assert [each.to for each in outcome.sent] == [2, 2]
        pieces = LimitedFloodHarness().arrive(1, *(each.frame for each in outcome.sent)).frames
        assert [each[:6] for each in pieces] == [frame[:6]] * 2


@both_families
def test_reports_of_all_versions_are_read(group: str) -> None:
    of_link = "ff02::1:ff00:1" if ":" in group else "224.0.0.251"
    records = [(ALLOW, group + "1", 2), (TO_INCLUDE, group + "2", 0), (IS_EXCLUDE, of_link, 0)]
    world = LimitedFloodHarness()
    world.configure(enabled=False)
    world.capture(report([*records, (TO_EXCLUDE, group, 0)]), old_report(group + "3"))
    assert groups(world) == {key(group + end) for end in ("", "1", "3")}


@both_families
def test_a_membership_ends_by_a_leave_and_unanswered_queries(group: str) -> None:
    world = LimitedFloodHarness()
    leaves = (report([(TO_INCLUDE, group, 0)]), report([(BLOCK, group, 1)]))
    for leave in (*leaves, old_report(group, leaves=True)):
        world.capture(old_report(group))
        unanswered_round(world)
        assert world.table.snooped(world.now_s).joined == [Membership(key(group), OUR_MAC)]
        world.capture(leave)
        assert groups(world) == {key(group)}
        unanswered_round(world)
        assert groups(world) == set()


def test_a_membership_ends_with_its_mac_and_not_by_a_strangers_leave() -> None:
    world = LimitedFloodHarness()
    world.capture(old_report("239.1.2.3"), old_report("239.1.2.3", leaves=True, mac=mac_of(9)))
    unanswered_round(world)
    assert groups(world) == {key("239.1.2.3")}
    world.now_s += lib.WN_FDB_LIFETIME_S
    unanswered_round(world)
    assert groups(world) == set()


def test_a_full_table_is_reported_until_a_round_fits() -> None:
    world = LimitedFloodHarness()
    many = [f"239.9.{n >> 8}.{n & 255}" for n in range(lib.WN_MEMBERSHIPS_MAX + 1)]
    world.capture(
        old_report("239.1.2.3", mac=mac_of(9)), report((TO_EXCLUDE, each, 0) for each in many)
    )
    assert world.table.snooped(world.now_s).overflow
    assert key("239.1.2.3") in groups(world)
    world.capture(report((TO_INCLUDE, each, 0) for each in many))
    unanswered_round(world)
    assert not world.table.snooped(world.now_s).overflow
    assert groups(world) == {key("239.1.2.3")}


def test_python_is_woken_once_and_only_by_changes() -> None:
    world, wake = LimitedFloodHarness(), os.eventfd(0, os.EFD_NONBLOCK)
    try:
        world.table.watch(wake)
        world.capture(old_report("239.1.2.3"), old_report("239.1.2.4"))
        assert os.eventfd_read(wake) == 1
        groups(world)
        world.capture(old_report("239.1.2.3"), data("239.1.2.3"))
        with pytest.raises(BlockingIOError):
            os.eventfd_read(wake)
    finally:
        os.close(wake)


@pytest.mark.parametrize(
    "frame",
    [igmp_query(), mld_query(), to_group("224.0.0.13", bytes(8), proto=103)],
    ids=["igmp", "mld", "pim"],
)
def test_a_multicast_router_is_noticed_and_received_by_all(frame: bytes) -> None:
    world = LimitedFloodHarness()
    assert world.receivers(frame[:6] + OUR_MAC + frame[12:]) == FLOODED
    assert [world.table.snooped(world.now_s + after).router for after in (299, 300)] == [
        True,
        False,
    ]


@both_families
def test_reports_go_where_a_querier_may_be(group: str) -> None:
    world, frame = LimitedFloodHarness(), report([(TO_EXCLUDE, group, 0)])
    assert world.receivers(frame) == []
    assert world.receivers(old_report(group, mac=b"\x0a" * 6)) == []
    world.add(entry(Receives.ALL, 3))
    assert world.receivers(frame) == [3]
    world.remove(entry(Receives.PEER, 2))
    assert world.receivers(frame) == [2, 3], "a peer that has lost its record listens to all"
    world.peers += 1
    world.swap()
    assert world.receivers(frame) == []
    assert world.receivers(old_report(group + "1")) == FLOODED
    world.arrive(2, igmp_query())
    assert world.receivers(frame) == FLOODED


@both_families
def test_reports_of_other_hosts_do_not_silence_our_listeners(group: str) -> None:
    world, frame = LimitedFloodHarness(broadcast={1: [2]}), old_report(group, mac=mac_of(1))
    outcome = world.arrive(1, frame)
    assert (outcome.frames, [each.to for each in outcome.sent]) == ([], [2])
    world.capture(igmp_query())
    assert world.arrive(1, frame).frames == [frame]
    world.now_s += 300
    world.configure(snoops=False)
    assert world.arrive(1, frame).frames == [frame]
