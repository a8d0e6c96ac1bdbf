"""Tests of the gossip of DNS entries: Weave Net's recorded messages, and Weftnet's improvements."""

from __future__ import annotations

import random
from typing import Any

import pytest

from tests.golden import load
from tests.nameserver.world import NOW, ONE, THREE, TWO, US, Clock, SimulatedDnsPeer, entries, said
from tests.sim.mesh.net import SimulatedMesh
from weftnet.base.names import PeerName
from weftnet.mesh.gossip.dns_wire import CHANNEL, TOMBSTONE_LIFE_S, Name, State, decode, encode
from weftnet.mesh.topology.departures import LEAVE_S
from weftnet.nameserver import channel
from weftnet.nameserver.table import MergeResult

VECTORS = load("dns_gossip")
WEB = Name("web.weave.local.", int(ONE), "c0ffee", 0x0A200001)
OURS = WEB._replace(origin=int(US))
NEW = State(0, 0)


@pytest.mark.parametrize("vector", VECTORS["merge"], ids=lambda vector: vector["name"])
def test_merges_of_the_vectors(vector: dict[str, Any]) -> None:
    ours = SimulatedDnsPeer(PeerName.parse("ce:99::99"), US, ONE, TWO)
    ours.receive(*entries(vector["ours"]))
    updates = ours.receive(*entries(vector["incoming"]))
    assert sorted(updates) == sorted(entries(vector["new_or_changed"]))
    assert ours.state() == dict(entries(vector["ours_after"]))


@pytest.mark.parametrize(
    "vector",
    [each for each in VECTORS["receive"] if each["error"] is None],  # the errors are of clocks
    ids=lambda vector: vector["name"],
)
def test_received_messages_of_the_vectors(vector: dict[str, Any]) -> None:
    known = [] if vector["unknown_origins"] else [ONE]
    for way in ("gossip", "broadcast"):
        ours = SimulatedDnsPeer(
            PeerName.parse(vector["ourself"]), *known, clock=Clock(vector["our_clock"])
        )
        for name, state in entries(vector["ours"]):
            ours.table._put(name, state)
        message = encode(vector["incoming_timestamp"], entries(vector["incoming"]))
        if way == "gossip":
            passed = ours.channel.on_gossip(message, 0.0)
            assert said(passed) == entries(vector["relay_on_periodic_gossip"])
        else:
            passed = ours.channel.on_broadcast(ONE, message, 0.0)
            # an outdated state of our own goes on corrected; Weave Net passes it on as it is
            present = [(name, ours.state()[name]) for name, _ in said(passed)]
            assert said(passed) == present
            assert len(present) == len(vector["relay_on_broadcast"] or ())
        assert ours.state() == dict(entries(vector["ours_after"]))
        assert not ours.channel.skews()
        announced = [entry for each in vector["we_broadcast_back"] or () for entry in entries(each)]
        assert ours.updates() == announced


def test_a_name_is_announced_deleted_and_revived() -> None:
    ours = SimulatedDnsPeer(US)
    ours.channel.add(OURS.hostname, OURS.container, OURS.addr)
    ours.channel.add(OURS.hostname, OURS.container, OURS.addr)
    assert (ours.woken, ours.updates(), ours.updates()) == (1, [(OURS, NEW)], [])
    ours.channel.remove([OURS])
    assert ours.updates() == [(OURS, State(1, NOW))]
    assert ours.table.lookup("WEB.weave.local.") == []
    ours.channel.add("Web.Weave.local.", OURS.container, OURS.addr)  # keeps its first spelling
    assert ours.updates() == [(OURS, State(2, 0))]
    assert ours.table.lookup("WEB.weave.local.") == [OURS]


def test_after_a_restart_old_names_die_and_living_ones_win() -> None:
    ours, gone = SimulatedDnsPeer(US, ONE), OURS._replace(container="gone")
    ours.channel.add(OURS.hostname, OURS.container, OURS.addr)
    ours.updates()
    ours.receive((OURS, State(4, NOW - 9)), (gone, State(3, 0)))
    assert ours.updates() == [(OURS, State(5, 0)), (gone, State(4, NOW))]


def test_a_missed_deletion_is_announced_again() -> None:
    ours = SimulatedDnsPeer(US, ONE)
    ours.channel.add(OURS.hostname, OURS.container, OURS.addr)
    assert ours.receive((OURS, NEW)) == []
    ours.channel.remove([OURS])
    ours.updates()
    for _ in range(2):  # the same message each time
        ours.receive((OURS, NEW))
        assert ours.updates() == [(OURS, State(1, NOW))]


def test_spellings_of_one_name_never_share_a_message() -> None:
    ours, other = SimulatedDnsPeer(US, ONE), WEB._replace(hostname="Web.weave.local.")
    message = encode(NOW, [(other, State(1, NOW)), (WEB, NEW)])
    passed = ours.channel.on_gossip(message, 0.0)
    assert passed is not None
    assert [decode(each)[1] for each in passed.encode()] == [
        [(WEB, NEW)],
        [(other, State(1, NOW))],
    ]
    assert said(ours.channel.complete()) == [(WEB, NEW)]
    assert ours.table.lookup("WEB.weave.local.") == [WEB]


