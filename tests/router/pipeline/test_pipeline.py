"""Tests of both pipelines without a kernel: unfinished work, a full socket, events, port errors."""

from __future__ import annotations

import time

import anyio
import anyio.lowlevel
import pytest

from tests.capture.fake_port import FakePort
from tests.native.encapsulation.frames import ip4_frame
from tests.native.flows import Segment
from tests.native.world import (
    BROADCAST,
    DatapathHarness,
    datagram,
    frame_of,
    record,
    split_datagram,
)
from tests.router.fakes import Arrival, FakeSocket
from weftnet.base.errors import CaptureError
from weftnet.crypto.sealed import SealedBox
from weftnet.native import lib
from weftnet.native.datapath import Batch, Datapath, Event
from weftnet.router.pipeline.channel import Pool
from weftnet.router.pipeline.pipeline import POOL_SIZE, Pipeline, build_egress, build_ingress
from weftnet.router.pipeline.sources import BULK_VLEN, CaptureSource, DatagramSource, Poll
from weftnet.router.pipeline.stages import PortRef

OURS, THEIRS = 1, 11


class PipelineWithFakeIo:
    """A world's data path between a fake port and a fake socket."""

    def __init__(self, world: DatapathHarness) -> None:
        self.world = world
        self.socket_errors: list[int] = []
        self.port = FakePort()
        self.port_ref = PortRef(self.port)
        self.socket = FakeSocket()
        self.events: list[Event] = []
        self.errors: list[CaptureError] = []
        box = SealedBox(world.datapath)
        parts = (world.datapath, self.port_ref, self.socket, box, self._note)
        self.egress: Pipeline = build_egress(*parts)
        self.ingress: Pipeline = build_ingress(*parts)
        self.capture = CaptureSource(world.datapath, self.port_ref, self.egress, self.errors.append)
        self.datagrams = DatagramSource(
            world.datapath, self.socket, self.ingress, self.socket_errors.append
        )

    def _note(self, batch: Batch) -> None:
        self.events += batch.events()

    def frames_sent(self) -> list[bytes]:
        """Frames in all datagrams sent, in order."""
        return [
            frame
            for message in self.socket.sent
            for data in message.datagrams
            for _, _, frame in split_datagram(data)[1]
        ]

    def delivered(self) -> list[bytes]:
        return [frame for _, frame in self.port.delivered]


@pytest.fixture
def rig() -> PipelineWithFakeIo:
    """THEIRS is at peer 1; we have two neighbours."""
    world = DatapathHarness(3)
    world.now_s = int(time.monotonic())  # the stages ask the real clock
    world.learn(1, THEIRS)
    return PipelineWithFakeIo(world)


def at_rest(pool: Pool) -> bool:
    return pool.free == pool.size == POOL_SIZE


def test_a_captured_frame_is_sent_before_the_turn_ends(rig: PipelineWithFakeIo) -> None:
    rig.port.feed(frame_of(OURS, THEIRS))
    assert rig.capture.poll(burst=False) is Poll.LAST
    assert rig.frames_sent() == [frame_of(OURS, THEIRS)]
    assert at_rest(rig.egress.pool)
    assert rig.capture.poll(burst=True) is Poll.EMPTY
    assert at_rest(rig.egress.pool)


def test_what_stays_here_frees_its_batch(rig: PipelineWithFakeIo) -> None:
    rig.port.feed(frame_of(OURS, 2))
    rig.port.feed(frame_of(2, OURS))
    assert rig.capture.poll(burst=True) is Poll.LAST
    assert rig.world.drops() == {"drop_local_destination": 1}
    assert at_rest(rig.egress.pool)


def test_a_received_frame_is_delivered_before_the_turn_ends(rig: PipelineWithFakeIo) -> None:
    rig.socket.inbox.append(Arrival(datagram(1, record(1, 0, frame_of(THEIRS, OURS)))))
    assert rig.datagrams.poll(burst=True) is Poll.LAST
    assert rig.delivered() == [frame_of(THEIRS, OURS)]
    assert at_rest(rig.ingress.pool)
    assert rig.datagrams.poll(burst=True) is Poll.EMPTY


