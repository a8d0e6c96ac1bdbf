"""Benchmarks of the router's whole pipeline, and of its cost with many MACs and peers.

The variant "stages" makes no system calls, so it measures only Weftnet's own code. Frames are put
into a batch as if read from a TAP, then looked up and packed into messages for the socket. The
other direction is measured likewise. bench/system measures the kernel's part.

The variant "sockets" includes the router's system calls, with a socket pair instead of the TAP and
with UDP over loopback. It gives the packet rate that a user gets, whereas "stages" shows the cost
of the tables more clearly.

The tests with growing tables run in both variants. The traffic is always the same, and only the
size of the tables changes. Every frame is a separate flow, so no frames are coalesced. The sizes
take turns several times, because the speed of a machine changes from second to second.

* MACs: each frame of a batch has a different remote MAC, drawn uniformly from all known MACs, which
  are behind ten peers. With 100,000 entries nearly every lookup misses the CPU caches, which is the
  worst case.
* Peers: each batch uses ten peers, drawn anew from all known peers.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.rig import (
    BATCH_SIZES,
    FRAME_SIZES,
    READ_BUDGET_BYTES,
    ROUNDS,
    WARM_UP_ROUNDS,
    PortPair,
    Rig,
    SleeveSockets,
    drain,
    record_rates,
)
from weftnet.native import lib

SCALE_SIZE = 64
SCALE_BATCH = 64
SCALE_ROUNDS = 400
SCALE_REPETITIONS = 3
PEERS_PER_BATCH = 10
PREPARED_BATCHES = 64


def run(
    benchmark: BenchmarkFixture,
    prepare: Callable[[], None],
    work: Callable[[], int],
    *,
    size: int,
    count: int,
    rounds: int,
) -> None:
    """Time ``work`` on freshly prepared batches."""
    benchmark.pedantic(  # type: ignore[no-untyped-call]
        work, setup=prepare, rounds=rounds, warmup_rounds=WARM_UP_ROUNDS, iterations=1
    )
    record_rates(benchmark, frames=count, frame_bytes=size)


@pytest.mark.benchmark(group="pipeline")
@pytest.mark.parametrize("count", BATCH_SIZES, ids=lambda count: f"batch{count}")
@pytest.mark.parametrize("size", FRAME_SIZES, ids=lambda size: f"{size}B")
@pytest.mark.parametrize("way", ["egress", "ingress"])
def test_pipeline(benchmark: BenchmarkFixture, way: str, size: int, count: int) -> None:
    """Measure one flow between two containers, without super-frames."""
    rig = Rig(peers=1, macs=1)
    if way == "egress":
        frames = rig.captured(size, [0] * count)
        prepare, work = (lambda: rig.fill_captured(frames)), rig.egress
    else:
        datagrams = rig.received(size, [0] * count)
        prepare, work = (lambda: rig.fill_received(datagrams)), rig.ingress
    benchmark.extra_info["way"] = way
    run(benchmark, prepare, work, size=size, count=count, rounds=ROUNDS)


@dataclass(slots=True, frozen=True)
class PipelineDirection:
    """One direction through the router. ``load`` supplies a prepared batch and is not timed."""

    load: Callable[[int], None]
    work: Callable[[], int]


def stages_path(rig: Rig, way: str, batches: list[list[int]]) -> PipelineDirection:
    """Return a path without system calls."""
    if way == "egress":
        captured = [rig.captured(SCALE_SIZE, numbers, one_flow=False) for numbers in batches]
        return PipelineDirection(lambda turn: rig.fill_captured(captured[turn]), rig.egress)
    received = [rig.received(SCALE_SIZE, numbers, one_flow=False) for numbers in batches]
    return PipelineDirection(lambda turn: rig.fill_received(received[turn]), rig.ingress)


def sockets_path(
    rig: Rig, way: str, batches: list[list[int]], sockets: SleeveSockets, port_pair: PortPair
) -> PipelineDirection:
    """Return a path with the system calls that the router makes for the same batch."""
    dp, batch = rig.datapath.c, rig.batch.c
    port = port_pair.ours.fileno()
    sockets.lead_to(rig)
    if way == "egress":
        captured = [rig.captured(SCALE_SIZE, numbers, one_flow=False) for numbers in batches]

        def load_port(turn: int) -> None:
            drain(sockets.neighbour)
            port_pair.drain()
            port_pair.send(captured[turn])

        def out() -> int:
            lib.wn_port_read(dp, batch, port, lib.WN_PORT_TAP, READ_BUDGET_BYTES)
            messages = rig.egress()
            lib.wn_udp_send(dp, batch, sockets.c)
            return messages

        return PipelineDirection(load_port, out)
    received = [rig.received(SCALE_SIZE, numbers, one_flow=False) for numbers in batches]

    def load_socket(turn: int) -> None:
        port_pair.drain()
        sockets.send(received[turn])

    def back() -> int:
        lib.wn_udp_recv(dp, batch, sockets.pair.frag, 64)  # the socket that receives
        rig.ingress()
        return int(lib.wn_port_write(dp, batch, port))

    return PipelineDirection(load_socket, back)


@pytest.fixture(params=["stages", "sockets"])
def make_path(
    request: pytest.FixtureRequest, sockets: SleeveSockets, port_pair: PortPair
) -> Callable[[Rig, str, list[list[int]]], PipelineDirection]:
    """Return the function that creates a path with or without system calls."""
    if request.param == "stages":
        return stages_path
    return lambda rig, way, batches: sockets_path(rig, way, batches, sockets, port_pair)


def run_scale(
    benchmark: BenchmarkFixture,
    request: pytest.FixtureRequest,
    rig: Rig,
    path: PipelineDirection,
    batches: int,
) -> None:
    """Time one prepared batch after the other, then check that no frame is lost."""
    turns = itertools.cycle(range(batches))
    benchmark.extra_info.update(request.node.callspec.params)
    run(
        benchmark,
        lambda: path.load(next(turns)),
        path.work,
        size=SCALE_SIZE,
        count=SCALE_BATCH,
        rounds=SCALE_ROUNDS,
    )
    # lost frames would make the measured work too small
    before = rig.received_frames()
    path.load(0)
    path.work()
    frames = rig.received_frames() - before or rig.encapsulated_frames()
    assert frames == SCALE_BATCH
    assert rig.drops() == {}


@pytest.mark.benchmark(group="scale-macs")
@pytest.mark.parametrize("way", ["egress", "ingress"])
@pytest.mark.parametrize("macs", [10, 1000, 100_000])
@pytest.mark.parametrize("repetition", range(SCALE_REPETITIONS))
def test_scale_macs(
    benchmark: BenchmarkFixture,
    request: pytest.FixtureRequest,
    make_path: Callable[[Rig, str, list[list[int]]], PipelineDirection],
    way: str,
    macs: int,
    repetition: int,
) -> None:
    """Measure packets per second with a growing FDB."""
    rig = Rig(peers=10, macs=macs)
    chance = random.Random(macs + repetition)
    prepared = SCALE_ROUNDS if benchmark.enabled else 1
    batches = [[chance.randrange(macs) for _ in range(SCALE_BATCH)] for _ in range(prepared)]
    run_scale(benchmark, request, rig, make_path(rig, way, batches), len(batches))


@pytest.mark.benchmark(group="scale-peers")
@pytest.mark.parametrize("way", ["egress", "ingress"])
@pytest.mark.parametrize("peers", [10, 100, 1000])
@pytest.mark.parametrize("repetition", range(SCALE_REPETITIONS))
def test_scale_peers(
    benchmark: BenchmarkFixture,
    request: pytest.FixtureRequest,
    make_path: Callable[[Rig, str, list[list[int]]], PipelineDirection],
    way: str,
    peers: int,
    repetition: int,
) -> None:
    """Measure packets per second with a growing number of neighbours."""
    macs = 1000
    rig = Rig(peers=peers, macs=macs)
    chance = random.Random(peers + repetition)
    batches = []
    for _ in range(PREPARED_BATCHES):
        chosen = chance.sample(range(peers), PEERS_PER_BATCH)
        batches.append(
            [
                chance.choice(chosen) + peers * chance.randrange(macs // peers)
                for _ in range(SCALE_BATCH)
            ]
        )
    run_scale(benchmark, request, rig, make_path(rig, way, batches), len(batches))
