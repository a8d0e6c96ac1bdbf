"""Benchmarks of each stage of the pipeline alone, for each frame size and batch size.

A round is one batch. Only the C calls of one stage are timed, not the preparation of the batch.
"""

from __future__ import annotations

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.micro.timing import Stage, run
from bench.rig import (
    BATCH_SIZES,
    FRAME_SIZES,
    READ_BUDGET_BYTES,
    PortPair,
    Rig,
    SleeveSockets,
    drain,
)
from weftnet.native import lib
from weftnet.native.datapath import Batch


@pytest.fixture(params=FRAME_SIZES, ids=lambda size: f"{size}B")
def size(request: pytest.FixtureRequest) -> int:
    """Return the length of an Ethernet frame in bytes."""
    value: int = request.param
    return value


@pytest.fixture(params=BATCH_SIZES, ids=lambda count: f"batch{count}")
def count(request: pytest.FixtureRequest) -> int:
    """Return the number of frames in a batch."""
    value: int = request.param
    return value


@pytest.fixture
def rig() -> Rig:
    """Create a rig with one neighbour and one remote MAC, for a single flow."""
    return Rig(peers=1, macs=1)


@pytest.mark.benchmark(group="lookup")
def test_lookup(benchmark: BenchmarkFixture, rig: Rig, size: int, count: int) -> None:
    """Measure the lookup of captured frames' destinations."""
    frames = rig.captured(size, [0] * count)
    work = lambda: lib.wn_lookup(rig.datapath.c, rig.batch.c, rig.now_s)  # noqa: E731
    run(benchmark, Stage(lambda: rig.fill_captured(frames), work), size=size, count=count)


@pytest.mark.benchmark(group="encap")
def test_encap(benchmark: BenchmarkFixture, rig: Rig, size: int, count: int) -> None:
    """Measure the packing of frames into records and messages."""
    frames = rig.captured(size, [0] * count)

    def prepare() -> None:
        rig.fill_captured(frames)
        lib.wn_lookup(rig.datapath.c, rig.batch.c, rig.now_s)

    work = lambda: lib.wn_encap(rig.datapath.c, rig.batch.c, rig.now_s)  # noqa: E731
    run(benchmark, Stage(prepare, work), size=size, count=count)


@pytest.mark.benchmark(group="decap")
def test_decap(benchmark: BenchmarkFixture, rig: Rig, size: int, count: int) -> None:
    """Measure the unpacking of datagrams into frames."""
    datagrams = rig.received(size, [0] * count)
    work = lambda: lib.wn_decap(rig.datapath.c, rig.batch.c, rig.now_s)  # noqa: E731
    run(benchmark, Stage(lambda: rig.fill_received(datagrams), work), size=size, count=count)


@pytest.mark.benchmark(group="coalesce")
def test_coalesce(benchmark: BenchmarkFixture, rig: Rig, size: int, count: int) -> None:
    """Measure coalescing into super-frames, with a check of every inner checksum."""
    datagrams = rig.received(size, [0] * count)

    def prepare() -> None:
        rig.fill_received(datagrams)
        lib.wn_decap(rig.datapath.c, rig.batch.c, rig.now_s)

    work = lambda: lib.wn_coalesce(rig.datapath.c, rig.batch.c, lib.WN_COALESCE_ALL)  # noqa: E731
    run(benchmark, Stage(prepare, work), size=size, count=count)


def _encapsulated(rig: Rig, frames: list[bytes]) -> None:
    rig.fill_captured(frames)
    rig.egress()


@pytest.mark.benchmark(group="udp_send")
def test_udp_send(
    benchmark: BenchmarkFixture, rig: Rig, sockets: SleeveSockets, size: int, count: int
) -> None:
    """Measure sending messages to a real socket, which the kernel segments into datagrams."""
    sockets.lead_to(rig)
    frames = rig.captured(size, [0] * count)

    def prepare() -> None:
        drain(sockets.neighbour)
        _encapsulated(rig, frames)

    def work() -> int:
        return int(lib.wn_udp_send(rig.datapath.c, rig.batch.c, sockets.c))

    run(benchmark, Stage(prepare, work), size=size, count=count)


@pytest.mark.benchmark(group="udp_recv")
def test_udp_recv(
    benchmark: BenchmarkFixture, rig: Rig, sockets: SleeveSockets, size: int, count: int
) -> None:
    """Measure the receiving of datagrams from a real socket, with UDP GRO if possible."""
    sockets.lead_to(rig)
    frames = rig.captured(size, [0] * count)
    taken = Batch()
    peer_fd = sockets.neighbour.fileno()

    def prepare() -> None:
        drain(sockets.neighbour)
        _encapsulated(rig, frames)
        lib.wn_udp_send(rig.datapath.c, rig.batch.c, sockets.c)

    def work() -> int:
        return int(lib.wn_udp_recv(rig.datapath.c, taken.c, peer_fd, 64))

    run(benchmark, Stage(prepare, work), size=size, count=count)


@pytest.mark.benchmark(group="port_read")
def test_port_read(
    benchmark: BenchmarkFixture,
    rig: Rig,
    port_pair: PortPair,
    size: int,
    count: int,
) -> None:
    """Measure the reading of frames from a fake TAP, by one call each."""
    frames = rig.captured(size, [0] * count)
    fd = port_pair.ours.fileno()

    def prepare() -> None:
        port_pair.drain()
        port_pair.send(frames)

    def work() -> int:
        return int(
            lib.wn_port_read(rig.datapath.c, rig.batch.c, fd, lib.WN_PORT_TAP, READ_BUDGET_BYTES)
        )

    run(benchmark, Stage(prepare, work), size=size, count=count)


@pytest.mark.benchmark(group="port_write")
def test_port_write(
    benchmark: BenchmarkFixture,
    rig: Rig,
    port_pair: PortPair,
    size: int,
    count: int,
) -> None:
    """Measure the writing of frames to a fake TAP, by one call per super-frame."""
    datagrams = rig.received(size, [0] * count)
    fd = port_pair.ours.fileno()

    def prepare() -> None:
        port_pair.drain()
        rig.fill_received(datagrams)
        rig.ingress()

    work = lambda: lib.wn_port_write(rig.datapath.c, rig.batch.c, fd)  # noqa: E731
    run(benchmark, Stage(prepare, work), size=size, count=count)
