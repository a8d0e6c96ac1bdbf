"""Tests of the flow queues on a simulated clock: order, fairness, CoDel, fragments, slow links."""

from __future__ import annotations

import random
import struct
import weakref
from collections import Counter as Tally
from collections import defaultdict
from itertools import pairwise
from typing import Any

import pytest

from tests.native import wire
from tests.native.batch_content import put_captured
from weftnet.contract.counters import COUNTER_NAMES
from weftnet.native import ffi, lib
from weftnet.native.datapath import Batch, Datapath

pytestmark = pytest.mark.native

MS = 1_000_000
SUPER = 60_000
ECT_0, CE = 2, 3
TCP, UDP = 6, 17


def packet(
    flow: int, number: int = 0, size: int = 100, *, version: int = 4, ecn: int = 0, proto: int = UDP
) -> bytes:
    """Return a frame of a flow, which ends with the flow and its number in it."""
    payload = bytes(size) + struct.pack(">HI", flow, number)
    udp = struct.pack(">HHHH", flow, 2000, 8 + len(payload), 0) + payload
    if version == 4:
        return wire.eth(wire.ip4(udp, tos=ecn, proto=proto))
    ip = wire.ip6(udp, proto=proto)
    return wire.eth(ip[:1] + bytes([ecn << 4]) + ip[2:], 0x86DD)


def tag(frame: bytes) -> tuple[int, int]:
    return struct.unpack(">HI", frame[-6:])


class Queues:
    def __init__(self, limit: int = 8 << 20) -> None:
        self.datapath = Datapath()
        self.c = lib.wn_queues_new(self.datapath.c, limit, 1)
        # The datapath has to outlive the queues, and ffi.gc frees in no order.
        weakref.finalize(self, lambda c, _datapath: lib.wn_queues_free(c), self.c, self.datapath)
        self.now_ns = 1000 * MS
        self._batch = Batch()

    def add(self, *frames: bytes, suspect: bool = False) -> None:
        self._batch.reset()
        for frame in frames:
            assert put_captured(self._batch, frame) == lib.WN_OK
        runs = lib.wn_runs_copy(self.c, self._batch.c)
        if suspect:
            lib.wn_runs_mark_gaps(runs)
        lib.wn_queues_add(self.c, runs, self.now_ns)

    def take(self) -> tuple[Any, list[bytes]]:
        job = lib.wn_queues_take(self.c, self.now_ns)
        out = ffi.new("uint8_t[]", 70_000)
        frames = [
            ffi.buffer(out, lib.wn_batch_frame_copy(self._batch.c, index, out, len(out)))[:]
            for index in range(lib.wn_runs_load(job, self._batch.c, 0))
        ]
        return job, frames

    def serve(self, link: int = 0) -> list[bytes]:
        job, frames = self.take()
        lib.wn_runs_set_link(job, link)
        lib.wn_queues_finish(self.c, job)
        return frames

    def drain(self) -> list[bytes]:
        frames = []
        while served := self.serve():
            frames += served
        return frames

    def counted(self) -> dict[str, int]:
        named = zip(COUNTER_NAMES, self.datapath.counters(), strict=True)
        return {name: count for name, count in named if count}


def with_bulk(flows: int, frames: int = 5, proto: int = TCP) -> Queues:
    queues = Queues()
    for number in range(frames):
        queues.add(*(packet(100 + flow, number, SUPER, proto=proto) for flow in range(flows)))
    return queues


def test_a_sparse_flow_goes_ahead_of_bulk_with_each_request_and_alone() -> None:
    queues = with_bulk(16)
    for number in range(20):
        assert queues.serve()
        queues.add(packet(1, number))
        assert queues.serve() == [packet(1, number)]


def test_a_response_of_100_kb_does_not_wait_for_a_round_of_bulk_flows() -> None:
    queues = with_bulk(16, frames=8)
    for _ in range(30):  # until they have used their allowances
        queues.serve()
    response = [packet(1, 0, 300), packet(1, 1, SUPER), packet(1, 2, 40_000)]
    for frame in response:
        queues.add(frame)
    assert [each for _ in range(3) for each in queues.serve() if tag(each)[0] == 1] == response


def test_new_flows_without_end_leave_bulk_flows_every_other_job() -> None:
    queues = with_bulk(1, frames=40)
    for _ in range(3):
        queues.serve()
    was_bulk = []
    for first in range(1000, 1060, 3):
        queues.add(*(packet(flow, 0, SUPER) for flow in range(first, first + 3)))
        was_bulk.append(tag(queues.serve()[0])[0] == 100)
    assert was_bulk == [False, True] * 10


