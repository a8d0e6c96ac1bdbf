"""Tests that ARP requests and neighbour solicitations go only to the host that has the address.

They are flooded if that host is uncertain.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from ipaddress import IPv4Address

import pytest

from tests.native.floods.network import (
    FLOODED,
    OUR_MAC,
    OURS,
    PEERS,
    LimitedFloodHarness,
    advertisement,
    arp,
    directed,
    entry,
    mapped,
    request,
    solicitation,
)
from tests.native.world import datagram, frame_infos, frame_of, mac_of, name_of, record
from weftnet.containers.mac_announcer import announcement
from weftnet.contract.floods import DIRECTED_MAC, Receives
from weftnet.native import lib
from weftnet.native.datapath import Batch

pytestmark = pytest.mark.native
both_families = pytest.mark.parametrize("form", [str, mapped], ids=["ipv4", "ipv6"])
Form = Callable[[str], str]
STRANGER = bytes.fromhex("0a0000000007")


def test_python_has_the_kinds_of_c() -> None:
    assert all(kind == getattr(lib, f"WN_RECEIVER_{kind.name}") for kind in Receives)
    assert len(entry(Receives.TOKEN, 1)) == lib.WN_RECEIVER_LEN


@both_families
def test_a_request_goes_to_the_owner(form: Form) -> None:
    world = LimitedFloodHarness()
    owners = {"10.32.2.0": [2], "10.32.2.255": [2], "10.32.3.0": [3], "10.47.255.255": [5]}
    owners |= {"10.31.0.9": [5], "10.32.0.7": []}
    assert {each: world.receivers(request(form(each))) for each in owners} == owners
    counted = world.counted()
    assert (counted["directed_frames"], counted["contained_frames"]) == (5, 1)
    assert "flooded_frames" not in counted


def test_requests_of_one_batch_go_each_to_its_owner() -> None:
    targets = ("10.32.0.9", "10.32.1.1", "10.32.2.1")
    sent = LimitedFloodHarness().capture(*map(arp, targets), arp(OURS), arp("10.32.3.1")).sent
    assert [each.to for each in sent if each.frame[:6] == DIRECTED_MAC] == [1, 2, 3]
    assert len(sent) == 3 + PEERS - 1


@both_families
def test_a_repeated_request_is_flooded(form: Form) -> None:
    world = LimitedFloodHarness()
    for target, first in (("10.32.2.1", [2]), ("10.32.0.7", [])):
        found = []
        for pause_s in (0, 1, 1, 10):
            world.now_s += pause_s
            found.append(world.receivers(request(form(target))))
        assert found == [first, FLOODED, FLOODED, first]
    world.learn(0, 2)
    assert world.receivers(request(form("10.32.0.7"), mac_of(2))) == []


def test_a_listed_address_goes_to_the_peers_that_list_it() -> None:
    world = LimitedFloodHarness()
    listed = {"10.9.0.1": [1, 4], "10.32.2.7": [3], "fd99::1": [2], "10.9.0.2": [0]}
    world.add(*(entry(Receives.ADDRESS, peer, each) for each in listed for peer in listed[each]))
    listed |= {mapped("10.32.2.7"): [3], "10.9.0.2": []}
    assert {each: world.receivers(request(each)) for each in listed} == listed


def test_a_joined_lan_gets_every_request() -> None:
    world = LimitedFloodHarness()
    world.add(entry(Receives.LAN, 4))
    assert [world.receivers(arp(f"10.32.{n}.9")) for n in (0, 2, 4)] == [[4], [2, 4], [4]]


def test_what_is_in_doubt_is_flooded() -> None:
    world = LimitedFloodHarness()
    world.remove(entry(Receives.PEER, 3))
    world.add(entry(Receives.TOKEN, 77, "10.40.0.0"))
    usual = arp("10.32.2.1")
    frames = {
        "an unknown address": arp("10.9.0.1"),
        "an unknown IPv6 address": solicitation("fd99::a20:201"),
        "a mapped address outside the range": solicitation(mapped("10.9.0.1")),
        "an old owner": arp("10.32.3.1"),
        "an owner that is gone": arp("10.40.0.1"),
        "a probe": arp("10.32.2.1", sender="0.0.0.0"),
        "duplicate address detection": solicitation(mapped("10.32.2.1"), "::"),
        "the probe of a link-local address": solicitation("fe80::42:ff:fe20:1", "::"),
        "gratuitous ARP": arp(OURS),
        "a reply": arp("10.32.2.1", op=2),
        "an advertisement": advertisement(mapped(OURS)),
        "a VLAN": usual[:12] + b"\x81\0\0\5" + usual[12:],
        "another group MAC": b"\1" + usual[1:],
        "half a request": usual[:41],
        "reverse ARP": announcement(OUR_MAC),
    }
    assert {name: world.receivers(each) for name, each in frames.items()} == dict.fromkeys(
        frames, FLOODED
    )
    assert world.receivers(usual) == [2]
    world.configure(enabled=False)
    assert world.receivers(arp("10.32.2.2")) == FLOODED


def test_the_first_frame_of_a_mac_that_may_have_moved_is_flooded() -> None:
    world = LimitedFloodHarness()
    assert [world.receivers(arp(f"10.32.2.{n}", mac=STRANGER)) for n in (1, 2)] == [FLOODED, [2]]


def test_the_request_that_moves_a_mac_here_is_flooded() -> None:
    world, batch, wake = LimitedFloodHarness(), Batch(), os.eventfd(0)
    world.datapath.fill_fdb([(STRANGER, 3)], world.now_s)
    lib.wn_moves_watch(world.datapath.c, wake)
    assert world.capture(arp("10.32.2.1", mac=STRANGER)).sent == []
    os.close(wake)
    lib.wn_moves_take(world.datapath.c, batch.c)
    lib.wn_moves_confirm(world.datapath.c, batch.c, world.now_s, world.now_s)
    world.lookup(batch)
    assert [each.flood for each in frame_infos(batch)] == [True]


def test_floods_are_limited_and_one_sender_gets_half() -> None:
    world = LimitedFloodHarness()
    world.configure(floods_per_s=2)
    world.datapath.fill_fdb([(mac_of(n), 0) for n in (1, 2, 3)], world.now_s)

    def floods(mac: bytes) -> int:
        return [world.receivers(arp(f"10.9.0.{n}", mac=mac)) for n in range(50)].count(FLOODED)

    assert [floods(mac_of(n)) for n in (1, 2, 3)] == [16, 16, 0]
    assert world.drops() == {"drop_flood_limit": 118}
    assert [world.receivers(arp("10.32.2.1")) for _ in range(2)] == [[2], [2]]
    assert world.receivers(arp(OURS)) == FLOODED
    world.remove(entry(Receives.PEER, 3))
    assert [(one.to, one.frame) for one in world.capture(arp("10.32.3.1")).sent] == [
        (3, arp("10.32.3.1"))
    ]
    world.now_s += 3
    assert floods(mac_of(3)) == 6


@pytest.mark.parametrize("family", [4, 6])
def test_an_address_is_also_sought_where_it_was_announced(family: int) -> None:
    world, address = LimitedFloodHarness(), "10.32.2.9" if family == 4 else mapped("10.32.2.9")
    found = []
    for peer in (4, 1, 2):
        mac = mac_of(peer)
        world.arrive(
            peer, arp(address, address, mac) if family == 4 else advertisement(address, mac)
        )
        world.now_s += 10
        found.append(world.receivers(request(address)))
    assert found == [[2, 4], [1, 2], [2]]


@both_families
def test_a_directed_frame_is_restored_and_not_flooded_on(form: Form) -> None:
    world, frame = LimitedFloodHarness(broadcast={1: [2]}), request(form("10.32.0.9"), mac_of(1))
    world.configure(enabled=False)
    outcome = world.arrive(1, directed(frame), frame, directed(frame), frame)
    assert outcome.frames == [frame] * 4
    assert [(each.to, each.frame) for each in outcome.sent] == [(2, frame)] * 2


def test_a_directed_frame_takes_the_relay_and_is_relayed_as_it_is() -> None:
    world = LimitedFloodHarness(neighbours=[1, 2], unicast={1: 1, 2: 2, 3: 2})
    frame = arp("10.32.3.1")
    (sent,) = world.capture(frame).sent
    assert (sent.to, sent.dst, sent.frame) == (2, name_of(3), directed(frame))
    relayed = world.receive(datagram(1, record(1, 3, directed(frame))))
    assert (relayed.frames, [each.frame for each in relayed.sent]) == ([], [directed(frame)])


def test_the_reserved_destination_is_for_routers_only() -> None:
    world = LimitedFloodHarness()
    assert world.capture(directed(arp("10.32.2.1", mac=STRANGER))).sent == []
    assert world.fdb()[STRANGER] == 0
    assert world.arrive(1, frame_of(1, DIRECTED_MAC)).frames == []
    assert world.drops() == {"drop_bad_directed": 1}


def test_a_full_ring_changes_piece_by_piece() -> None:
    world, start = LimitedFloodHarness(), int(IPv4Address("10.33.0.0"))
    world.add(*(Receives.TOKEN.entry(name_of(1 + n % 5), start + 8 * n) for n in range(65_536)))
    address = IPv4Address(start + 8 * 40_001)
    assert [world.receivers(arp(str(address + n))) for n in (-1, 0, 7, 8)] == [[1], [2], [2], [3]]
    world.table.update(*(entry(Receives.TOKEN, peer, str(address)) for peer in (2, 5)))
    assert world.receivers(arp(str(address + 1))) == [5]
    for bad in (b"\1", 2 * entry(Receives.PEER, 1)):
        with pytest.raises(ValueError, match="refused"):
            world.table.update(b"", bad, replace=True)
    assert world.receivers(arp(str(address + 2))) == [5]


def test_a_sender_learns_where_its_destination_is_once_a_minute_and_connection() -> None:
    world = LimitedFloodHarness()
    world.remove(entry(Receives.PEER, 2))
    world.learn(0, 7)

    def answers(peer: int, to: int = 7) -> list[tuple[int, bytes]]:
        return [(one.to, one.frame) for one in world.arrive(peer, *[frame_of(peer, to)] * 2).sent]

    answer = announcement(mac_of(7), DIRECTED_MAC)
    assert [answers(1), answers(1), answers(1, to=8)] == [[(1, answer)], [], []]
    assert answers(2) == [(2, announcement(mac_of(7), mac_of(2)))]
    world.now_s += 60
    assert [answers(1), answers(1)] == [[(1, answer)], []]
    world.datapath.set_forwarder(101, 1, name_of(1), "192.0.2.1", 6783)
    assert answers(1) == [(1, answer)]
    world.configure(enabled=False)
    assert answers(3) == []

    sender = LimitedFloodHarness(broadcast={1: [2]})
    outcome = sender.arrive(1, answer)
    assert (outcome.frames, outcome.sent, sender.fdb()) == ([], [], {OUR_MAC: 0, mac_of(7): 1})