def test_deleted_names_are_forgotten_in_time_and_do_not_come_back() -> None:
    ours = SimulatedDnsPeer(US, ONE)
    dead = (WEB, State(1, NOW))
    assert ours.receive(dead) == [dead]
    ours.clock.now += TOMBSTONE_LIFE_S + 1
    assert ours.channel.complete() is None
    assert ours.receive(dead) == []
    assert len(ours.table) == 0


def test_names_go_with_their_router_and_come_back_with_it() -> None:
    ours = SimulatedDnsPeer(US, ONE, TWO)
    other = WEB._replace(origin=int(TWO))
    assert len(ours.receive((WEB, NEW), (other, NEW))) == 2
    assert ours.receive((WEB, NEW), (other, NEW)) == []
    ours.lose(ONE)
    assert len(ours.table.lookup(WEB.hostname)) == 2  # it may only be restarting
    settled = [ours.channel.is_settled]
    ours.clock.now += LEAVE_S
    ours.channel.topology_changed()
    assert ours.table.lookup(WEB.hostname) == [other]
    assert [*settled, ours.channel.is_settled] == [False, True]
    ours.meet(ONE)
    assert ours.receive((WEB, NEW), (other, NEW)) == [(WEB, NEW)]


def test_the_names_of_a_silent_router_go_at_once() -> None:
    ours = SimulatedDnsPeer(US, ONE)
    ours.receive((WEB, NEW))
    ours.channel.fell_silent(ONE)  # but others still reach it
    ours.channel.topology_changed()
    assert len(ours.table) == 1
    ours.lose(ONE)
    ours.channel.fell_silent(ONE)
    ours.channel.topology_changed()
    assert len(ours.table) == 0


def test_names_that_arrive_before_the_topology() -> None:
    ours = SimulatedDnsPeer(US, ONE)
    early = WEB._replace(origin=int(TWO))
    assert ours.receive((early, NEW)) == []
    assert ours.table.lookup(early.hostname) == []
    ours.meet(TWO)
    assert ours.table.lookup(early.hostname) == [early]
    assert said(ours.channel.take_updates()[1]) == [(early, NEW)]  # it is relayed to neighbours
    late = WEB._replace(origin=int(THREE))
    ours.receive((late, NEW))
    ours.clock.now += channel.EARLY_S + 1
    ours.receive((WEB._replace(origin=99), NEW))  # whatever comes next clears up
    ours.meet(THREE)
    assert ours.table.lookup(late.hostname) == [early]


def test_a_broadcast_cannot_change_another_routers_entries() -> None:
    ours = SimulatedDnsPeer(US, ONE, TWO)
    message = encode(NOW, [(WEB, NEW)])
    assert ours.channel.on_broadcast(TWO, message, 0.0) is None
    assert len(ours.table) == 0
    assert said(ours.channel.on_broadcast(ONE, message, 0.0)) == [(WEB, NEW)]


def test_a_broadcast_keeps_its_time_and_gossip_gets_a_new_one() -> None:
    ours = SimulatedDnsPeer(US, ONE)
    other = WEB._replace(addr=7)
    passed = [
        ours.channel.on_broadcast(ONE, encode(NOW - 100 + late, [(name, NEW)]), 0.0)
        for late, name in enumerate((WEB, other))
    ]
    assert passed[0] is not None
    assert passed[1] is not None
    (payload,) = passed[0].merge(passed[1]).encode()
    assert decode(payload) == (NOW - 99, [(other, NEW), (WEB, NEW)])
    table = ours.channel.complete()
    assert table is not None
    assert decode(table.encode()[0])[0] == NOW
    assert passed[0].merge(table) == table.merge(passed[0]) == table


def test_queued_updates_merge_with_a_part_of_the_table(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel, "PART_ENTRIES", 1)
    ours = SimulatedDnsPeer(US, ONE, TWO, THREE)
    others = [WEB._replace(origin=int(peer)) for peer in (TWO, THREE)]
    updates = ours.channel.on_gossip(encode(NOW, [(WEB, NEW)]), 0.0)
    ours.receive(*((name, NEW) for name in others))
    part = ours.channel.next_part(random.Random(1))
    assert updates is not None
    assert part is not None
    for both in (updates.merge(part), part.merge(updates)):
        sent = {name for payload in both.encode() for name, _ in decode(payload)[1]}
        assert WEB in sent
        assert sent == {WEB} | {name for name, _ in said(part)}
        assert len(sent) < 3