def test_many_datagrams_say_that_there_may_be_more(rig: PipelineWithFakeIo) -> None:
    arrival = Arrival(datagram(1, record(1, 0, frame_of(THEIRS, OURS))))
    rig.socket.inbox.extend([arrival] * BULK_VLEN)
    assert rig.datagrams.poll(burst=True) is Poll.MORE


def test_garbage_frees_its_batch(rig: PipelineWithFakeIo) -> None:
    rig.socket.inbox.append(Arrival(b"garbage!"))
    rig.datagrams.poll(burst=True)
    assert at_rest(rig.ingress.pool)
    assert rig.world.drops() == {"drop_unknown_sender": 1}


def test_special_frames_become_events(rig: PipelineWithFakeIo) -> None:
    heartbeat = bytes(14) + (77).to_bytes(8, "big")
    rig.socket.inbox.append(Arrival(datagram(1, record(1, 0, heartbeat)), addr="10.9.8.7"))
    rig.datagrams.poll(burst=True)
    ((event),) = rig.events
    assert (event.kind, event.uid, event.addr) == (lib.WN_EVENT_SPECIAL, 77, "10.9.8.7")
    assert rig.delivered() == []
    assert at_rest(rig.ingress.pool)


def test_an_event_does_not_hold_up_the_frames_beside_it(rig: PipelineWithFakeIo) -> None:
    heartbeat = bytes(14) + (77).to_bytes(8, "big")
    frame = frame_of(THEIRS, OURS)
    rig.socket.inbox.append(Arrival(datagram(1, record(1, 0, heartbeat), record(1, 0, frame))))
    rig.datagrams.poll(burst=True)
    assert len(rig.events) == 1
    assert rig.delivered() == [frame]


def test_a_too_big_error_is_delivered_by_the_egress_pipeline(rig: PipelineWithFakeIo) -> None:
    rig.port.feed(ip4_frame(3000, df=True))
    rig.capture.poll(burst=True)
    assert rig.socket.sent == []
    (answer,) = rig.delivered()
    assert answer[34:36] == b"\3\4"
    assert at_rest(rig.egress.pool)


def test_egress_finishes_what_one_call_could_not() -> None:
    world = DatapathHarness(201)
    rig = PipelineWithFakeIo(world)
    frames = [frame_of(OURS, BROADCAST, bytes([n])) for n in range(3)]
    for frame in frames:
        rig.port.feed(frame)
    rig.capture.poll(burst=True)
    by_neighbour: dict[int, list[bytes]] = {}
    for message in rig.socket.sent:
        for data in message.datagrams:
            some = [frame for _, _, frame in split_datagram(data)[1]]
            by_neighbour.setdefault(message.forwarder, []).extend(some)
    assert len(by_neighbour) == 200
    assert all(some == frames for some in by_neighbour.values())
    assert at_rest(rig.egress.pool)


@pytest.mark.slow
def test_ingress_finishes_what_one_call_could_not() -> None:
    # more frames than the table holds, each delivered and passed on to 100 others
    world = DatapathHarness(102, broadcast={0: [], 1: list(range(2, 102))})
    rig = PipelineWithFakeIo(world)
    frames = [frame_of(THEIRS, BROADCAST, n.to_bytes(2, "big")) for n in range(2500)]
    for at in range(0, len(frames), 500):
        records = (record(1, 0, frame) for frame in frames[at : at + 500])
        rig.socket.inbox.append(Arrival(datagram(1, *records)))
    rig.datagrams.poll(burst=True)
    assert rig.delivered() == frames
    counted = world.counted()
    assert counted["flooded_frames"] == 2500 * 100
    assert not any(name.startswith("drop") for name in counted)
    by_neighbour: dict[int, int] = {}
    for message in rig.socket.sent:
        by_neighbour[message.forwarder] = by_neighbour.get(message.forwarder, 0) + message.frames
    assert by_neighbour == {100 + peer: 2500 for peer in range(2, 102)}
    assert at_rest(rig.ingress.pool)


