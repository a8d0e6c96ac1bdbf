"""Benchmarks of one and of two router worker threads, with one peer and one direction at a time.

While the workers are paused, a real TAP and real sockets are filled with the super-frames of 16 TCP
flows. The cipher is AES-256-GCM. The benchmark then measures the time until the workers have
forwarded everything. No receiver competes for a core during that time: datagrams are dropped at a
full socket, and frames are dropped by a host to which they are not addressed.
"""

from __future__ import annotations

import os
import socket
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.rig import OUR_MAC, OUR_NAME, mac_of, peer_name, record_rates
from tests.native.batch_content import put_captured
from weftnet.capture.tap import TapPort, open_tap
from weftnet.contract.counters import COUNTER_NAMES, DROP_REASONS, Counter
from weftnet.lab.namespaces import Namespaces
from weftnet.native import ffi, lib
from weftnet.native.datapath import Batch, Datapath, Tables
from weftnet.router.pipeline.udp import SleeveSocket

pytestmark = [pytest.mark.root, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

FLOWS = 16
#: Together they fit the flow queues of the default size.
SUPER_FRAMES = 112
SEGMENTS, SEGMENT_BYTES = 47, 1370
MTU = 1410
BUFFER_BYTES = 8 << 20
ROUNDS = 20
WARM_UP_ROUNDS = 3
REPETITIONS = 5
POLL_S = 0.0001
#: A round in which the machine stalled loses frames to CoDel. The median leaves it out.
ROUND_MAX_S = 2.0
TAP = "bench"
NAMES = (OUR_NAME, peer_name(1))
MACS = (OUR_MAC, mac_of(1))
_SOL_PACKET, _PACKET_VNET_HDR = 263, 15


def super_frame(sender: int, number: int) -> bytes:
    """Return a TCP super-frame behind its virtio-net header."""
    payload = SEGMENTS * SEGMENT_BYTES
    vnet = struct.pack("=BBHHHH", 1, 1, 54, SEGMENT_BYTES, 34, 16)
    ip = struct.pack("!BBHHHBBH", 0x45, 0, 40 + payload, 0, 0x4000, 64, 6, 0)
    addresses = bytes([10, 32, 0, 1 + sender, 10, 32, 0, 2 - sender])
    ports = struct.pack("!HH", 40000 + number % FLOWS, 5201)
    tcp = ports + struct.pack("!IIBBHHH", number // FLOWS * payload, 1, 0x50, 0x18, 512, 0, 0)
    ethernet = MACS[1 - sender] + MACS[sender] + b"\x08\x00"
    return vnet + ethernet + ip + addresses + tcp + os.urandom(payload)


def datapath_of(ourself: int, their_port: int) -> Datapath:
    """Return the datapath of one of the two peers."""
    datapath, other = Datapath(), 1 - ourself
    datapath.set_forwarder(0, other, NAMES[other], "127.0.0.1", their_port)
    datapath.set_mtu(0, MTU, lib.WN_OVERHEAD_ENCRYPTED)
    tables = Tables(2, ourself, 1)
    for peer, name in enumerate(NAMES):
        tables.set_peer(peer, name)
    tables.set_neighbour(other, 0)
    tables.set_unicast(other, 0)
    datapath.swap(tables)
    datapath.fill_fdb([(MACS[other], other)], int(time.monotonic()))
    lib.wn_forwarder_set_key(datapath.c, 0, lib.WN_CIPHER_GCM, bytes(32), ourself)
    return datapath


class RealDescriptors:
    """The descriptors of a router and of its peer, which are opened in the caller's namespace."""

    def __init__(self, opened: ExitStack) -> None:
        self.tap: TapPort = opened.enter_context(closing(open_tap(TAP)))
        self.ours = opened.enter_context(closing(SleeveSocket("127.0.0.1", 6783, BUFFER_BYTES)))
        self.theirs = opened.enter_context(closing(SleeveSocket("127.0.0.1", 6784, 1)))
        self.bridge = opened.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_RAW))
        self.bridge.setsockopt(_SOL_PACKET, _PACKET_VNET_HDR, 1)

    def capture(self, frames: list[bytes]) -> None:
        """Queue frames in the TAP."""
        for frame in frames:
            self.bridge.send(frame)

    def receive(self, peer: Datapath, batch: Batch, frames: list[bytes]) -> None:
        """Queue frames in our socket, as the peer's router seals and sends them."""
        now_s = int(time.monotonic())
        for frame in frames:
            batch.reset()
            put_captured(batch, frame[10:], frame[:10])
            lib.wn_lookup(peer.c, batch.c, now_s)
            lib.wn_encap(peer.c, batch.c, now_s)
            lib.wn_seal(peer.c, batch.c)
            self.theirs.send(peer, batch)


