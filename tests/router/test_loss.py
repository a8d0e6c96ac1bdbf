"""Tests of how real data paths in a full mesh detect and avoid lossy links.

Ref: docs/protocol/echoes.md#loss.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import pytest

from tests.native.batch_content import Message, messages_of, put_captured, put_datagram
from tests.router.fakes import FakeSocket, apply, new_table
from weftnet.contract.ipc import BroadcastRoute, ConnectionSpec, PeerSpec, Snapshot
from weftnet.contract.overlays import LinkState
from weftnet.crypto.sealed import SealedBox
from weftnet.native import lib
from weftnet.native.datapath import Batch, Datapath
from weftnet.router.liveness import LinkStatus, Liveness

SEEDS = range(3)


@dataclass
class SimulatedLine:
    """One direction between two hosts. With ``per_s`` it has a FIFO of 20 datagrams."""

    loss: float = 0.0
    delay_s: float = 0.01
    per_s: float = 0.0
    free_at: float = 0.0
    sent: int = 0


def name_of(number: int) -> bytes:
    return bytes((2, 0, 0, 0, 0, number + 1))


class RouterOnLossyLines:
    """A router. Only host 0 has frames, for host 1, and none while it has left that link."""

    def __init__(self, mesh: SimulatedLossyMesh, number: int, others: list[int]) -> None:
        self.mesh, self.number, self.paused_until = mesh, number, 0.0
        self.datapath, self.batch = Datapath(), Batch()
        name, table = name_of(number), new_table(self.datapath)
        peers = tuple(PeerSpec(name_of(each), "") for each in others)
        connections = tuple(ConnectionSpec(each.name, "127.0.0.1", 6783, conn=1) for each in peers)
        floods = (BroadcastRoute(name, (name_of(1),)),) if number == 0 else ()
        for count in range(1, len(others) + 1):  # else the hash seed orders the forwarders
            apply(table, Snapshot(count, name, "", peers, connections[:count], (), floods), 0.0)
        self._forwarders = {each: table.neighbours[name_of(each)].forwarder for each in others}
        self._numbers = {index: each for each, index in self._forwarders.items()}
        self.liveness = Liveness(self.datapath, FakeSocket(self._send), SealedBox(self.datapath))
        #: The times at which it has left a link for its loss, or returned to one.
        self.moves: list[float] = []
        self._left: set[int] = set()
        self.liveness.changed.connect(self._changed)
        lib.wn_echoes_set_clock(self.datapath.c, round(mesh.now * 1e6))
        for index in self._numbers:
            self.liveness.watch(index, 77)
        mesh.later(0, self, self._tick)

    def to(self, other: int) -> LinkStatus:
        return self.liveness.status(self._forwarders[other])

    def send_frame(self, length: int = 64) -> None:
        self.batch.reset()
        put_captured(self.batch, b"\xff" * 6 + b"\2" * 6 + b"\x88\xb5" + bytes(length - 14))
        lib.wn_lookup(self.datapath.c, self.batch.c, 0)
        self._transmit()

    def _changed(self, forwarder: int) -> None:
        if self.liveness.status(forwarder).is_held_for_loss != (forwarder in self._left):
            self._left ^= {forwarder}
            self.moves.append(self.mesh.now)

    def _tick(self) -> None:
        interval_s = self.liveness.tick()
        self.mesh.later(interval_s - self.mesh.now % interval_s + 0.003, self, self._tick)

    def _send(self, message: Message) -> None:
        mesh, other = self.mesh, self.mesh.hosts[self._numbers[message.forwarder]]
        line = mesh.lines[self.number, other.number]
        for data in message.datagrams:
            line.sent += 1
            wait_s = max(0.0, line.free_at - mesh.now)
            if mesh.rng.random() >= line.loss and wait_s * line.per_s < 20:
                line.free_at = mesh.now + wait_s + (1 / line.per_s if line.per_s else 0)
                mesh.later(wait_s + line.delay_s, other, partial(other._receive, data))

    def _receive(self, data: bytes) -> None:
        self.batch.reset()
        put_datagram(self.batch, data)
        lib.wn_decap(self.datapath.c, self.batch.c, 0)
        self._transmit()

    def _transmit(self) -> None:
        lib.wn_encap(self.datapath.c, self.batch.c, 0)
        for message in messages_of(self.batch):
            self._send(message)


class SimulatedLossyMesh:
    """Hosts, the lines between them except the ``missing`` ones, and the time."""

    def __init__(
        self,
        seed: int = 0,
        *,
        size: int = 3,
        per_s: float = 10,
        delay_s: float = 0.01,
        missing: tuple[set[int], ...] = (),
    ) -> None:
        self.now, self.rng, self.per_s = 1000.0, random.Random(seed), per_s
        self._queue: list[tuple[float, int, RouterOnLossyLines, Callable[[], None]]] = []
        self._count = itertools.count()
        pairs = (each for each in itertools.permutations(range(size), 2) if {*each} not in missing)
        self.lines = {each: SimulatedLine(delay_s=delay_s) for each in pairs}
        self.hosts = [
            RouterOnLossyLines(self, n, [b for a, b in self.lines if a == n]) for n in range(size)
        ]
        self.later(0, self.hosts[0], self._frames)
        self.run(5)

    @property
    def moves(self) -> list[int]:
        return [len(host.moves) for host in self.hosts]

    def lose(self, loss: float, *pairs: tuple[int, int]) -> None:
        for pair in pairs:
            self.lines[pair].loss = loss

    def later(self, delay_s: float, host: RouterOnLossyLines, action: Callable[[], None]) -> None:
        heapq.heappush(self._queue, (self.now + delay_s, next(self._count), host, action))

    def run(self, seconds: float) -> None:
        until = self.now + seconds
        while self._queue[0][0] <= until:
            self.now, number, host, action = heapq.heappop(self._queue)
            if self.now < host.paused_until:
                heapq.heappush(self._queue, (host.paused_until, number, host, action))
                continue
            lib.wn_echoes_set_clock(host.datapath.c, round(self.now * 1e6))
            action()
        self.now = until

    def until(self, state: LinkState) -> float:
        """Return how long it takes until both ends of the link with frames have a state."""
        begun = self.now
        while {self.hosts[0].to(1).state, self.hosts[1].to(0).state} != {state}:
            assert self.now < begun + 200
            self.run(0.1)
        return self.now - begun

    def _frames(self) -> None:
        if self.per_s and not self.hosts[0].to(1).is_held_for_loss:
            self.hosts[0].send_frame()
        self.later(self.rng.expovariate(self.per_s or 1), self.hosts[0], self._frames)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("loss", "within_s"), [(0.2, 25), (0.4, 16), (0.6, 16)])
def test_a_lossy_link_is_left_once_and_taken_back_once(
    seed: int, loss: float, within_s: float
) -> None:
    mesh = SimulatedLossyMesh(seed, per_s=50)
    mesh.lose(loss, (0, 1))
    assert 10 < mesh.until(LinkState.HELD) < within_s
    assert mesh.hosts[0].to(1).loss == pytest.approx(loss, abs=0.15)
    mesh.run(200)
    assert mesh.hosts[0].to(1).state.is_given_up
    mesh.lose(0, (0, 1))
    assert 10 < mesh.until(LinkState.ALIVE) < 65
    mesh.run(30)
    assert (mesh.hosts[0].to(1).loss, mesh.hosts[0].to(1).is_lossy) == (0, False)
    assert loss > 0.2 or mesh.moves == [2, 2, 0]  # higher loss is at times a silence


@pytest.mark.parametrize("seed", range(8))
def test_the_end_that_is_sure_first_decides_for_both(seed: int) -> None:
    mesh = SimulatedLossyMesh(seed)
    mesh.lose(0.2, (0, 1))
    while not (mesh.hosts[0].to(1).is_lossy or mesh.hosts[1].to(0).is_lossy):
        mesh.run(0.1)
    assert mesh.until(LinkState.HELD) < 9  # the other end's witness may still have to prove clean


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0.001, 0.3])
def test_a_few_percent_do_not_count(delay_s: float) -> None:
    mesh = SimulatedLossyMesh(delay_s=delay_s)
    mesh.lose(0.025, (0, 1), (1, 0))
    shares = []
    for _ in range(600):
        mesh.run(1)
        assert not mesh.hosts[0].to(1).is_lossy
        shares.append(mesh.hosts[0].to(1).loss or 0)
    assert sum(shares) / len(shares) == pytest.approx(0.05, abs=0.02)


def test_a_long_link_is_judged_too() -> None:
    mesh = SimulatedLossyMesh(delay_s=0.3)
    mesh.lose(0.3, (1, 0))
    assert mesh.until(LinkState.HELD) < 30


@pytest.mark.parametrize(("loss", "seconds"), [(0.5, 7), (1.0, 20)])
def test_a_short_loss_and_a_silence_do_not_count(loss: float, seconds: float) -> None:
    mesh = SimulatedLossyMesh(per_s=50)
    for _ in range(3):
        mesh.lose(loss, (0, 1))
        mesh.run(seconds)
        mesh.lose(0, (0, 1))
        mesh.run(20)
    assert mesh.moves == [0, 0, 0]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    "lossy",
    [
        pytest.param([(0, 1), (0, 2), (0, 3)], id="the sender's uplink"),
        pytest.param([(0, 1), (2, 1), (3, 1)], id="the receiver's uplink"),
        pytest.param([(0, 1), (0, 3), (2, 1), (2, 3)], id="the line between two sites"),
    ],
)
def test_no_detour_is_taken_that_has_the_same_loss(seed: int, lossy: list[tuple[int, int]]) -> None:
    mesh = SimulatedLossyMesh(seed, size=4)
    mesh.lose(0.25, *lossy)
    mesh.run(150)
    assert mesh.hosts[0].to(1).is_lossy
    assert mesh.moves == [0, 0, 0, 0]


def test_one_clean_relay_among_lossy_ones_suffices() -> None:
    mesh = SimulatedLossyMesh(size=5)
    mesh.lose(0.3, (0, 1), (0, 3), (2, 1))
    assert mesh.until(LinkState.HELD) < 30


def test_ends_without_a_common_neighbour_take_a_longer_detour() -> None:
    mesh = SimulatedLossyMesh(size=4, missing=({0, 3}, {1, 2}))
    mesh.lose(0.3, (0, 1))
    assert mesh.until(LinkState.HELD) < 30


def test_a_detour_that_becomes_as_lossy_is_given_up() -> None:
    mesh = SimulatedLossyMesh()
    mesh.lose(0.3, (0, 1))
    mesh.until(LinkState.HELD)
    mesh.lose(0.3, (0, 2))
    assert mesh.until(LinkState.ALIVE) < 50


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "per_s"),
    [(SimulatedLine(per_s=97), 200), (SimulatedLine(loss=0.4), 2000)],
    ids=["queue", "policer"],
)
def test_a_link_that_our_own_frames_saturate_stays(line: SimulatedLine, per_s: float) -> None:
    mesh = SimulatedLossyMesh()
    mesh.lines[0, 1], mesh.per_s = line, per_s
    mesh.run(20)
    assert (mesh.hosts[0].to(1).loss or 0) > 0.2
    assert mesh.moves == [0, 0, 0]


@pytest.mark.parametrize("paused", [0, 1])
def test_a_host_that_pauses_loses_nothing(paused: int) -> None:
    mesh = SimulatedLossyMesh()
    for _ in range(60):
        mesh.hosts[paused].paused_until = mesh.now + mesh.rng.uniform(0.3, 0.9)
        mesh.run(1.5)
        assert (mesh.hosts[0].to(1).loss, mesh.hosts[1].to(0).loss) == (0, 0)


def test_loss_costs_little_on_a_link_without_frames() -> None:
    mesh = SimulatedLossyMesh(size=2)
    mesh.lose(0.3, (0, 1))
    mesh.run(30)
    assert mesh.hosts[0].to(1).is_lossy
    mesh.per_s = 0
    mesh.run(70)
    before = mesh.lines[0, 1].sent
    mesh.run(300)
    assert mesh.lines[0, 1].sent - before < 50


def test_a_link_is_idle_while_neither_end_has_frames() -> None:
    mesh = SimulatedLossyMesh(size=2, per_s=0)
    one, two = mesh.hosts
    mesh.run(7)
    assert one.to(1).is_idle
    assert two.to(0).is_idle
    mesh.lose(1, (0, 1))  # so that only the flag of a request wakes the other end
    one.send_frame()
    mesh.lose(0, (0, 1))
    mesh.run(1)
    assert not one.to(1).is_idle
    assert not two.to(0).is_idle


def test_only_long_frames_call_for_a_probe_of_the_mtu() -> None:
    mesh = SimulatedLossyMesh(size=2)
    host, changes = mesh.hosts[0], list[int]()
    host.liveness.changed.connect(changes.append)
    assert not host.liveness.take_long(0)
    for _ in range(3):
        host.send_frame(1000)
        mesh.run(1)
    assert changes == [0]
    assert [host.liveness.take_long(0) for _ in range(2)] == [True, False]


def test_a_relay_is_probed_less_while_the_router_has_no_frames() -> None:
    mesh = SimulatedLossyMesh(per_s=0)
    mesh.hosts[0].liveness.set_transit({0, 1})
    mesh.run(60)
    before = mesh.lines[0, 2].sent
    mesh.run(60)
    assert mesh.lines[0, 2].sent - before == 12 + 2  # requests and responses
    mesh.lose(1, (0, 2))
    mesh.hosts[0].send_frame()
    mesh.run(1.7)
    assert mesh.hosts[0].to(2).state is LinkState.SILENT
