"""Tests of how the router builds its tables from control's snapshots and deltas.

An inconsistent message is refused, and changes nothing.
"""

from __future__ import annotations

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from tests.native.world import (
    BROADCAST,
    mac_of,
)
from tests.router.tables import P1, P2, P3, SNAPSHOT, US, TableWithDatapath, connection, name, peer
from weftnet.base.errors import RemoteProtocolError
from weftnet.contract.ipc import BroadcastRoute, ConnectionSpec, PeerSpec, Snapshot, UnicastRoute
from weftnet.native.paths import forwarder_of


@pytest.fixture
def router() -> TableWithDatapath:
    router = TableWithDatapath()
    assert router.snapshot() == {P1, P2}
    return router


# ---- snapshots ----


def test_per_packet_reasons_last_until_control_has_others(router: TableWithDatapath) -> None:
    assert all(router.table.per_packet)  # The snapshot lacks the field, as one of 0.6.0 does.
    router.delta(per_packet=("", "a limit"))
    router.delta()
    router.snapshot(per_packet=None)
    assert router.table.per_packet == ("", "a limit")
    router.snapshot(per_packet=("", ""))
    assert router.table.per_packet == ("", "")


def test_a_snapshot_is_applied(router: TableWithDatapath) -> None:
    assert (router.table.name, router.table.nick, router.table.seq) == (US, "us", 7)
    assert router.send(BROADCAST) == [(P1, P1), (P2, P2)]
    assert router.receive(P1, P3, 33)
    assert router.fdb()[mac_of(33)] == P3
    assert router.send(33) == [(P1, P3)]
    stats = router.datapath.forwarder_stats(router.table.neighbours[P2].forwarder)
    assert (stats.addr, stats.port) == ("10.0.0.2", 6783)
    assert router.table.neighbours[P1].connection == connection(P1)


@pytest.mark.parametrize("deduplicates", [True, False])
def test_floods_take_a_direct_path_when_control_has_no_route(deduplicates: bool) -> None:
    router = TableWithDatapath()
    router.snapshot(connections=(connection(P1, conn=1, overlaps=True), connection(P2)))
    index, by_path = router.table.index_of(P3), (None, P3)
    router.datapath.set_forwarder(forwarder_of(index), index, P3, "10.0.0.3", 6783)
    router.table.pinned[P3] = peer(P3)
    router.table.deduplicating = {P3} if deduplicates else set()
    router.delta()
    assert by_path not in router.send(BROADCAST)
    router.delta(unicast=(*SNAPSHOT.unicast[:2], UnicastRoute(P3, P1, last_resort=True)))
    assert (by_path in router.send(BROADCAST)) is deduplicates
    router.delta(unicast=SNAPSHOT.unicast[:2])
    assert (by_path in router.send(BROADCAST)) is deduplicates, "the old route is still held"
    router.now += 60
    router.delta()
    assert router.send(BROADCAST) == [(P1, P1), (P2, P2), by_path]


def test_a_revoked_peer_is_dropped_whatever_is_retained_or_held() -> None:
    router = TableWithDatapath()
    keyed = tuple(connection(each, conn=at + 1, overlaps=True) for at, each in enumerate((P1, P2)))
    router.snapshot(connections=keyed)
    left = {"unicast": (UnicastRoute(P2, P2),), "broadcast": (BroadcastRoute(US, (P2,)),)}
    router.delta(peers_gone=(P1, P3), connections_gone=(P1,), cut=(P1,), **left)
    assert router.receive(P1, P1, 11), "the connection is retained"
    assert router.receive(P2, P3, 33), "the route is held"

    router.delta(revoked=frozenset({P1, P3}))
    for _ in range(2):
        assert router.send(BROADCAST) == [(P2, P2)]
        assert not router.receive(P1, P1, 11)
        assert not router.receive(P2, P3, 33)
        router.delta()
    router.delta(revoked=frozenset())
    assert P1 not in router.table.neighbours, "a name that returns does not get its old key back"


def test_only_neighbours_are_listened_to(router: TableWithDatapath) -> None:
    assert not router.receive(P3, P3, 33)
    assert not router.receive(US, P3, 33)