def test_damaged_messages_cost_no_connection() -> None:
    ours = SimulatedDnsPeer(US, ONE)
    assert ours.channel.on_gossip(b"\x07damaged", 0.0) is None
    assert ours.channel.on_broadcast(ONE, b"", 0.0) is None
    assert ours.channel.damaged == 2
    ours.channel.on_unicast(ONE, b"?", 0.0)


@pytest.mark.parametrize("skew_s", [-86400, -901, 1200, 86400])
def test_names_follow_their_versions_whatever_the_clocks_say(skew_s: int) -> None:
    ours, then = SimulatedDnsPeer(US, ONE), NOW + skew_s
    assert ours.receive((WEB, NEW), at=then) == [(WEB, NEW)]
    assert ours.channel.on_broadcast(ONE, encode(then, [(WEB, State(1, then - 5))]), 0.0) is None
    assert ours.table.lookup(WEB.hostname) == []
    # it goes on as gossip, with a time that Weave Net accepts
    _, relayed = ours.channel.take_updates()
    assert relayed is not None
    assert list(map(decode, relayed.encode())) == [(NOW, [(WEB, State(1, NOW - 5))])]
    ours.clock.now += 1  # a delay on the way makes the deletion no newer
    assert ours.receive((WEB, State(1, then - 5)), at=then) == []


def test_a_router_with_a_wrong_clock_does_not_correct_its_own_tombstones() -> None:
    ours = SimulatedDnsPeer(US, ONE)
    ours.channel.add(OURS.hostname, OURS.container, OURS.addr)
    ours.channel.remove([OURS])
    ours.updates()
    assert ours.receive((OURS, State(1, NOW + 1201)), at=NOW + 1200) == []
    assert ours.updates() == []


def test_a_deletion_from_before_the_clock_was_set_back_reaches_those_who_missed_it() -> None:
    ours = SimulatedDnsPeer(US, ONE, clock=Clock(NOW + 86400))
    ours.channel.add(OURS.hostname, OURS.container, OURS.addr)
    ours.channel.remove([OURS])
    ours.clock.now = NOW
    assert ours.channel.complete() is None
    assert ours.receive((OURS, NEW)) == [(OURS, State(1, NOW))]


@pytest.mark.parametrize("has_prefix", [None, True], ids=["IPv4", "IPv6"])
def test_a_wrong_clock_is_reported_until_its_next_right_message(has_prefix: bool | None) -> None:
    ours = SimulatedDnsPeer(US, ONE, has_prefix=has_prefix)
    wire, name = ours.channel.wire, WEB._replace(addr=ours.table.numbers.start + 1)
    for skew_s in (900, -1200, 0, 901):  # all but the first message are known by their digest
        message = wire.encode_message(NOW + skew_s, wire.encode_entries([(name, NEW)]))
        ours.channel.on_gossip_from(ONE, message, 0.0)
        assert ours.channel.skews() == ({ONE: skew_s} if abs(skew_s) > 900 else {})
    assert name in ours.table
    ours.clock.now += channel.SKEW_SHOWN_S
    assert not ours.channel.skews()


def test_gossip_names_the_neighbour_with_the_wrong_clock() -> None:
    net = SimulatedMesh()
    right, late = net.add(1), net.add(2)
    ours = channel.NameChannel(right.mesh.peers, Clock(), lambda: None)
    theirs = channel.NameChannel(late.mesh.peers, Clock(NOW - 1200), lambda: None)
    right.mesh.channel(CHANNEL, ours)
    late.mesh.channel(CHANNEL, theirs)
    theirs.add(WEB.hostname, WEB.container, WEB.addr)
    late.connect(1)
    net.run(5.0)
    assert ours.skews() == {late.name: -1200}


def test_a_large_table_is_sent_in_parts_and_decoded_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel, "PART_ENTRIES", 50)
    peers = [PeerName.from_int(100 + number) for number in range(20)]
    ours, theirs = SimulatedDnsPeer(US, *peers), SimulatedDnsPeer(ONE, US, *peers)
    found = [
        (WEB._replace(origin=int(peer), addr=number), NEW) for peer in peers for number in range(10)
    ]
    ours.receive(*found)
    whole = ours.channel.complete()
    assert whole is not None
    payloads = whole.encode()
    assert len(payloads) == len(peers)
    for payload in payloads:
        assert theirs.channel.on_gossip(payload, 0.0) is not None
    assert theirs.state() == ours.state()

    def never(*_: object) -> MergeResult:
        raise AssertionError("merged again")

    with monkeypatch.context() as patch:
        patch.setattr(theirs.table, "merge", never)
        ours.clock.now += 30
        for payload in whole.encode():
            assert theirs.channel.on_gossip(payload, 0.0) is None

    rng, seen = random.Random(1), set[Name]()
    ours.channel.add(OURS.hostname, OURS.container, OURS.addr)
    for _ in range(5):
        part = said(ours.channel.next_part(rng))
        assert (OURS, NEW) in part
        assert 50 <= len(part) <= 60
        seen.update(name for name, _ in part)
    assert seen == ours.state().keys()
