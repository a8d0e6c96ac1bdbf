"""The workers: the same frames as through the channels, which take over if they have to stop.

Two routers on real loopback sockets; a datagram socket pair stands for each one's bridge port, and
its far end plays the bridge.
"""

from __future__ import annotations

import socket
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

import anyio
import pytest

from tests.waiting import until
from weftnet.base.errors import CaptureError
from weftnet.base.ip import Family
from weftnet.contract.counters import COUNTER_NAMES
from weftnet.crypto.sealed import SealedBox
from weftnet.native import lib
from weftnet.native.datapath import Batch, Datapath, Tables
from weftnet.router.pipeline.pipeline import build_egress, build_ingress
from weftnet.router.pipeline.reader import Reader
from weftnet.router.pipeline.sources import CaptureSource, DatagramSource
from weftnet.router.pipeline.stages import PortRef
from weftnet.router.pipeline.udp import SleeveSocket
from weftnet.router.pipeline.workers import Workers

pytestmark = pytest.mark.anyio

NAMES = (bytes.fromhex("ce0100000001"), bytes.fromhex("ce0200000002"))
MACS = (bytes.fromhex("02000000000a"), bytes.fromhex("02000000000b"))
VNET = bytes(10)


class PairPort:
    """A bridge port on one end of a socket pair."""

    kind = "tap"
    interface = "pair"
    joins = lib.WN_JOIN_ALL

    def __init__(self) -> None:
        self._ours, self.bridge = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._ours.setblocking(False)
        self.bridge.setblocking(False)

    def fileno(self) -> int:
        return self._ours.fileno()

    def read(self, datapath: Datapath, batch: Batch, *, burst: bool = True) -> int:
        most = 1024 if burst else 1
        count = lib.wn_port_read(datapath.c, batch.c, self.fileno(), lib.WN_PORT_TAP, most)
        if count < 0:
            raise CaptureError("read from", self.interface, "gone", batch.errno)
        return count

    def write(self, datapath: Datapath, batch: Batch) -> int:
        return lib.wn_port_write(datapath.c, batch.c, self.fileno())

    def close(self) -> None:
        self._ours.close()
        self.bridge.close()

    def next_frame(self) -> bytes:
        """Wait for a frame, and keep the event loop from running meanwhile."""
        self.bridge.settimeout(10)
        try:
            return self.bridge.recv(70000)[len(VNET) :]
        finally:
            self.bridge.setblocking(False)

    def delivered(self) -> list[bytes]:
        out = []
        while True:
            try:
                out.append(self.bridge.recv(70000)[len(VNET) :])
            except BlockingIOError:
                return out


@dataclass
class Node:
    """One router and its two sources."""

    index: int
    sock: SleeveSocket
    port: PairPort
    datapath: Datapath
    port_ref: PortRef
    capture: CaptureSource
    datagrams: DatagramSource
    reader: Reader
    workers: Workers
    specials: list[int] = field(default_factory=list)
    capture_errors: list[CaptureError] = field(default_factory=list)


def make_node(index: int, ports: tuple[int, int], loops: str) -> Node:
    datapath, other = Datapath(), 1 - index
    datapath.set_forwarder(0, other, NAMES[other], "127.0.0.1", ports[other])
    datapath.set_mtu(0, 1438)
    tables = Tables(2, index, 1)
    for peer, name in enumerate(NAMES):
        tables.set_peer(peer, name)
    tables.set_neighbour(other, 0)
    tables.set_unicast(other, 0)
    tables.set_broadcast(index, [0])
    datapath.swap(tables)
    sock = SleeveSocket("127.0.0.1", ports[index], 1 << 20)
    port = PairPort()
    port_ref = PortRef(port)
    specials: list[int] = []
    capture_errors: list[CaptureError] = []
    errors: list[int] = []

    def on_events(batch: Batch) -> None:
        specials.extend(event.frame_len for event in batch.events())

    egress = build_egress(datapath, port_ref, sock, SealedBox(datapath), on_events)
    ingress = build_ingress(datapath, port_ref, sock, SealedBox(datapath), on_events)
    capture = CaptureSource(datapath, port_ref, egress, capture_errors.append)
    datagrams = DatagramSource(datapath, sock.receivers[Family.IPV4], ingress, errors.append)
    reader = Reader([capture, datagrams])
    workers = Workers(datapath, port_ref, sock, capture, {Family.IPV4: datagrams}, reader, loops)
    reader.start()
    workers.start()
    parts = (datapath, port_ref, capture, datagrams, reader, workers)
    return Node(index, sock, port, *parts, specials, capture_errors)