def test_before_the_first_snapshot_nothing_is_known() -> None:
    router = TableWithDatapath()
    assert router.table.seq == -1
    assert router.table.neighbours == {}
    assert router.send(BROADCAST) == []
    assert router.table.neighbour_of_forwarder(0) is None
    assert 0 not in router.table.peers_by_index()


def test_we_are_known_even_if_not_listed() -> None:
    router = TableWithDatapath()
    router.snapshot(peers=tuple(map(peer, (P1, P2, P3))))
    assert router.send(BROADCAST) == [(P1, P1), (P2, P2)]
    assert {one.name for one in router.table.peers_by_index().values()} == {US, P1, P2, P3}


def test_a_route_to_ourselves_is_no_route() -> None:
    router = TableWithDatapath()
    router.snapshot(unicast=(UnicastRoute(US, P1), *SNAPSHOT.unicast))
    assert router.table.seq == 7


def test_the_same_snapshot_again_changes_nothing(router: TableWithDatapath) -> None:
    router.receive(P1, P3, 33)
    before = router.picture()
    assert router.snapshot() == set()
    assert router.picture() == before


def test_changed_connections_are_reported(router: TableWithDatapath) -> None:
    moved = connection(P2, addr="10.9.9.9", conn=2)
    assert router.snapshot(seq=8, connections=(connection(P1), moved)) == {P2}
    stats = router.datapath.forwarder_stats(router.table.neighbours[P2].forwarder)
    assert stats.addr == "10.9.9.9"
    assert router.snapshot(
        seq=9, connections=(connection(P1), connection(P2, conn=2, heard_us=True))
    ) == {P2}


def test_a_smaller_snapshot_forgets(router: TableWithDatapath) -> None:
    router.receive(P1, P3, 33)
    router.receive(P2, P2, 22)
    gone = router.table.neighbours[P2].forwarder
    router.snapshot(
        seq=1,
        peers=(peer(US), peer(P1), peer(P3)),
        connections=(connection(P1),),
        unicast=(UnicastRoute(P1, P1), UnicastRoute(P3, P1)),
        broadcast=(BroadcastRoute(US, (P1,)),),
    )
    assert router.table.seq == 1
    assert mac_of(22) not in router.fdb()
    assert router.fdb()[mac_of(33)] == P3
    assert router.datapath.forwarder_stats(gone).addr == ""
    assert router.table.neighbour_of_forwarder(gone) is None
    assert not router.receive(P2, P2, 22)


# ---- deltas ----


def test_a_delta_keeps_what_it_does_not_name(router: TableWithDatapath) -> None:
    router.receive(P1, P3, 33)
    assert router.delta() == set()
    assert router.table.seq == 8
    assert router.send(BROADCAST) == [(P1, P1), (P2, P2)]
    assert router.send(33) == [(P1, P3)]


def test_a_new_neighbour(router: TableWithDatapath) -> None:
    p4 = name(4)
    changed = router.delta(
        peers=(peer(p4),),
        connections=(connection(p4),),
        unicast=(*SNAPSHOT.unicast, UnicastRoute(p4, p4)),
        broadcast=(BroadcastRoute(US, (P1, P2, p4)),),
    )
    assert changed == {p4}
    assert router.send(BROADCAST) == [(P1, P1), (P2, P2), (p4, p4)]
    assert router.receive(p4, p4, 44)


def test_a_peer_that_is_gone_and_its_index_used_again(router: TableWithDatapath) -> None:
    router.receive(P1, P3, 33)
    (index,) = [at for at, one in router.table.peers_by_index().items() if one.name == P3]
    router.delta(peers_gone=(P3,), unicast=SNAPSHOT.unicast[:2], broadcast=SNAPSHOT.broadcast[:1])
    assert mac_of(33) not in router.fdb()
    assert index not in router.table.peers_by_index()
    p5 = name(5)
    router.delta(peers=(peer(p5),), unicast=(*SNAPSHOT.unicast[:2], UnicastRoute(p5, P2)))
    assert router.table.peers_by_index()[index] == peer(p5), "the test needs the index to be reused"
    assert router.send(33) == [(P1, P1), (P2, P2)], "a MAC of the former peer"
    assert router.receive(P2, p5, 55)
    assert router.send(55) == [(P2, p5)]


