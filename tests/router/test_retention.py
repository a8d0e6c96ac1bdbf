"""Tests of which state a router retains while a control process is down, and for how long."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.native.world import BROADCAST
from tests.router.fakes import never_responds
from tests.router.tables import (
    P1,
    P2,
    P3,
    SNAPSHOT,
    US,
    TableWithDatapath,
    connection,
    name,
    peer,
)
from weftnet.contract.ipc import (
    BroadcastRoute,
    ConnectionSpec,
    PathGrant,
    PeerSpec,
    Snapshot,
    SnapshotDelta,
    UnicastRoute,
)
from weftnet.native import lib
from weftnet.router.held_routes import HOLD_S, RETENTION_S, RoutingState
from weftnet.router.retention import PREFERRED_S, Retention

P4 = name(4)
#: P1 is lost, and with it P3, which was behind it.
WITHOUT_P1 = {
    "connections_gone": (P1,),
    "unicast": (UnicastRoute(P2, P2),),
    "broadcast": (BroadcastRoute(US, (P2,)),),
}


def running() -> TableWithDatapath:
    """A router that knows containers 11 at P1, 22 at P2, 33 at P3."""
    router = TableWithDatapath()
    router.snapshot()
    assert router.receive(P1, P1, 11)
    assert router.receive(P2, P2, 22)
    assert router.receive(P1, P3, 33)
    return router


def flooded(router: TableWithDatapath) -> list[tuple[bytes | None, bytes]]:
    return sorted(router.send(BROADCAST), key=repr)


def deadline(router: TableWithDatapath) -> float | None:
    return router.table.deadline


BOTH = [(P1, P1), (P2, P2)]


def test_a_neighbour_whose_control_is_down_is_served() -> None:
    router = running()
    router.delta(cut=(P1,), peers_gone=(P1, P3), **WITHOUT_P1)
    for router.now in (0.0, PREFERRED_S, RETENTION_S - 0.1):
        router.table.swap(router.table.plan_expiry(router.now))
        assert router.send(11) == [(P1, P1)]
        assert router.send(33) == [(P1, P3)]
        assert flooded(router) == BOTH
        assert router.receive(P1, P3, 34)
    assert deadline(router) == RETENTION_S
    router.table.swap(router.table.plan_expiry(RETENTION_S))
    assert deadline(router) is None
    assert router.table.neighbours.keys() == {P2}
    assert flooded(router) == [(P2, P2)]
    assert not router.receive(P1, P3, 34)


def test_a_connection_that_was_closed_is_gone_at_once() -> None:
    router = running()
    router.delta(peers_gone=(P1, P3), **WITHOUT_P1)
    assert router.table.neighbours.keys() == {P2}
    assert router.table.deadline is None


def test_a_detour_is_taken_once_it_can_be_trusted() -> None:
    router = running()
    router.delta(
        cut=(P1,),
        connections_gone=(P1,),
        unicast=tuple(UnicastRoute(dst, P2) for dst in (P1, P2, P3)),
        broadcast=(BroadcastRoute(US, (P2,)),),
    )
    assert router.table.deadline == PREFERRED_S
    assert router.send(11) == [(P1, P1)], "the others may still take us for the next hop"
    assert router.send(33) == [(P2, P3)]
    assert flooded(router) == [(P2, P2)], "or P1 would get it twice"
    router.table.swap(router.table.plan_expiry(PREFERRED_S))
    assert router.send(11) == [(P2, P1)]
    assert router.receive(P1, P1, 12), "it may not know the detour yet"


def test_a_new_connection_replaces_the_retained_one() -> None:
    router = running()
    router.delta(cut=(P1,), peers_gone=(P1, P3), **WITHOUT_P1)
    again = connection(P1, conn=9, addr="10.0.0.77")
    router.now = 1.0
    router.delta(peers=(peer(P1),), connections=(again,))
    assert router.table.neighbours[P1].connection == again
    assert router.send(11) == [(P1, P1)], "no route over it yet: by the old one"
    assert router.send(33) == [(P1, P3)]
    router.delta(peers=(peer(P3),), unicast=SNAPSHOT.unicast, broadcast=SNAPSHOT.broadcast)
    assert flooded(router) == BOTH
    router.delta(unicast=SNAPSHOT.unicast[1:2], broadcast=SNAPSHOT.broadcast)
    assert router.send(11) == [(P1, P1)], "P1's own record of the connection comes late"
    assert router.send(33) == [(P1, P3)]
    router.delta(peers_gone=(P1, P3), **WITHOUT_P1)
    assert router.table.neighbours.keys() == {P2}, "this one was closed"
    assert router.table.deadline is None


def test_a_detour_is_not_taken_any_more_once_the_neighbour_is_back() -> None:
    router = running()
    router.delta(cut=(P1,), peers_gone=(P1, P3), **WITHOUT_P1)
    router.now = PREFERRED_S + 1
    router.delta(
        peers=(peer(P1),),
        connections=(connection(P1, conn=9),),
        unicast=tuple(UnicastRoute(dst, P2) for dst in (P1, P2)),
    )
    assert router.send(11) == [(P1, P1)]
    router.table.swap(router.table.plan_expiry(RETENTION_S))
    assert router.send(11) == [(P2, P1)]


def test_a_replacement_connection_is_retained_too() -> None:
    router = running()
    router.delta(cut=(P1,), peers_gone=(P1, P3), **WITHOUT_P1)
    again = connection(P1, conn=9)
    router.now = 1.0
    router.delta(peers=(peer(P1),), connections=(again,))
    router.delta(cut=(P1,), peers_gone=(P1,), **WITHOUT_P1)
    assert router.table.neighbours[P1].connection == again, "not the one before: its key is used up"
    assert router.send(33) == [(P1, P3)]
    assert router.table.deadline == 1.0 + PREFERRED_S


def test_a_redialling_neighbour_keeps_its_last_address() -> None:
    router = running()
    router.delta(cut=(P1,), peers_gone=(P1, P3), **WITHOUT_P1)
    router.delta(peers=(peer(P1),), connections=(connection(P1, conn=9, addr="", port=0),))
    assert router.send(11) == [(P1, P1)]
    stats = router.datapath.forwarder_stats(router.table.neighbours[P1].forwarder)
    assert (stats.addr, stats.port) == ("10.0.0.1", 6783)


def test_a_restarted_control_removes_no_connections() -> None:
    router = running()
    empty = Snapshot(seq=1, name=US, nick="us", young=True)
    assert router.snapshot(empty) == set()
    assert router.table.seq == 1
    assert router.send(11) == [(P1, P1)]
    assert flooded(router) == BOTH
    again = connection(P2, conn=9)
    router.delta(
        peers=(peer(P2),),
        connections=(again,),
        unicast=(UnicastRoute(P2, P2),),
        broadcast=(BroadcastRoute(US, (P2,)), BroadcastRoute(P2, ())),
    )
    assert router.table.neighbours[P2].connection == again
    assert flooded(router) == BOTH
    router.table.swap(router.table.plan_expiry(RETENTION_S))
    assert router.table.neighbours.keys() == {P2}
    assert router.send(33) == [(P2, P2)], "nobody knows where it is"


def test_a_restarted_control_with_connections_in_its_first_snapshot() -> None:
    router = running()
    again = tuple(connection(one, conn=9) for one in (P1, P2))
    peers = tuple(map(peer, (US, P1, P2)))
    router.snapshot(Snapshot(seq=1, name=US, nick="us", peers=peers, connections=again, young=True))
    assert router.table.neighbours[P1].connection == again[0]
    assert router.send(11) == [(P1, P1)]
    assert router.send(33) == [(P1, P3)]
    assert flooded(router) == BOTH
    router.table.swap(router.table.plan_expiry(RETENTION_S))
    assert router.table.neighbours.keys() == {P1, P2}
    assert flooded(router) == [], "it never announced a route"


def test_the_snapshot_of_a_long_running_control_retains_nothing() -> None:
    router = running()
    router.snapshot(Snapshot(seq=1, name=US, nick="us"))
    assert router.table.neighbours == {}


def test_another_name_begins_anew() -> None:
    router = running()
    router.snapshot(Snapshot(seq=1, name=P4, nick="us", young=True))
    assert router.table.neighbours == {}


def test_retained_peers_give_up_their_indices_when_these_run_out() -> None:
    router = running()
    many = [b"\1" + number.to_bytes(5, "big") for number in range(lib.WN_NEIGHBOURS_MAX - 2)]
    router.snapshot(
        Snapshot(
            seq=1,
            name=US,
            nick="us",
            peers=tuple(map(peer, many)),
            connections=tuple(ConnectionSpec(one, "10.0.0.1", 1) for one in many),
            young=True,
        )
    )
    assert router.table.neighbours.keys() == {*many, P1, P2}
    router.delta(peers=(peer(P4),), connections=(connection(P4),))
    assert router.table.neighbours.keys() == {*many, P4}
    assert router.table.deadline is None


# ---- any history ----

NAMES = [name(number) for number in range(1, 6)]


@st.composite
def states(draw: st.DrawFn) -> RoutingState:
    """Something that control may say."""
    near = draw(st.sets(st.sampled_from(NAMES)))
    far = draw(st.sets(st.sampled_from(NAMES))) - near if near else set()
    hops = st.sampled_from(sorted(near)) if near else st.nothing()
    unicast = [UnicastRoute(dst, draw(hops)) for dst in sorted(near | far) if draw(st.booleans())]
    broadcast = [
        BroadcastRoute(src, tuple(sorted(draw(st.sets(hops)))) if near else ())
        for src in sorted(near | far | {US})
    ]
    return RoutingState(
        US,
        {one: PeerSpec(one, "") for one in sorted(near | far | {US})},
        {
            one: connection(one, conn=draw(st.integers(1, 3)), overlaps=one > P2)
            for one in sorted(near)
        },
        tuple(unicast),
        tuple(broadcast),
    )


@pytest.mark.slow
@given(st.lists(st.tuples(states(), st.booleans(), st.floats(0, 6)), min_size=1, max_size=8))
def test_the_applied_state_stays_consistent_whatever_is_lost(
    history: list[tuple[RoutingState, bool, float]],
) -> None:
    router, now = TableWithDatapath(), 0.0
    router.snapshot(Snapshot(seq=1, name=US, nick=""))
    retention, applied = Retention(never_responds), RoutingState(US, {US: PeerSpec(US, "")}, {})
    for wanted, cut, passed_s in history:
        now += passed_s
        if cut:
            lost = [
                one
                for one, before in applied.connections.items()
                if one not in wanted.connections or wanted.connections[one].conn != before.conn
            ]
            retention.retain(lost, applied, now)
        applied = retention.apply(wanted, now)
        # a table refuses what contradicts itself
        router.snapshot(
            Snapshot(
                seq=1,
                name=US,
                nick="",
                peers=tuple(applied.known.values()),
                connections=tuple(applied.connections.values()),
                unicast=applied.unicast,
                broadcast=applied.broadcast,
            )
        )
        assert set(applied.u_turns) <= applied.known.keys()
        assert set(applied.u_turns.values()) <= {b"", *applied.connections}
        assert wanted.connections.items() <= applied.connections.items()
        assert {route.dst for route in wanted.unicast} <= {route.dst for route in applied.unicast}
    retention.apply(wanted, now + PREFERRED_S)
    assert retention.apply(wanted, now + RETENTION_S) == wanted


def test_deltas_name_aborted_connections() -> None:
    from weftnet.control.router_link.link_core import diff

    after = msgspec.structs.replace(
        SNAPSHOT, connections=SNAPSHOT.connections[1:], cut=(P1, P4), young=True
    )
    delta = diff(SNAPSHOT, after)
    assert delta == SnapshotDelta(8, connections_gone=(P1,), cut=(P1,))
    assert diff(SNAPSHOT, msgspec.structs.replace(SNAPSHOT, young=True, cut=(P4,))) is None


def test_a_restarted_router_uses_established_connections_without_routes() -> None:
    us, near, pending, routed = (bytes([0xCE, 0, 0, 0, 0, number]) for number in range(4))
    connections = {
        name: ConnectionSpec(name, "192.0.2.1", 6783, established=name != pending)
        for name in (near, pending, routed)
    }
    wanted = RoutingState(us, {}, connections, (UnicastRoute(routed, near),))
    state = Retention(never_responds, restarted_at=100).apply(wanted, 101)
    assert state.unicast == (*wanted.unicast, UnicastRoute(near, near))
    assert state.broadcast == (BroadcastRoute(us, (near,)),)
    assert Retention(never_responds, restarted_at=100).apply(wanted, 100 + RETENTION_S) == wanted
    assert Retention(never_responds).apply(wanted, 101) == wanted


def test_retained_routes_keep_their_parents() -> None:
    """P3 is behind P1. Control loses P2, then names P4 as the parent for P3."""
    known = {one: PeerSpec(one, "") for one in (US, P1, P2, P3, P4)}
    connections = {one: connection(one) for one in (P1, P2, P4)}
    unicast = (UnicastRoute(P1, P1), UnicastRoute(P3, P1), UnicastRoute(P2, P2))
    broadcast = (BroadcastRoute(P3, (P2,), P1), BroadcastRoute(P2, (P1,), P2))
    retention = Retention(never_responds)
    before = retention.apply(RoutingState(US, known, connections, unicast, broadcast), 0.0)
    retention.retain([P2], before, 0.0)
    del connections[P2]

    def applied(*routes: BroadcastRoute) -> set[BroadcastRoute]:
        state = RoutingState(US, known, connections, unicast[:2], routes)
        return set(retention.apply(state, 1.0).broadcast)

    assert applied() == applied(BroadcastRoute(P3, ())) == set(broadcast)
    assert applied(BroadcastRoute(P3, (), P1)) == set(broadcast)
    assert applied(BroadcastRoute(P3, (), P4)) == {BroadcastRoute(P3, (P2,), P4), broadcast[1]}
    untouched = BroadcastRoute(P4, (P1,), P4)
    assert applied(untouched) == {*broadcast, untouched}


#: Control has no use for its link to P1 any more.
AROUND_P1 = {
    "unicast": tuple(UnicastRoute(dst, P2) for dst in (P1, P2, P3)),
    "broadcast": (BroadcastRoute(US, (P2,)),),
}


def overlapping() -> TableWithDatapath:
    router = running()
    router.delta(connections=tuple(connection(one, conn=1, overlaps=True) for one in (P1, P2)))
    router.now = 100.0
    return router


def test_floods_stay_on_the_previous_tree_for_a_while() -> None:
    router = overlapping()
    router.delta(**AROUND_P1)
    assert flooded(router) == BOTH
    assert deadline(router) == router.now + HOLD_S
    router.table.swap(router.table.plan_expiry(router.now + HOLD_S))
    assert flooded(router) == [(P2, P2)]
    assert deadline(router) is None


def test_weave_net_gets_no_second_copy() -> None:
    router = running()
    router.delta(**AROUND_P1)
    assert flooded(router) == [(P2, P2)]


def test_a_silent_link_is_never_preferred() -> None:
    router = overlapping()
    router.delta(**AROUND_P1)
    assert router.send(11) + router.send(33) == [(P2, P1), (P2, P3)]
    router.delta(cut=(P1,), connections_gone=(P1,))
    assert router.send(11) + router.send(33) == [(P2, P1), (P2, P3)]


def test_nothing_is_held_over_a_connection_that_was_closed() -> None:
    router = overlapping()
    router.delta(peers_gone=(P1, P3), **WITHOUT_P1)
    assert router.table.peers.keys() == {US, P2}
    assert flooded(router) == [(P2, P2)]


@pytest.mark.parametrize("gap", [False, True])
def test_a_passing_detour_to_a_peer_that_all_have_closed_is_not_held(gap: bool) -> None:
    router = overlapping()
    if gap:
        router.delta(**WITHOUT_P1)
    router.delta(connections_gone=(P1,), **AROUND_P1)
    router.now += 0.1
    router.delta(peers_gone=(P1, P3), **WITHOUT_P1)
    assert router.table.applied.unicast == WITHOUT_P1["unicast"], "P2 may hold a route through us"
    assert router.table.peers.keys() == {US, P2}


def test_a_restarted_router_keeps_the_parents() -> None:
    connections = {
        one: ConnectionSpec(one, "192.0.2.1", 6783, established=True) for one in (P1, P2)
    }
    route = BroadcastRoute(P3, (P2,), P1)
    state = Retention(never_responds, restarted_at=100).apply(
        RoutingState(US, {}, connections, (), (route,)), 101
    )
    assert state.broadcast == (route, BroadcastRoute(US, (P1, P2)))


def test_a_relayed_neighbour_keeps_its_relay_while_its_control_restarts() -> None:
    """Its own connection is retained too, but has never forwarded a frame."""
    us, relay, blocked = (bytes([number]) * 6 for number in range(3))
    known = {name: PeerSpec(name, "") for name in (us, relay, blocked)}
    links = {
        name: ConnectionSpec(name, "192.0.2.1", 6783, conn=1, overlaps=True)
        for name in (relay, blocked)
    }
    routes = (UnicastRoute(relay, relay), UnicastRoute(blocked, relay))
    retention = Retention(never_responds)
    retention.retain([blocked], retention.apply(RoutingState(us, known, links, routes), 0.0), 20.0)
    without = RoutingState(us, known, {relay: links[relay]}, routes[:1])
    assert set(retention.apply(without, 20.0).unicast) == set(routes)


# ---- connections that last ----

GRANT = PathGrant(b"salt", b"proof")
LATER_S = 100 * RETENTION_S


def persistent(*, responds: bool = True, **changes: object) -> TableWithDatapath:
    """A router whose neighbour P1 has lost its control a long time ago."""
    router = running()
    fields = {"conn": 1, "overlaps": True, "echoes": True, "grant": GRANT} | changes
    router.delta(connections=tuple(connection(one, **fields) for one in (P1, P2)))
    router.neighbours_respond = responds
    router.delta(cut=(P1,), peers_gone=(P1, P3), **WITHOUT_P1)
    wait(router, LATER_S)
    return router


def wait(router: TableWithDatapath, seconds: float) -> None:
    end = router.now + seconds
    while (due := deadline(router)) is not None and due <= end:
        router.table.swap(router.table.plan_expiry(max(due, router.now)))
    router.now = end


def test_a_connection_lasts_while_its_echoes_are_answered() -> None:
    router = persistent()
    router.neighbours_respond = False  # only its heartbeats time out now
    router.delta()
    assert router.send(11) + router.send(33) == [(P1, P1), (P1, P3)]
    assert flooded(router) == BOTH
    assert router.table.behind_persistent() == {P1: (P1, P3)}
    assert not router.table.retention.awaited, "a handover need not wait for it"
    assert deadline(router) is None
    router.table.retention.limit(P1)
    wait(router, 0)
    assert router.table.peers.keys() == {US, P2}


@pytest.mark.parametrize(
    "change", [{"responds": False}, {"echoes": False}, {"grant": None}], ids=str
)
def test_any_other_connection_ends(change: dict[str, Any]) -> None:
    assert persistent(**change).table.peers.keys() == {US, P2}


def test_a_revocation_ends_a_retained_connection_under_a_new_control() -> None:
    router = persistent()
    router.snapshot(Snapshot(seq=1, name=US, nick="us", young=True, revoked=frozenset({P1})))
    assert router.table.neighbours.keys() == router.table.retention.persistent == {P2}


def test_an_unencrypted_connection_does_not_outlast_its_trusted_subnet() -> None:
    router = persistent(trusted=("10.0.0.0/24",))
    empty = Snapshot(seq=1, name=US, nick="us", young=True)
    router.snapshot(empty, trusted=("10.0.0.0/24",))
    wait(router, LATER_S)
    assert router.table.neighbours.keys() == {P1, P2}
    router.snapshot(empty)
    wait(router, 0)
    assert not router.table.neighbours


def test_the_successor_of_a_retained_connection_has_time_to_get_its_routes() -> None:
    router = persistent()
    router.delta(peers=(peer(P1),), connections=(connection(P1, conn=9, overlaps=True),))
    wait(router, RETENTION_S - 1)
    assert router.send(11) + router.send(33) == [(P1, P1), (P1, P3)]
    assert flooded(router) == BOTH
    wait(router, 1)
    assert P3 not in router.table.peers


def test_a_new_connection_keeps_its_routes_if_control_ends_before_it_has_made_any() -> None:
    router = persistent()
    new = connection(P1, conn=9, overlaps=True, echoes=True, grant=GRANT)
    router.delta(peers=(peer(P1),), connections=(new,))
    router.table.retention.retain_replacements(router.table.applied, router.now)
    wait(router, LATER_S)
    assert router.send(11) + router.send(33) == [(P1, P1), (P1, P3)]
    assert flooded(router) == BOTH


def test_a_route_is_held_while_another_router_reaches_its_peer() -> None:
    router = overlapping()
    router.delta(peers_gone=(P3,), unicast=SNAPSHOT.unicast[:2], broadcast=SNAPSHOT.broadcast[:1])
    router.table.retention.held = frozenset({P3})
    wait(router, LATER_S)
    router.table.retention.held = frozenset()
    router.delta()
    wait(router, RETENTION_S - 1)
    assert router.send(33) == [(P1, P3)]
    wait(router, 1)
    assert P3 not in router.table.peers