def test_a_flow_that_never_pauses_cannot_starve_bulk_by_staying_short() -> None:
    queues = with_bulk(2, frames=20)
    served: Tally[int] = Tally()
    waiting = False
    for number in range(1200):
        if not waiting:
            queues.add(packet(1, number, 1000))
        frames = queues.serve()
        waiting = all(tag(frame)[0] != 1 for frame in frames)
        for frame in frames:
            served[tag(frame)[0]] += len(frame)
        if served[100] > 10 * SUPER:
            break
    assert served[1] < 1.5 * served[100]
    assert served[100] > 10 * SUPER


def test_flows_get_equal_bytes_whatever_the_length_of_their_frames() -> None:
    queues = Queues()
    for flow, size in ((1, SUPER), (2, 9000), (3, 1400)):
        for _ in range(40):
            queues.add(*[packet(flow, 0, size)] * (SUPER // size))
    served: Tally[int] = Tally()
    while served.total() < 60 * SUPER:
        for frame in queues.serve():
            served[tag(frame)[0]] += len(frame)
    assert len(served) == 3
    assert max(served.values()) < 1.35 * min(served.values())  # each frame costs 128 bytes more


def test_a_flow_is_in_one_job_at_a_time_and_others_go_in_parallel() -> None:
    queues = with_bulk(4)
    jobs = [queues.take() for _ in range(5)]
    flows = [{tag(frame)[0] for frame in frames} for _, frames in jobs]
    assert sorted(flow for each in flows for flow in each) == [100, 101, 102, 103]
    assert sum(map(bool, flows)) >= 2
    for job, _ in jobs:
        lib.wn_queues_finish(queues.c, job)
    assert len(queues.drain()) + sum(len(frames) for _, frames in jobs) == 20


@pytest.mark.parametrize("seed", range(5))
def test_each_flow_stays_whole_and_in_order_with_jobs_that_end_in_any_order(seed: int) -> None:
    rng, queues = random.Random(seed), Queues(64 << 20)
    sent: dict[int, list[bytes]] = defaultdict(list)
    got: dict[int, list[bytes]] = defaultdict(list)
    jobs: list[tuple[Any, list[bytes]]] = []

    def finish() -> None:
        job, frames = jobs.pop(rng.randrange(len(jobs)))
        for frame in frames:
            got[tag(frame)[0]].append(frame)
        lib.wn_runs_set_link(job, rng.randrange(3))
        lib.wn_queues_finish(queues.c, job)

    for _ in range(400):
        flow, size = rng.randrange(12), rng.choice((0, 100, 1400, 9000, SUPER))
        for _ in range(rng.randint(1, 3)):
            sent[flow].append(packet(flow, len(sent[flow]), size, version=4 + flow % 2 * 2))
            queues.add(sent[flow][-1])
        lib.wn_queues_throttle(queues.c, rng.randint(1, 2), rng.choice((0, 20_000, 1 << 20)))
        jobs.append(queues.take())
        while jobs and rng.random() < len(jobs) / 8:
            finish()
    while jobs:
        finish()
    for link in (1, 2):
        lib.wn_queues_throttle(queues.c, link, 1 << 20)
    for frame in queues.drain():
        got[tag(frame)[0]].append(frame)
    assert got == sent
    assert lib.wn_queues_bytes(queues.c) == 0


def fragments(version: int, ident: int, size: int = 2000) -> list[bytes]:
    udp = packet(7, size=size)[34:]
    parts = [(at, udp[at : at + 1200], at + 1200 < len(udp)) for at in range(0, len(udp), 1200)]
    if version == 4:
        return [
            wire.eth(wire.ip4(part, flags=at // 8 | more * wire.MF, ident=ident))
            for at, part, more in parts
        ]
    return [
        wire.eth(wire.ip6(struct.pack(">BBHI", UDP, 0, at | more, ident) + part, proto=44), 0x86DD)
        for at, part, more in parts
    ]


@pytest.mark.parametrize("version", [4, 6])
def test_fragments_stay_in_order_with_the_whole_datagrams_of_their_flow(version: int) -> None:
    queues, sent = Queues(), []
    for number in range(10):
        for frame in (packet(7, number, SUPER, version=version), *fragments(version, number)):
            sent.append(frame)
            queues.add(frame)
    assert queues.drain() == sent


def stand(queues: Queues, delay_ms: int, duration_ms: int, **kind: int) -> list[tuple[int, bytes]]:
    """Keep a flow's queue at this delay, with a frame each millisecond; return (ms, frame)."""
    out = []
    for ms in range(duration_ms):
        queues.now_ns += MS
        queues.add(packet(1, ms, SUPER, **kind))
        if lib.wn_queues_bytes(queues.c) > (delay_ms + 1) * SUPER:
            lib.wn_queues_throttle(queues.c, 1, 1)
            out += [(ms, frame) for frame in queues.serve(link=1)]
    return out


def test_a_queue_below_the_target_loses_nothing() -> None:
    queues = Queues()
    assert len(stand(queues, 3, 500, proto=TCP)) > 490
    assert queues.counted() == {}


def test_a_burst_that_drains_within_the_interval_loses_nothing() -> None:
    queues = with_bulk(1, frames=100)
    queues.now_ns += 2000 * MS  # as after a pause of the whole process
    count = 0
    while frames := queues.serve():
        count += len(frames)
        queues.now_ns += MS
    assert count == 100


def test_bursts_between_which_all_queues_drain_lose_nothing() -> None:
    queues = Queues()
    for _ in range(20):
        queues.add(*(packet(flow, 0, SUPER, proto=TCP) for flow in range(8)))
        queues.now_ns += 20 * MS
        assert len(queues.drain()) == 8


@pytest.mark.parametrize("version", [4, 6])
def test_a_standing_queue_is_marked_at_the_pace_of_rfc_8289(version: int) -> None:
    queues = Queues()
    served = stand(queues, 10, 400, version=version, ecn=ECT_0)
    marked = [(ms, each) for ms, each in served if each[15] >> (version - 4) * 2 & CE == CE]
    gaps = [later[0] - earlier[0] for earlier, later in pairwise(marked)]
    assert marked[0][0] == pytest.approx(110, abs=3)
    assert gaps == pytest.approx([100, 71, 58, 50], abs=1)
    for _, frame in marked:
        assert frame == packet(*tag(frame), SUPER, version=version, ecn=CE)
    assert queues.counted() == {"congestion_marks": 5}


def test_without_ecn_tcp_segments_are_dropped_instead() -> None:
    queues = Queues()
    numbers = [tag(frame)[1] for _, frame in stand(queues, 10, 400, proto=TCP)]
    assert queues.counted() == {"drop_queue_delay": numbers[-1] + 1 - len(numbers)}
    assert queues.counted() == {"drop_queue_delay": 5}


@pytest.mark.parametrize(("proto", "from_ms"), [(TCP, 0), (UDP, 1200)], ids=["tcp", "udp"])
@pytest.mark.parametrize("limit", [1 << 30, 16 << 20], ids=["room", "full"])
def test_a_sender_that_ignores_loss_waits_no_longer_than_an_interval(
    proto: int, from_ms: int, limit: int
) -> None:
    queues, waits = Queues(limit), []
    for ms in range(from_ms + 600):
        queues.now_ns += MS
        for _ in range(4):
            queues.add(packet(1, ms, 20_000, proto=proto))
        lib.wn_queues_throttle(queues.c, 1, 50_000)
        waits += [ms - tag(frame)[1] for frame in queues.serve(link=1) if ms >= from_ms]
    assert 50 < max(waits) <= 100


def over_a_link(queues: Queues, arrivals: dict[int, list[bytes]], until_ms: int) -> list[bytes]:
    """Add frames at their milliseconds, and return those that leave a link of 20 Mbit/s."""
    left, allowed = [], 0
    lib.wn_queues_throttle(queues.c, 1, 1)
    for ms in range(until_ms):
        queues.now_ns += MS
        queues.add(*arrivals.get(ms, ()))
        allowed = min(allowed + 2500, 2500)
        while allowed > 0 and (frames := queues.serve(link=1)):
            allowed -= sum(map(len, frames))
            left += frames
    return left


@pytest.mark.parametrize(
    ("period_ms", "burst", "steady"),
    [(500, 900, 0), (4000, 2000, 0), (5000, 1600, 1)],
    ids=["90 %", "longer than a second", "key frames in a steady stream"],
)
def test_a_flow_whose_mean_rate_fits_its_link_loses_nothing(
    period_ms: int, burst: int, steady: int
) -> None:
    queues = Queues()
    arrivals = {
        ms: [packet(1, ms, 1200)] * (steady if ms % period_ms else burst)
        for ms in range(3 * period_ms)
    }
    left = over_a_link(queues, arrivals, 3 * period_ms + 2000)
    assert left == [frame for frames in arrivals.values() for frame in frames]
    assert queues.counted() == {}


def whole_datagrams(frames: list[bytes], sent: list[list[bytes]]) -> int:
    """Check that the frames are whole datagrams; return the number of these."""
    left = set(frames)
    found = Tally(sum(frame in left for frame in datagram) / len(datagram) for datagram in sent)
    assert set(found) <= {0, 1}
    return found[1]


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize(
    ("limit", "counter"),
    [(8 << 20, "drop_queue_delay"), (150_000, "drop_queue_full")],
    ids=["delay", "full"],
)
def test_an_overloading_flow_loses_whole_datagrams(version: int, limit: int, counter: str) -> None:
    queues, rng = Queues(limit), random.Random(version)
    sent = [fragments(version, number, rng.choice((2000, 9000, 50_000))) for number in range(600)]
    # two senders share the socket, and each read ends somewhere in a datagram
    frames = [
        frame
        for one, other in zip(sent[::2], sent[1::2], strict=True)
        for frame in (*one[:-1], other[0], one[-1], *other[1:])
    ]
    arrivals = {at // 4: frames[at : at + 4] for at in range(0, len(frames), 4)}
    left = over_a_link(queues, arrivals, len(arrivals) + 2000)
    assert 200 < whole_datagrams(left, sent) < 500
    assert counter in queues.counted()
    assert sum(queues.counted().values()) == len(frames) - len(left)


@pytest.mark.parametrize("version", [4, 6])
def test_of_an_overloaded_source_only_complete_datagrams_pass(version: int) -> None:
    queues, rng = Queues(), random.Random(version)
    sent = [fragments(version, number, 6000) for number in range(200)]
    read = [frame for datagram in sent for frame in datagram if rng.random() < 0.9]
    for at in range(0, len(read), 4):
        queues.add(*read[at : at + 4], suspect=True)
    complete = [datagram for datagram in sent if set(datagram) <= set(read)]
    assert queues.drain() == [frame for datagram in complete for frame in datagram]
    assert 50 < len(complete) < 150


def test_a_datagram_that_has_begun_to_pass_goes_on_when_its_source_is_overloaded() -> None:
    queues, (first, *others) = Queues(), fragments(4, 1, 6000)
    queues.add(first)
    queues.add(*others, suspect=True)
    assert queues.drain() == [first, *others]


def test_fragments_whose_others_take_another_path_pass_at_once() -> None:
    queues, frames = Queues(), [fragments(4, 1, 6000)[0], fragments(4, 2, 6000)[3]]
    queues.add(*frames)
    assert queues.drain() == frames


def test_fragments_without_a_first_one_cannot_exceed_the_limit() -> None:
    queues = Queues(100_000)
    for number in range(50):
        queues.add(*fragments(4, number, 9000)[1:])
        assert lib.wn_queues_bytes(queues.c) <= 100_000


def test_a_burst_of_tcp_that_has_ended_loses_only_the_signals_of_codel() -> None:
    queues, count = with_bulk(1, frames=100), 0
    while frames := queues.serve():
        count += len(frames)
        queues.now_ns += 5 * MS
    assert queues.counted() == {"drop_queue_delay": 100 - count}
    assert 95 < count < 100


def test_full_queues_drop_from_the_longest_and_keep_the_others() -> None:
    queues = Queues(1 << 20)
    others = [packet(flow, 0, 1400) for flow in range(2, 30)]
    queues.add(*others)
    for number in range(100):
        queues.add(packet(1, number, SUPER))
        assert lib.wn_queues_bytes(queues.c) <= 1 << 20
    frames = queues.drain()
    assert frames[: len(others)] == others
    assert tag(frames[-1]) == (1, 99)
    assert queues.counted() == {"drop_queue_full": 100 + len(others) - len(frames)}


def test_the_flows_of_a_full_link_wait_and_the_sparse_ones_go_first_afterwards() -> None:
    queues = Queues()
    for frame in (packet(1), packet(2, 0, SUPER)):
        queues.add(frame)
        queues.serve(link=3)
    lib.wn_queues_throttle(queues.c, 3, 0)
    elsewhere = packet(3, 0, SUPER)
    queues.add(packet(2, 1, SUPER), packet(2, 2, SUPER), packet(1, 1), elsewhere)
    assert queues.drain() == [elsewhere]
    lib.wn_queues_throttle(queues.c, 3, 32_000)
    assert [list(map(tag, queues.serve(3))) for _ in range(3)] == [[(1, 1)], [(2, 1)], [(2, 2)]]