def test_a_peer_replaced_in_one_delta_inherits_nothing(router: TableWithDatapath) -> None:
    router.receive(P1, P3, 33)
    p5 = name(5)
    router.delta(
        peers_gone=(P3,),
        peers=(peer(p5),),
        unicast=(*SNAPSHOT.unicast[:2], UnicastRoute(p5, P2)),
        broadcast=SNAPSHOT.broadcast[:1],
    )
    assert mac_of(33) not in router.fdb()
    assert router.send(33) == [(P1, P1), (P2, P2)]


def test_a_neighbour_that_stays_known_but_loses_its_connection(router: TableWithDatapath) -> None:
    router.receive(P2, P2, 22)
    router.delta(
        connections_gone=(P2,),
        unicast=tuple(UnicastRoute(dst, P1) for dst in (P1, P2, P3)),
        broadcast=(BroadcastRoute(US, (P1,)),),
    )
    assert router.send(22) == [(P1, P2)], "its containers are still there, behind P1"
    assert not router.receive(P2, P2, 22)
    assert router.table.neighbours.keys() == {P1}


def test_removing_an_unknown_peer_is_harmless(router: TableWithDatapath) -> None:
    router.delta(peers_gone=(name(9),), connections_gone=(name(9),))
    assert router.table.seq == 8


def test_a_new_nick(router: TableWithDatapath) -> None:
    router.delta(peers=(PeerSpec(P1, "renamed"),))
    assert {one.nick for one in router.table.peers_by_index().values()} >= {"renamed"}


# ---- contradictions ----

CONTRADICTIONS: dict[str, dict[str, object]] = {
    "short peer name": {"peers": (peer(b"short"),)},
    "long peer name": {"peers": (peer(b"1234567"),)},
    "we are gone": {"peers_gone": (US,)},
    "a neighbour is gone but not its connection": {"peers_gone": (P2,)},
    "a connection to nobody": {"connections": (connection(name(9)),)},
    "a connection to ourselves": {"connections": (connection(US),)},
    "a route to nobody": {"unicast": (UnicastRoute(name(9), P1),)},
    "a route via nobody": {"unicast": (UnicastRoute(P3, name(9)),)},
    "a route via one who is no neighbour": {"unicast": (UnicastRoute(P1, P3),)},
    "a broadcast route of nobody": {"broadcast": (BroadcastRoute(name(9), (P1,)),)},
    "a broadcast route to nobody": {"broadcast": (BroadcastRoute(US, (name(9),)),)},
    "a broadcast route to one who is no neighbour": {"broadcast": (BroadcastRoute(US, (P3,)),)},
    "a broadcast route with a neighbour twice": {"broadcast": (BroadcastRoute(US, (P1, P1)),)},
    "a connection gone but not its routes": {"connections_gone": (P1,)},
    "an address that is none": {"connections": (connection(P1, addr="host.example"),)},
    "an address in brackets": {"connections": (connection(P1, addr="[fd00::1]"),)},
    "port 0": {"connections": (connection(P1, port=0),)},
    "port 65536": {"connections": (connection(P1, port=65536),)},
    "a negative port": {"connections": (connection(P1, port=-1),)},
    "too many neighbours": {
        "peers": tuple(peer(b"\1" + n.to_bytes(5, "big")) for n in range(4100)),
        "connections": tuple(
            ConnectionSpec(b"\1" + n.to_bytes(5, "big"), "10.0.0.1", 1) for n in range(4100)
        ),
    },
    "too many peers": {
        "peers": tuple(peer(b"\1" + n.to_bytes(5, "big")) for n in range(16_400)),
    },
}


@pytest.mark.parametrize("what", CONTRADICTIONS)
def test_a_contradiction_is_refused_and_the_old_state_stays(
    router: TableWithDatapath, what: str
) -> None:
    router.receive(P1, P3, 33)
    router.send(BROADCAST)
    before = router.picture()
    with pytest.raises(RemoteProtocolError, match="control link: "):
        router.delta(**CONTRADICTIONS[what])
    assert router.picture() == before
    # and the next one is judged by itself
    router.delta(peers=(peer(name(6)),))
    assert router.table.seq == 8