@pytest.fixture(scope="module")
def host() -> Iterator[RealDescriptors]:
    """Open TAP and sockets in a network namespace of their own."""
    with ExitStack() as opened:
        namespaces = opened.enter_context(closing(Namespaces()))
        inside = namespaces.create("bench")
        namespaces.ip(inside, ["link set lo up"])
        made = namespaces.call(inside, lambda: RealDescriptors(opened))
        namespaces.sysctl(inside, {f"net/ipv6/conf/{TAP}/disable_ipv6": 1})
        namespaces.ip(inside, [f"link set {TAP} up"])
        namespaces.call(inside, lambda: made.bridge.bind((TAP, 0)))
        yield made


class Round:
    """A backlog for held workers, and the wait until ``counter`` has counted all its segments."""

    def __init__(self, datapath: Datapath, fill: Callable[[], None], counter: Counter) -> None:
        self._datapath = datapath
        self._fill = fill
        self._counter = COUNTER_NAMES.index(counter)
        self._total = 0
        self._shortest_s = 0.0

    def prepare(self) -> None:
        """Hold the workers, and fill their source."""
        lib.wn_workers_hold(self._datapath.c)
        self._fill()
        self._total = self.counted() + SUPER_FRAMES * SEGMENTS

    def counted(self) -> int:
        """Return the segments of all rounds that were forwarded."""
        return self._datapath.counters()[self._counter]

    def work(self) -> None:
        """Release the workers, and wait. It polls only near the end, to leave them the cores."""
        start_s = time.monotonic()
        lib.wn_workers_release(self._datapath.c)
        time.sleep(0.8 * self._shortest_s)
        while self.counted() < self._total and time.monotonic() < start_s + ROUND_MAX_S:
            time.sleep(POLL_S)
        took_s = time.monotonic() - start_s
        self._shortest_s = min(self._shortest_s or took_s, took_s)


def drops(datapath: Datapath) -> dict[str, int]:
    """Return every drop counter that is not zero, by name."""
    named = zip(Counter, datapath.counters(), strict=True)
    return {name.value: count for name, count in named if count and name in DROP_REASONS}


@pytest.mark.benchmark(group="scale-workers")
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("way", ["egress", "ingress"])
@pytest.mark.parametrize("repetition", range(REPETITIONS))
def test_workers(
    benchmark: BenchmarkFixture, host: RealDescriptors, way: str, workers: int, repetition: int
) -> None:
    """Measure how quickly the workers forward a backlog."""
    datapath = datapath_of(0, host.theirs.port)
    frames = [super_frame(way == "ingress", number) for number in range(SUPER_FRAMES)]
    if way == "egress":
        each = Round(datapath, lambda: host.capture(frames), Counter.SENT_FRAMES)
    else:
        peer, batch = datapath_of(1, host.ours.port), Batch()
        each = Round(datapath, lambda: host.receive(peer, batch, frames), Counter.DELIVERED_FRAMES)
    fields = [host.tap.fileno(), lib.WN_PORT_TAP, host.tap.gso_types, host.ours.c[0]]
    settings = ffi.new("wn_workers_settings *", [*fields, workers, BUFFER_BYTES])
    started = lib.wn_workers_start(datapath.c, settings)
    try:
        benchmark.pedantic(  # type: ignore[no-untyped-call]
            each.work, setup=each.prepare, rounds=ROUNDS, warmup_rounds=WARM_UP_ROUNDS
        )
    finally:
        lib.wn_workers_free(started)
    assert drops(datapath).keys() <= {"drop_queue_delay", "drop_overload"}
    assert each.counted() > 0
    benchmark.extra_info.update(way=way, workers=workers, repetition=repetition)
    record_rates(benchmark, frames=SUPER_FRAMES * SEGMENTS, frame_bytes=54 + SEGMENT_BYTES)
