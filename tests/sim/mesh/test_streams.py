"""Tests of which connections get a TCP stream for frames, with real mesh cores and planners.

Only the routers are simulated: a connection is up while UDP passes or it has a stream.
Ref: docs/protocol/paths.md#when-a-stream-is-opened.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from tests.sim.mesh.net import SimulatedConnection, SimulatedMesh, SimulatedMeshHost
from weftnet.base.ip import Family
from weftnet.contract.features import Feature
from weftnet.contract.overlays import (
    STREAM_CLOSED,
    STREAM_LOST,
    STREAM_OPEN,
    STREAM_TICKET,
)
from weftnet.control.streams import planner
from weftnet.mesh import events
from weftnet.mesh.endpoints import family_of

STEP_S = 0.25


class StreamNet(SimulatedMesh):
    """Hosts from 1 on, which all dial the first. ``blocks`` says which pairs have no UDP."""

    def __init__(self, count: int, blocks: Callable[[set[int]], bool], **options: Any) -> None:
        super().__init__()
        self.without_datagrams = set(Family)  # step() establishes the connections
        self.blocks, self.blocked_families = blocks, set(Family)
        self.planners: dict[SimulatedMeshHost, planner.StreamPlanner] = {}
        self.streams: set[SimulatedConnection] = set()
        self.refuses: set[int] = set()
        self.opened = 0
        self._up: set[SimulatedConnection] = set()
        self._due: dict[SimulatedMeshHost, float] = {}
        for number in range(1, count + 1):
            self.start(number, **options)
        self.step()

    def start(self, number: int, *, offers: bool = True, **options: Any) -> None:
        options.setdefault("families", [Family.IPV4])
        host = self.add(number, features=((Feature.STREAMS, "true"),) if offers else (), **options)
        if offers:
            own = self.planners[host] = planner.StreamPlanner(host.mesh, self.rng)
            own.has_router = True
            own.dial.connect(partial(self.later, 0.01, self.open, host))
            own.to_router.connect(
                lambda sent: self.later(0.01, self.set_stream, host.links[sent.conn], STREAM_CLOSED)
            )
            host.on_event = partial(self.later, 0, self.handle, host)
        if number > 1:
            host.connect(1)

    def handle(self, host: SimulatedMeshHost, event: events.Event) -> None:
        if self.planners[host].handle_mesh_event(event):
            self._due[host] = 0

    def open(self, host: SimulatedMeshHost, own: planner.Link, ticket: bytes) -> None:
        link = host.links.get(own.conn)
        if (
            link
            and link.acceptor.number not in self.refuses
            and self.planners[link.acceptor].redeem(ticket)
        ):
            self.opened += 1
            self.set_stream(link, STREAM_OPEN)
        else:
            self.planners[host].failed(own)
            self._due[host] = 0

    def set_stream(self, link: SimulatedConnection, state: int) -> None:
        (self.streams.add if state == STREAM_OPEN else self.streams.discard)(link)
        for host, conn in ends(link):
            self.planners[host].handle_stream_state(conn, state)
            self._due[host] = 0

    def step(self) -> None:
        for link in dict.fromkeys(link for host in self.alive() for link in host.links.values()):
            if all(conn in host.added for host, conn in ends(link)):
                self.route(link)
        for host, own in self.planners.items():
            if host.alive and self.now >= self._due.get(host, 0):
                self._due[host] = own.plan()
        self.later(STEP_S, self.step)

    def route(self, link: SimulatedConnection) -> None:
        family = family_of(link.dialler.added[link.dialler_conn].addr)
        has_udp = family not in self.blocked_families or not self.blocks(numbers(link))
        is_up = (has_udp or link in self.streams) and self.connected(link.dialler, link.acceptor)
        if is_up != (link in self._up):
            self._up ^= {link}
            for host, conn in ends(link):
                host.mesh.overlay_established(conn)
                host.mesh.overlay_silent(conn, silent=not is_up)

    def until_routed(self, count: int = 0) -> float:
        """Return the time until the last host has routes for frames to so many, by default all."""
        routes = self.hosts[len(self.hosts)].mesh.routes
        return self.run_until(
            lambda: len(routes.frame_routes()) == (count or len(self.hosts)), 60, every_s=STEP_S
        )

    def pairs(self) -> list[set[int]]:
        return sorted((numbers(link) for link in self.streams if link.open), key=sorted)


def ends(link: SimulatedConnection) -> tuple[tuple[SimulatedMeshHost, int], ...]:
    return (link.dialler, link.dialler_conn), (link.acceptor, link.acceptor_conn)


def numbers(link: SimulatedConnection) -> set[int]:
    return {link.dialler.number, link.acceptor.number}


@pytest.mark.slow
@pytest.mark.parametrize("blocked", [1, 12], ids=["acceptor", "dialer"])
@pytest.mark.parametrize("limit", [0, 4], ids=["full", "thin"])
def test_a_host_without_udp_gets_one_stream_and_then_stops_dialling(
    blocked: int, limit: int
) -> None:
    net = StreamNet(12, lambda pair: blocked in pair, full_mesh_limit=limit)
    assert 10 < net.until_routed() < 15
    net.run(100)
    dials = [host.dials for host in net.alive()]
    net.run(100)
    assert [host.dials for host in net.alive()] == dials
    assert (net.opened, net.until_routed()) == (1, 0)
    pending = set(net.hosts[blocked].links.values()) - net.streams
    standby = {(host, conn) for host, own in net.planners.items() for conn in own.standby}
    assert standby == {end for link in pending for end in ends(link)} != set()


def test_a_udp_relay_is_preferred() -> None:
    net = StreamNet(3, lambda pair: pair == {2, 3})
    net.run(60)
    assert net.opened == 0


@pytest.mark.parametrize(
    ("blocks", "islands"),
    [
        (lambda pair: max(pair) > 4, 3),
        (lambda pair: min(pair) <= 3 < max(pair), 2),
        (lambda _: True, 6),
    ],
    ids=["two hosts", "two sites", "all hosts"],
)
def test_streams_join_the_islands_without_a_cycle(blocks, islands: int) -> None:
    net = StreamNet(6, blocks)
    assert net.until_routed() < 15
    net.run(30)
    assert (len(net.pairs()), net.until_routed()) == (islands - 1, 0)


def test_a_stream_is_retired_when_a_relay_appears() -> None:
    net = StreamNet(2, lambda pair: pair == {1, 2})
    net.until_routed()
    net.start(3)
    net.run(30)
    assert (net.opened, net.pairs()) == (1, [])


def test_another_peer_takes_over_and_one_of_two_streams_is_retired() -> None:
    net = StreamNet(4, lambda pair: 4 in pair)
    net.until_routed()
    ((peer, _),) = map(sorted, net.pairs())
    net.part({peer}, {1, 2, 3, 4} - {peer})
    net.run(1)
    assert net.until_routed(3) < 3
    net.heal()
    net.run(60)
    assert (len(net.pairs()), net.until_routed()) == (1, 0)


def test_a_peer_that_takes_no_stream_is_passed_over() -> None:
    net = StreamNet(3, lambda pair: 4 in pair)
    net.start(1, offers=False)
    net.refuses, net.undialable = {2}, {4}
    net.run(5)
    net.start(4)
    assert net.until_routed() < 15
    assert net.pairs() == [{3, 4}]
    assert net.hosts[1].seen(events.OverlayControl) == []


def test_a_lost_stream_is_replaced_at_once_and_a_ticket_is_valid_once() -> None:
    net = StreamNet(2, lambda _: True)
    net.run_until(lambda: bool(net.opened), 60)
    (link,) = net.streams
    (sent,) = (
        each for each in link.dialler.seen(events.OverlayControl) if each.kind == STREAM_TICKET
    )
    assert not any(map(net.planners[link.acceptor].redeem, (sent.data, b"")))
    net.run(5)
    net.set_stream(link, STREAM_LOST)
    net.run(2 * STEP_S)
    assert net.opened == 2


@pytest.mark.parametrize("after_s", [0, 30], ids=["from the start", "later"])
@pytest.mark.parametrize("blocked", [{Family.IPV4}, set(Family)], ids=["IPv4", "both"])
def test_udp_of_the_other_family_comes_before_tcp(after_s: int, blocked: set[Family]) -> None:
    net = StreamNet(2, lambda _: False, families=list(Family))
    net.run(after_s)
    net.blocks, net.blocked_families = lambda _: True, blocked
    net.run(1)
    assert net.until_routed() < 13
    net.run(60)
    assert net.opened == len(blocked) - 1


def test_no_family_is_blamed_while_our_own_router_is_down() -> None:
    net = StreamNet(2, lambda _: False, families=list(Family))
    net.run(20)
    dialer = net.hosts[2]
    before = set(dialer.links)
    net.planners[dialer].has_router, net.blocks = False, lambda _: True
    net.run(20)
    assert set(dialer.links) == before


@pytest.mark.parametrize("mover", [1, 2], ids=["acceptor", "dialer"])
def test_a_connection_on_another_route_gets_its_stream_at_once(mover: int) -> None:
    net = StreamNet(2, lambda _: True)
    net.until_routed()
    net.run(5)
    (conn,) = net.hosts[mover].added
    net.hosts[mover].mesh.move(conn)
    net.run(0.01)
    for own in net.planners.values():
        own.plan()  # while the routes are still those of the old connection
    net.run(planner.STREAMED_GRACE_S + 2 * STEP_S)
    assert (net.opened, net.pairs()) == (2, [{1, 2}])


@pytest.mark.parametrize("both_ways", [False, True])
def test_udp_has_to_pass_both_ways_to_delay_that_stream(both_ways: bool) -> None:
    net = StreamNet(2, lambda _: True)
    net.until_routed()
    net.run(5)
    dialer = net.hosts[2]
    dialer.mesh.move(*dialer.added)
    net.run(0.01)
    dialer.mesh.overlay_established(*dialer.added)
    if both_ways:
        net.planners[dialer].handle_heartbeat(*dialer.added)
    net.run(planner.STREAMED_GRACE_S + 2 * STEP_S)
    assert net.opened == (1 if both_ways else 2)
