"""Tests of link failure detection by echoes, between two real data paths on a simulated link.

Ref: docs/protocol/echoes.md.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import random
import socket
from collections.abc import Callable
from functools import partial

import anyio
import pytest

from tests.native.batch_content import Message, messages_of, put_captured, put_datagram
from tests.native.world import DatapathHarness, datagram, frame_of, record
from tests.router.fakes import FakeSocket, apply, new_table
from tests.router.tables import P1, P2, US
from weftnet.contract.ipc import BroadcastRoute, ConnectionSpec, PeerSpec, Snapshot
from weftnet.contract.overlays import LinkState
from weftnet.crypto.sealed import SealedBox
from weftnet.native import lib
from weftnet.native.datapath import Batch, Datapath
from weftnet.router.liveness import Liveness

UID = 77
SEEDS = range(3)


class ProbingRouter:
    """A router whose first neighbour is the other end. ``loss`` and ``delay_s`` apply to that."""

    other: ProbingRouter

    def __init__(self, wire: SimulatedLink, name: bytes, peer: bytes) -> None:
        self.wire, self.name = wire, name
        self.loss = self.paused_until = 0.0
        self.delay_s = 0.001
        self.sent = 0
        self.datapath, self.batch = Datapath(), Batch()
        connection = ConnectionSpec(peer, "127.0.0.1", 6783, uid=UID, conn=1)
        floods = (BroadcastRoute(name, (peer,)),)
        peers, table = (PeerSpec(peer, ""), PeerSpec(P2, "")), new_table(self.datapath)
        connections = (connection, ConnectionSpec(P2, "127.0.0.2", 6783, uid=UID, conn=2))
        for count in (1, 2):  # else the hash seed orders the forwarders
            apply(table, Snapshot(count, name, "", peers, connections[:count], (), floods), 0.0)
        self.liveness = Liveness(self.datapath, FakeSocket(self.send), SealedBox(self.datapath))
        self._offset_s = wire.rng.uniform(1000, 9000)
        self.set_clock()
        self.liveness.watch(0, UID)
        wire.later(0, self, self.tick)

    @property
    def clock_s(self) -> float:
        return self.wire.now + self._offset_s

    @property
    def silences(self) -> int:
        return self.liveness.status(0).silences

    def set_clock(self) -> None:
        lib.wn_echoes_set_clock(self.datapath.c, round(self.clock_s * 1e6))

    def tick(self) -> None:
        interval_s = self.liveness.tick()
        self.wire.later(interval_s - self.clock_s % interval_s + 0.003, self, self.tick)

    def send(self, message: Message) -> None:
        for data in message.datagrams if message.forwarder == 0 else ():
            self.sent += 1
            if self.wire.rng.random() >= self.loss:
                self.wire.later(self.delay_s, self.other, partial(self.other.receive, data))

    def receive(self, data: bytes) -> None:
        self.batch.reset()
        put_datagram(self.batch, data)
        lib.wn_decap(self.datapath.c, self.batch.c, 0)
        assert not self.batch.events(), "an echo must not need Python"
        self._transmit()

    def send_frames(self, per_s: float) -> None:
        self.batch.reset()
        put_captured(self.batch, b"\xff" * 6 + b"\2" + self.name[1:] + b"\x88\xb5" + bytes(50))
        lib.wn_lookup(self.datapath.c, self.batch.c, 0)
        self._transmit()
        self.wire.later(1 / per_s, self, partial(self.send_frames, per_s))

    def stay_in_use(self) -> None:
        """Get a frame from the second neighbour now and then, so that the router is not idle."""
        self.liveness.watch(1, UID)
        self.batch.reset()
        put_datagram(self.batch, datagram(P2, record(P2, self.name, frame_of(50, 7))), "127.0.0.2")
        lib.wn_decap(self.datapath.c, self.batch.c, 0)
        self.wire.later(30, self, self.stay_in_use)

    def _transmit(self) -> None:
        lib.wn_encap(self.datapath.c, self.batch.c, 0)
        for message in messages_of(self.batch):
            self.send(message)

    def until(self, state: LinkState) -> float:
        begun = self.wire.now
        while self.liveness.state(0) is not state:
            assert self.wire.now < begun + 100
            self.wire.run(0.02)
        return self.wire.now - begun


class SimulatedLink:
    """Both ends and the time. What arrives at a paused end waits for it."""

    def __init__(
        self, seed: int = 0, *, transit: bool = True, in_use: bool = True, delay_s: float = 0.001
    ) -> None:
        self.now, self.rng = 0.0, random.Random(seed)
        self._queue: list[tuple[float, int, ProbingRouter, Callable[[], None]]] = []
        self._count = itertools.count()
        self.one, self.two = ProbingRouter(self, US, P1), ProbingRouter(self, P1, US)
        self.one.other, self.two.other = self.two, self.one
        for end in (self.one, self.two):
            end.delay_s = delay_s
            end.liveness.set_transit({0} if transit else set())
            if in_use:
                end.stay_in_use()
        self.run(5 + self.rng.random())
        assert self.one.liveness.state(0) is self.two.liveness.state(0) is LinkState.ALIVE

    def later(self, delay_s: float, end: ProbingRouter, action: Callable[[], None]) -> None:
        heapq.heappush(self._queue, (self.now + delay_s, next(self._count), end, action))

    def run(self, seconds: float) -> None:
        until = self.now + seconds
        while self._queue[0][0] <= until:
            self.now, number, end, action = heapq.heappop(self._queue)
            if self.now < end.paused_until:
                heapq.heappush(self._queue, (end.paused_until, number, end, action))
                continue
            end.set_clock()
            action()
        self.now = until


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("busy", [False, True])
def test_both_ends_give_up_a_link_that_fails_in_one_direction(seed: int, busy: bool) -> None:
    wire = SimulatedLink(seed)
    for end in (wire.one, wire.two) if busy else ():
        end.send_frames(100)
    wire.run(1)
    wire.one.loss = 1
    first_s = wire.two.until(LinkState.SILENT)
    assert first_s < 1.7
    assert first_s + wire.one.until(LinkState.SILENT) < 2.2


def test_an_idle_link_is_probed_when_frames_are_sent() -> None:
    wire = SimulatedLink(transit=False)
    wire.run(10)
    wire.one.sent = 0
    wire.run(300)
    assert wire.one.sent == 20
    wire.one.loss = 1
    wire.one.send_frames(0.01)
    assert wire.one.until(LinkState.SILENT) < 1.4


@pytest.mark.parametrize(("in_use", "interval_s"), [(True, 0.5), (False, 5)])
def test_a_router_without_any_frames_probes_its_relay_seldom(
    in_use: bool, interval_s: float
) -> None:
    wire = SimulatedLink(in_use=in_use)
    wire.run(60)
    wire.one.sent = 0
    wire.run(100)
    assert wire.one.sent == 2 * 100 / interval_s  # requests and responses
    wire.one.loss = 1
    assert wire.one.until(LinkState.SILENT) < interval_s + 1.2


def test_the_round_trip_of_an_idle_link_follows_a_change() -> None:
    wire = SimulatedLink(transit=False, delay_s=0.05)
    wire.one.delay_s = wire.two.delay_s = 0.001
    wire.run(32)
    assert wire.one.liveness.status(0).rtt_us == pytest.approx(2000, abs=2)


def test_a_suspected_link_is_given_up_sooner_but_only_if_it_is_silent() -> None:
    wire = SimulatedLink(transit=False)
    wire.one.liveness.suspect(0)
    wire.run(3)
    assert wire.one.silences == 0
    wire.one.loss = 1
    wire.one.liveness.suspect(0)
    assert wire.one.until(LinkState.SILENT) < 1


def test_a_link_that_fails_before_its_first_response_is_given_up() -> None:
    wire = SimulatedLink()
    wire.two.loss = 1
    wire.run(0.01)
    wire.one.liveness.reset(0)
    assert 1.7 < wire.one.until(LinkState.SILENT) < 2.2
    wire.two.loss = 0
    assert wire.one.until(LinkState.ALIVE) < 2.5
    assert wire.one.silences == 1


def test_the_first_response_of_a_long_link_is_awaited() -> None:
    wire = SimulatedLink(delay_s=0.7)
    assert (wire.one.silences, wire.two.silences) == (0, 0)


def test_the_wait_begins_again_at_each_reset() -> None:
    wire = SimulatedLink()
    wire.two.loss = 1
    for _ in range(100):
        wire.one.liveness.reset(0)
        wire.run(1)
    assert wire.one.silences == 0


@pytest.mark.parametrize(("uid", "state"), [(UID, LinkState.HELD), (UID + 1, LinkState.SILENT)])
def test_a_response_needs_the_uid(uid: int, state: LinkState) -> None:
    wire = SimulatedLink()
    wire.two.loss = 1
    wire.one.until(LinkState.SILENT)
    wire.one.receive(P1 + P1 + US + b"\0\x20" + bytes(14) + uid.to_bytes(8) + b"\x11" + bytes(9))
    wire.run(0.3)
    assert wire.one.liveness.state(0) is state


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("delay_s", [0.001, 0.3])
def test_loss_and_delay_are_no_silence(seed: int, delay_s: float) -> None:
    wire = SimulatedLink(seed, delay_s=delay_s)
    wire.one.loss = wire.two.loss = 0.05
    wire.run(600)
    assert (wire.one.silences, wire.two.silences) == (0, 0)
    assert wire.one.liveness.status(0).rtt_us == pytest.approx(2e6 * delay_s, abs=2)
    wire.one.loss = 1
    assert wire.one.until(LinkState.SILENT) < 3.2


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_saturated_link_stays(seed: int) -> None:
    wire = SimulatedLink(seed)
    wire.one.loss = 0.9
    wire.one.send_frames(400)
    wire.run(30)
    assert (wire.one.silences, wire.two.silences) == (0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_host_that_keeps_pausing_is_given_up_twice_and_blames_nobody(seed: int) -> None:
    wire = SimulatedLink(seed)
    for _ in range(60):
        wire.two.paused_until = wire.now + wire.rng.uniform(3, 4)
        wire.run(wire.rng.uniform(8, 15))
    assert (wire.one.silences, wire.two.silences) == (2, 0)
    wire.run(600)
    wire.two.loss = 1
    assert wire.one.until(LinkState.SILENT) < 1.7


@pytest.mark.parametrize("seed", SEEDS)
def test_hosts_that_share_an_overload_do_not_give_each_other_up(seed: int) -> None:
    wire = SimulatedLink(seed)
    for step in range(1, 100):
        wire.one.paused_until = wire.now + 0.4
        if step % 15 == 0:
            wire.two.paused_until = wire.now + 4
        wire.run(1)
    assert wire.one.silences == 0
    wire.run(20)
    wire.two.loss = 1
    assert wire.one.until(LinkState.SILENT) < 2.5


def test_no_verdict_while_datagrams_wait_for_a_starved_reader() -> None:
    wire = SimulatedLink()
    ours, theirs = socket.socketpair()
    with ours, theirs:
        wire.one.liveness.add_socket(ours.fileno())
        theirs.send(b"unread")
        wire.two.loss = 1
        wire.run(10)
        assert wire.one.silences == 0
        ours.recv(16)
        assert wire.one.until(LinkState.SILENT) < 1


@pytest.mark.slow
def test_the_hold_down_grows_with_each_flap_and_decays() -> None:
    wire = SimulatedLink()

    def flap() -> float:
        wire.one.loss = 1
        assert wire.one.until(LinkState.SILENT) < 1.7
        wire.one.loss = 0
        wire.one.until(LinkState.HELD)
        return wire.one.until(LinkState.ALIVE)

    assert [flap() for _ in range(6)] == pytest.approx([1, 3, 10, 30, 60, 60], abs=0.6)
    wire.run(610)
    assert flap() < 1.6


def test_a_handover_is_no_silence_unless_it_fails() -> None:
    wire = SimulatedLink()
    wire.two.liveness.announce_pause()
    wire.two.paused_until = wire.now + 100
    assert 4 < wire.one.until(LinkState.SILENT) < 6


def test_a_neighbour_without_an_address_gets_no_requests() -> None:
    wire = SimulatedLink()
    wire.one.datapath.set_forwarder(0, 0, P1, "", 0)
    wire.one.sent = 0
    wire.one.until(LinkState.SILENT)
    assert wire.one.sent == 0


def test_a_burst_of_small_frames_does_not_displace_the_responses_to_others() -> None:
    world = DatapathHarness(3, neighbours=(1, 2))
    request = bytes(14) + UID.to_bytes(8) + b"\x10" + bytes(9)
    flood = datagram(2, *[record(2, 0, frame_of(50, 7))] * 500)
    outcome = world.receive(datagram(1, record(1, 0, request)), *[flood] * 5)
    assert len(outcome.frames) == 2500
    assert [(each.to, each.frame[22]) for each in outcome.sent] == [(1, 0x11)]


@pytest.mark.anyio
async def test_ticks_go_on_after_an_error() -> None:
    wire, errors, sent = SimulatedLink(), list[object](), anyio.Event()

    def send(_: Message) -> None:
        if not errors:
            liveness.reset(0)
            raise OSError
        sent.set()

    liveness = Liveness(wire.one.datapath, FakeSocket(send), SealedBox(wire.one.datapath))
    asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(liveness.run)
        await anyio.wait_all_tasks_blocked()
        liveness.watch(0, UID)
        with anyio.fail_after(5):
            await sent.wait()
        tasks.cancel_scope.cancel()