def test_a_port_that_fails_is_reported_and_costs_no_batch(rig: PipelineWithFakeIo) -> None:
    class Broken(FakePort):
        def read(self, datapath: Datapath, batch: Batch, *, burst: bool = True) -> int:
            raise CaptureError("read from", "fake0", "gone", 19)

    rig.port_ref.port = Broken()
    assert rig.capture.poll(burst=True) is Poll.FAILED
    assert [err.errno for err in rig.errors] == [19]
    assert at_rest(rig.egress.pool)


def test_a_replaced_port_is_used_at_once(rig: PipelineWithFakeIo) -> None:
    new = FakePort()
    rig.port_ref.port = new
    new.feed(frame_of(OURS, THEIRS))
    assert rig.capture.poll(burst=True) is Poll.LAST
    rig.socket.inbox.append(Arrival(datagram(1, record(1, 0, frame_of(THEIRS, OURS)))))
    rig.datagrams.poll(burst=True)
    assert [frame for _, frame in new.delivered] == [frame_of(THEIRS, OURS)]
    assert rig.port.delivered == []


def test_a_port_without_offloads_gets_single_frames(rig: PipelineWithFakeIo) -> None:
    port = FakePort(gso_types=0)
    rig.port_ref.port = port
    pieces = [piece.frame() for piece in Segment(payload=bytes(3000)).cut(1000)]
    arrival = Arrival(datagram(1, *(record(1, 0, frame) for frame in pieces)))
    rig.socket.inbox.append(arrival)
    rig.datagrams.poll(burst=True)
    assert port.delivered == [(bytes(10), frame) for frame in pieces]


# ---- a full socket ----


async def settle() -> None:
    for _ in range(10):
        await anyio.lowlevel.checkpoint()


@pytest.mark.anyio
async def test_a_full_socket_stops_capture_when_the_pool_is_empty(rig: PipelineWithFakeIo) -> None:
    frames = [frame_of(OURS, THEIRS, bytes([n])) for n in range(10)]
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(rig.egress.serve)
        rig.socket.full = True
        polls = []
        for frame in frames:
            rig.port.feed(frame)
            polls.append(rig.capture.poll(burst=False))
        assert polls == [Poll.LAST] * POOL_SIZE + [Poll.EMPTY] * (10 - POOL_SIZE)
        assert rig.egress.pool.free == 0
        assert rig.frames_sent() == []
        # the other direction goes on
        rig.socket.inbox.append(Arrival(datagram(1, record(1, 0, frame_of(THEIRS, OURS)))))
        rig.datagrams.poll(burst=True)
        assert len(rig.delivered()) == 1
        await settle()
        assert rig.frames_sent() == []
        refills = []
        rig.egress.pool.when_free(lambda: refills.append(rig.egress.pool.free))
        rig.socket.drain()
        await settle()
        assert rig.frames_sent() == frames[:POOL_SIZE]
        assert refills == [1]
        while rig.capture.poll(burst=False) is Poll.LAST:
            pass
        assert rig.frames_sent() == frames
        assert at_rest(rig.egress.pool)
        tasks.cancel_scope.cancel()


@pytest.mark.anyio
async def test_a_socket_that_fills_in_the_middle_of_leftover_work() -> None:
    rig = PipelineWithFakeIo(DatapathHarness(201))
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(rig.egress.serve)
        rig.socket.full = True
        rig.port.feed(frame_of(OURS, BROADCAST, b"1"))
        rig.capture.poll(burst=True)
        rig.port.feed(frame_of(OURS, BROADCAST, b"2"))
        rig.capture.poll(burst=True)
        rig.socket.drain()
        await settle()
        assert sorted(message.forwarder for message in rig.socket.sent) == sorted(
            [100 + peer for peer in range(1, 201)] * 2
        )
        assert at_rest(rig.egress.pool)
        tasks.cancel_scope.cancel()