def free_ports() -> tuple[int, int]:
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as one,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as two,
    ):
        one.bind(("127.0.0.1", 0))
        two.bind(("127.0.0.1", 0))
        return one.getsockname()[1], two.getsockname()[1]


@pytest.fixture(params=["auto", "one", "two"])
def loops(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
async def nodes(loops: str) -> AsyncIterator[tuple[Node, Node]]:
    ports = free_ports()
    pair = make_node(0, ports, loops), make_node(1, ports, loops)
    yield pair
    for node in pair:
        node.workers.stop()
        node.reader.stop()
        node.sock.close()
        node.port.close()
    for pool in (source.pool for node in pair for source in (node.capture, node.datagrams)):
        assert pool.free == pool.size


def frame(payload: bytes, sender: int = 0) -> bytes:
    return MACS[1 - sender] + MACS[sender] + b"\x88\xb5" + payload


def datagram(*frames: bytes) -> bytes:
    records = (NAMES[0] + NAMES[1] + len(each).to_bytes(2, "big") + each for each in frames)
    return NAMES[0] + b"".join(records)


def send_to(node: Node, data: bytes, times: int = 1) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as outside:
        for _ in range(times):
            outside.sendto(data, ("127.0.0.1", node.sock.port))


def passes_without_python(sender: Node, receiver: Node) -> bool:
    sent = frame(b"hello", sender.index)
    sender.port.bridge.send(VNET + sent)
    return receiver.port.next_frame() == sent


def batches(node: Node) -> tuple[int, int, int]:
    """Return the batches that the threads read, that they handed on, and that the loop read."""
    found = dict(zip(COUNTER_NAMES, node.datapath.counters(), strict=True))
    return found["direct_batches"], found["direct_handoffs"], found["pipeline_batches"]


def cpu_ns(name: str) -> int:
    """Return the processor time of this process's threads of a name."""
    tasks = Path("/proc/self/task").iterdir()
    named = (task for task in tasks if (task / "comm").read_text().strip() == name)
    return sum(int((task / "schedstat").read_text().split()[0]) for task in named)


async def second_thread_reads(nodes: tuple[Node, Node]) -> bool:
    await anyio.sleep(0.1)
    before = cpu_ns("weft-ingress")
    assert passes_without_python(*nodes)
    await anyio.sleep(0.1)
    return cpu_ns("weft-ingress") > before


async def test_a_frame_and_its_answer_need_no_python(nodes: tuple[Node, Node]) -> None:
    a, b = nodes
    assert passes_without_python(a, b)
    assert passes_without_python(b, a)
    await until(lambda: batches(a) == batches(b) == (2, 0, 0))


async def test_frames_keep_their_order(nodes: tuple[Node, Node]) -> None:
    a, b = nodes
    for first in range(0, 4000, 8):
        frames = [frame(b"%d" % number) for number in range(first, first + 8)]
        for each in frames:
            a.port.bridge.send(VNET + each)
        assert [b.port.next_frame() for _ in frames] == frames


@pytest.mark.parametrize("loops", ["one"])
async def test_a_burst_after_lone_frames_is_read_in_batches(nodes: tuple[Node, Node]) -> None:
    a, b = nodes
    for _ in range(20):
        assert passes_without_python(a, b)
    frames = [frame(b"%d" % number) for number in range(100)]
    with a.datapath.held():
        before = batches(a)[0]
        for each in frames:
            a.port.bridge.send(VNET + each)
    assert [b.port.next_frame() for _ in frames] == frames
    assert batches(a)[0] - before < len(frames) / 2


async def test_without_traffic_the_threads_sleep(nodes: tuple[Node, Node]) -> None:
    assert passes_without_python(*nodes)
    await anyio.sleep(0.2)
    before = cpu_ns("weft-frames") + cpu_ns("weft-ingress")
    await anyio.sleep(0.1)
    assert cpu_ns("weft-frames") + cpu_ns("weft-ingress") == before > 0


async def test_the_option_chooses_the_thread(nodes: tuple[Node, Node], loops: str) -> None:
    assert await second_thread_reads(nodes) == (loops == "two")


@pytest.mark.parametrize("loops", ["auto"])
async def test_the_second_thread_helps_only_under_load(nodes: tuple[Node, Node]) -> None:
    _, b = nodes
    assert not await second_thread_reads(nodes)
    before, limit = cpu_ns("weft-ingress"), time.monotonic() + 10
    while cpu_ns("weft-ingress") == before:
        assert time.monotonic() < limit
        send_to(b, datagram(*[frame(b"x")] * 10), times=2000)
    await anyio.sleep(0.5)
    b.port.delivered()
    assert passes_without_python(*nodes)  # the first frame after a pause ends the help
    assert not await second_thread_reads(nodes)


async def test_a_special_frame_reaches_the_event_handler_and_the_others_the_bridge(
    nodes: tuple[Node, Node],
) -> None:
    a, b = nodes
    heartbeat, plain, later = bytes(14) + bytes(8), frame(b"next to it"), frame(b"later")
    send_to(b, datagram(heartbeat, plain))
    send_to(b, datagram(later))
    await until(lambda: b.specials)
    assert [b.port.next_frame(), b.port.next_frame()] == [plain, later]
    assert (a.specials, b.specials) == ([], [22])
    assert batches(b)[1] == 1
    assert passes_without_python(a, b)


async def test_more_records_than_a_batch_holds_all_arrive(nodes: tuple[Node, Node]) -> None:
    _, b = nodes
    frames = [frame(number.to_bytes(2, "big")) for number in range(2100)]
    delivered: list[bytes] = []
    write = b.port.write

    def write_and_drain(datapath: Datapath, batch: Batch) -> int:
        delivered.extend(data for _, data in batch.injects())
        return write(datapath, batch)

    b.port.write = write_and_drain  # type: ignore[method-assign]  # the pair holds a few hundred
    send_to(b, datagram(*frames))
    await until(lambda: delivered)
    assert delivered == frames


async def test_the_channels_carry_frames_while_a_batch_waits(nodes: tuple[Node, Node]) -> None:
    a, b = nodes
    waiting = a.capture.pool.take()
    assert waiting is not None
    a.workers.restart()
    a.port.bridge.send(VNET + frame(b"by the channels"))
    time.sleep(0.05)  # noqa: ASYNC251
    assert b.port.delivered() == []
    await until(b.port.delivered)
    assert batches(a) == (0, 0, 1)
    a.capture.pool.give(waiting)
    await anyio.sleep(0.01)
    assert passes_without_python(a, b)


async def test_frames_wait_while_the_datapath_is_held(nodes: tuple[Node, Node]) -> None:
    a, b = nodes
    with a.datapath.held():
        a.datapath.set_forwarder(0, 1, NAMES[1], "", 0)
        a.port.bridge.send(VNET + frame(b"patient"))
        await anyio.sleep(0.05)
        a.datapath.set_forwarder(0, 1, NAMES[1], "127.0.0.1", b.sock.port)
    assert b.port.next_frame() == frame(b"patient")


async def test_after_the_stop_frames_stay_in_the_port(nodes: tuple[Node, Node]) -> None:
    a, b = nodes
    a.workers.stop()
    a.workers.restart()
    a.port.bridge.send(VNET + frame(b"late"))
    await anyio.sleep(0.05)
    assert b.port.delivered() == []
    a.workers.start()
    assert b.port.next_frame() == frame(b"late")


async def test_a_gone_port_is_reported_once_and_a_new_one_is_read(nodes: tuple[Node, Node]) -> None:
    a, b = nodes
    a.port.close()
    a.workers.restart()
    await until(lambda: a.capture_errors)
    await anyio.sleep(0.02)
    assert [str(err) for err in a.capture_errors] == ["read from pair: gone"]
    a.port = a.port_ref.port = PairPort()
    a.workers.check_port()
    assert passes_without_python(a, b)