@pytest.mark.parametrize(
    "what", [key for key, value in CONTRADICTIONS.items() if not value.keys() & {"peers_gone"}]
)
def test_a_contradictory_snapshot_is_refused_too(router: TableWithDatapath, what: str) -> None:
    changes = CONTRADICTIONS[what]
    if "connections_gone" in changes:
        changes = {"connections": (connection(P2),)}
    merged = {
        key: (*getattr(SNAPSHOT, key), *value)  # type: ignore[misc]
        if key == "peers"
        else value
        for key, value in changes.items()
    }
    before = router.picture()
    with pytest.raises(RemoteProtocolError, match="control link: "):
        router.snapshot(seq=99, **merged)
    assert router.picture() == before


def test_an_address_that_is_not_known_yet_is_none(router: TableWithDatapath) -> None:
    """The new connection is of the other IP family, so the previous address is of no use."""
    router.delta(connections=(connection(P1, addr="", conn=2, source="2001:db8::1"),))
    assert router.send(BROADCAST) == [(P2, P2)]


# ---- any history ----

NAMES = st.integers(1, 6).map(name)


class Histories(RuleBasedStateMachine):
    """Peers and neighbours come and go; the data path always says what the last state says."""

    def __init__(self) -> None:
        super().__init__()
        self.router = TableWithDatapath()
        self.router.snapshot(Snapshot(seq=0, name=US, nick="us"))
        self.known: set[bytes] = set()
        self.near: set[bytes] = set()
        self.macs: dict[bytes, bytes] = {}
        self.next_mac = 100

    def apply(self, known: set[bytes], near: set[bytes]) -> None:
        self.router.delta(
            peers=tuple(map(peer, sorted(known - self.known))),
            peers_gone=tuple(sorted(self.known - known)),
            connections=tuple(map(connection, sorted(near))),
            connections_gone=tuple(sorted(self.near - near)),
            unicast=tuple(UnicastRoute(one, one) for one in sorted(near)),
            broadcast=(BroadcastRoute(US, tuple(sorted(near))),),
        )
        self.known, self.near = known, near
        self.macs = {mac: owner for mac, owner in self.macs.items() if owner in known}

    @rule(of=NAMES, neighbour=st.booleans())
    def come(self, of: bytes, neighbour: bool) -> None:
        self.apply(self.known | {of}, self.near | {of} if neighbour else self.near - {of})

    @rule(of=NAMES)
    def go(self, of: bytes) -> None:
        self.apply(self.known - {of}, self.near - {of})

    @rule(of=NAMES, other=NAMES)
    def swap(self, of: bytes, other: bytes) -> None:
        self.apply((self.known - {of}) | {other}, (self.near - {of}) | {other})

    @rule()
    def start_over(self) -> None:
        self.router.snapshot(
            Snapshot(
                seq=3,
                name=US,
                nick="us",
                peers=tuple(map(peer, sorted(self.known))),
                connections=tuple(map(connection, sorted(self.near))),
                unicast=tuple(UnicastRoute(one, one) for one in sorted(self.near)),
                broadcast=(BroadcastRoute(US, tuple(sorted(self.near))),),
            )
        )

    @rule(sender=NAMES, src=NAMES)
    def receive_frame(self, sender: bytes, src: bytes) -> None:
        self.next_mac += 1
        expected = sender in self.near and src in self.known
        assert self.router.receive(sender, src, self.next_mac) == expected
        if expected:
            self.macs[mac_of(self.next_mac)] = src

    @invariant()
    def flooding_reaches_the_neighbours(self) -> None:
        assert sorted(self.router.send(BROADCAST)) == [(one, one) for one in sorted(self.near)]

    @invariant()
    def macs_live_where_they_were_learned(self) -> None:
        fdb = self.router.fdb()
        fdb.pop(mac_of(1), None)
        assert fdb == self.macs


Histories.TestCase.settings = settings(max_examples=40, stateful_step_count=25, deadline=None)
TestHistories = pytest.mark.slow(Histories.TestCase)
