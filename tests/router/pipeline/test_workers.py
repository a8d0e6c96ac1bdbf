"""Tests of the router's worker threads: frame order, their number, events, errors, start and stop.

Two routers use real loopback sockets. A datagram socket pair replaces each router's bridge port,
and the pair's other end plays the bridge.
"""

from __future__ import annotations

import socket
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import anyio
import pytest

from tests.native.io.streams import tcp_pair
from tests.waiting import until
from weftnet.contract.counters import COUNTER_NAMES
from weftnet.native import lib
from weftnet.native.datapath import Datapath, Tables
from weftnet.native.streams import StreamTable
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
    gso_types = lib.WN_COALESCE_ALL

    def __init__(self) -> None:
        self._ours, self.bridge = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._ours.setblocking(False)
        self.bridge.setblocking(False)

    def fileno(self) -> int:
        return self._ours.fileno()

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
class RouterOnLoopback:
    """One router, and what its workers have reported."""

    index: int
    sock: SleeveSocket
    port_ref: PortRef
    datapath: Datapath
    workers: Workers
    specials: list[int]
    errors: list[object]

    @property
    def port(self) -> PairPort:
        return self.port_ref.port

    def counted(self, name: str) -> int:
        return self.datapath.counters()[COUNTER_NAMES.index(name)]


def make_node(index: int, ports: tuple[int, int], limit: int) -> RouterOnLoopback:
    datapath, other = Datapath(), 1 - index
    datapath.set_forwarder(0, other, NAMES[other], "127.0.0.1", ports[other])
    datapath.set_mtu(0, 60_000)
    tables = Tables(2, index, 1)
    for peer, name in enumerate(NAMES):
        tables.set_peer(peer, name)
    tables.set_neighbour(other, 0)
    tables.set_unicast(other, 0)
    tables.set_broadcast(index, [0])
    datapath.swap(tables)
    sock = SleeveSocket("127.0.0.1", ports[index], 8 << 20)
    port_ref = PortRef(PairPort())
    specials: list[int] = []
    errors: list[object] = []
    workers = Workers(
        datapath,
        port_ref,
        sock,
        limit=lambda: limit,
        queue_bytes=8 << 20,
        on_events=lambda batch: specials.extend(event.frame_len for event in batch.events()),
        on_port_error=errors.append,
        on_socket_error=errors.append,
        on_no_threads=lambda: pytest.fail("no threads"),
        request_check=lambda: None,
    )
    workers.start()
    return RouterOnLoopback(index, sock, port_ref, datapath, workers, specials, errors)


def free_ports() -> tuple[int, int]:
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as one,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as two,
    ):
        one.bind(("127.0.0.1", 0))
        two.bind(("127.0.0.1", 0))
        return one.getsockname()[1], two.getsockname()[1]


@pytest.fixture(params=[1, 8])
def limit(request: pytest.FixtureRequest) -> int:
    return request.param


@pytest.fixture
async def nodes(limit: int) -> AsyncIterator[tuple[RouterOnLoopback, RouterOnLoopback]]:
    ports = free_ports()
    pair = make_node(0, ports, limit), make_node(1, ports, limit)
    yield pair
    for node in pair:
        node.workers.stop()
        node.sock.close()
        node.port.close()


def frame(payload: bytes, sender: int = 0) -> bytes:
    return MACS[1 - sender] + MACS[sender] + b"\x88\xb5" + payload


def datagram(*frames: bytes) -> bytes:
    records = (NAMES[0] + NAMES[1] + len(each).to_bytes(2, "big") + each for each in frames)
    return NAMES[0] + b"".join(records)


def send_to(node: RouterOnLoopback, data: bytes, times: int = 1) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as outside:
        for _ in range(times):
            outside.sendto(data, ("127.0.0.1", node.sock.port))


def passes_without_python(sender: RouterOnLoopback, receiver: RouterOnLoopback) -> bool:
    sent = frame(b"hello", sender.index)
    sender.port.bridge.send(VNET + sent)
    return receiver.port.next_frame() == sent


def threads() -> list[int]:
    """Return the processor time of each worker of this process."""
    tasks = Path("/proc/self/task").iterdir()
    named = (task for task in tasks if (task / "comm").read_text().strip() == "weft-worker")
    return [int((task / "schedstat").read_text().split()[0]) for task in named]


def bulk(flow: int) -> bytes:
    """Return a frame that is a long job by itself."""
    return MACS[1] + MACS[0][:5] + bytes([flow]) + b"\x88\xb5" + bytes(50_000)


async def test_a_frame_and_its_reply_need_no_python_and_one_worker(
    nodes: tuple[RouterOnLoopback, RouterOnLoopback],
) -> None:
    a, b = nodes
    for _ in range(50):
        assert passes_without_python(a, b)
        assert passes_without_python(b, a)
    assert len(threads()) == 2
    assert [node.counted("direct_batches") for node in nodes] == [100, 100]
    assert [node.counted("direct_handoffs") for node in nodes] == [0, 0]


async def test_frames_keep_their_order(nodes: tuple[RouterOnLoopback, RouterOnLoopback]) -> None:
    a, b = nodes
    for first in range(0, 4000, 8):
        frames = [frame(b"%d" % number) for number in range(first, first + 8)]
        for each in frames:
            a.port.bridge.send(VNET + each)
        assert [b.port.next_frame() for _ in frames] == frames


async def test_a_flood_waits_for_a_stalled_stream_and_not_for_other_neighbours(
    nodes: tuple[RouterOnLoopback, RouterOnLoopback],
) -> None:
    (a, b), third, (near, far) = nodes, bytes.fromhex("ce0300000003"), tcp_pair()
    a.datapath.set_forwarder(1, 2, third, "", 0)
    a.datapath.set_mtu(1, 60_000)
    tables = Tables(3, 0, 2)
    for peer, name in enumerate((*NAMES, third)):
        tables.set_peer(peer, name)
    for peer in (1, 2):
        tables.set_neighbour(peer, peer - 1)
        tables.set_unicast(peer, peer - 1)
    tables.set_broadcast(0, [1, 0])
    a.datapath.swap(tables)
    streams = StreamTable(a.datapath)
    near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 50_000)
    assert streams.open(1, near)
    streams.use(1, sends=True)

    frames = [
        frame(number.to_bytes(2) * 25_000) for number in range(60)
    ]  # more than a stream holds
    for each in frames:
        a.port.bridge.send(VNET + each)
        assert b.port.next_frame() == each
    with far, far.makefile("rb") as stream:
        datagrams = [stream.read(int.from_bytes(stream.read(2))) for _ in frames]
    assert [each[-len(frames[0]) :] for each in datagrams] == frames


async def test_a_burst_after_lone_frames_is_read_in_batches(
    nodes: tuple[RouterOnLoopback, RouterOnLoopback],
) -> None:
    a, b = nodes
    for _ in range(20):
        assert passes_without_python(a, b)
    frames = [frame(b"%d" % number) for number in range(100)]
    with a.datapath.held():
        before = a.counted("direct_batches")
        for each in frames:
            a.port.bridge.send(VNET + each)
    assert [b.port.next_frame() for _ in frames] == frames
    assert a.counted("direct_batches") - before < len(frames) / 2


async def test_workers_start_for_a_backlog_up_to_the_limit_and_sleep_after_it(
    nodes: tuple[RouterOnLoopback, RouterOnLoopback], limit: int
) -> None:
    a, b = nodes
    b.workers.stop()
    a.workers.stop()
    with a.datapath.held():  # so each worker stays in its first job
        for flow in range(3):
            a.port.bridge.send(VNET + bulk(flow))
        a.workers.start()
        await until(lambda: len(threads()) >= min(limit, 2))
    await until(lambda: a.counted("sent_frames") == 3)
    assert len(threads()) <= min(limit, 4)
    await anyio.sleep(0.2)
    before = threads()
    await anyio.sleep(0.1)
    assert threads() == before


@pytest.mark.parametrize("limit", [1])
async def test_a_sparse_frame_overtakes_bulk_that_came_before_it(
    nodes: tuple[RouterOnLoopback, RouterOnLoopback],
) -> None:
    _, b = nodes
    b.workers.stop()
    frames = [bulk(1), bulk(2), bulk(1), frame(b"sparse")]
    for each in frames:
        send_to(b, datagram(each))
    b.workers.start()
    assert b.port.next_frame() == frames[-1]


@pytest.mark.parametrize("limit", [1])
async def test_heartbeats_do_not_stop_frames_while_the_event_loop_is_busy(
    nodes: tuple[RouterOnLoopback, RouterOnLoopback],
) -> None:
    a, b = nodes
    for _ in range(200):
        send_to(b, datagram(bytes(22)))
        assert passes_without_python(a, b)
    assert b.specials == []
    await until(lambda: b.specials == [22] * 200)


async def test_the_stop_forwards_what_was_read_and_hands_its_events_over(
    nodes: tuple[RouterOnLoopback, RouterOnLoopback],
) -> None:
    a, b = nodes
    with a.datapath.held():
        send_to(a, NAMES[1] + NAMES[1] + NAMES[0] + b"\0\x16" + bytes(22))
        await until(lambda: a.counted("direct_batches") == 1)
    a.workers.stop()
    assert a.specials == [22]
    a.workers.start()
    with a.datapath.held():
        a.port.bridge.send(VNET + frame(b"read"))
        await until(lambda: a.counted("direct_batches") == 2)
    a.workers.stop()
    assert b.port.next_frame() == frame(b"read")


async def test_a_special_frame_reaches_the_event_handler_and_the_others_the_bridge(
    nodes: tuple[RouterOnLoopback, RouterOnLoopback],
) -> None:
    a, b = nodes
    heartbeat, plain, later = bytes(14) + bytes(8), frame(b"next to it"), frame(b"later")
    send_to(b, datagram(heartbeat, plain))
    send_to(b, datagram(later))
    await until(lambda: b.specials)
    assert [b.port.next_frame(), b.port.next_frame()] == [plain, later]
    assert (a.specials, b.specials) == ([], [22])
    assert b.counted("direct_handoffs") == 1
    assert passes_without_python(a, b)


async def test_more_records_than_a_batch_holds_all_arrive(
    nodes: tuple[RouterOnLoopback, RouterOnLoopback],
) -> None:
    _, b = nodes
    frames = [frame(number.to_bytes(2, "big")) for number in range(2100)]
    send_to(b, datagram(*frames))
    # the pair holds a few hundred
    await until(lambda: b.counted("delivered_frames") + b.counted("drop_port_busy") == len(frames))
    delivered = b.port.delivered()
    assert delivered == frames[: len(delivered)] != []
    assert b.counted("received_frames") == len(frames)


async def test_frames_wait_while_the_datapath_is_held(
    nodes: tuple[RouterOnLoopback, RouterOnLoopback],
) -> None:
    a, b = nodes
    with a.datapath.held():
        a.datapath.set_forwarder(0, 1, NAMES[1], "", 0)
        a.port.bridge.send(VNET + frame(b"patient"))
        await anyio.sleep(0.05)
        a.datapath.set_forwarder(0, 1, NAMES[1], "127.0.0.1", b.sock.port)
    assert b.port.next_frame() == frame(b"patient")


async def test_after_the_stop_frames_stay_in_the_port(
    nodes: tuple[RouterOnLoopback, RouterOnLoopback],
) -> None:
    a, b = nodes
    a.workers.stop()
    a.workers.restart()
    a.port.bridge.send(VNET + frame(b"late"))
    await anyio.sleep(0.05)
    assert b.port.delivered() == []
    a.workers.start()
    assert b.port.next_frame() == frame(b"late")


async def test_a_gone_port_is_reported_once_and_a_new_one_is_read(
    nodes: tuple[RouterOnLoopback, RouterOnLoopback],
) -> None:
    a, b = nodes
    a.port.close()
    a.workers.restart()
    await until(lambda: a.errors)
    await anyio.sleep(0.02)
    assert [str(err) for err in a.errors] == ["read from pair: Bad file descriptor"]
    a.port_ref.port = PairPort()
    a.workers.follow_check()
    assert passes_without_python(a, b)


@pytest.mark.root  # for the size of the socket's buffer
@pytest.mark.parametrize("limit", [1])
async def test_an_overloaded_socket_loses_long_datagrams_and_no_heartbeat(
    nodes: tuple[RouterOnLoopback, RouterOnLoopback],
) -> None:
    _, b = nodes
    sent = heartbeats = 0

    async def overload() -> bool:
        """Let the worker take few steps at a time, so that its socket stands for over 100 ms."""
        nonlocal sent, heartbeats
        for _ in range(100):
            with b.datapath.held():
                while sent - b.counted("received_datagrams") - b.counted("drop_overload") < 9000:
                    send_to(b, datagram(frame(bytes(500))), times=199)
                    send_to(b, datagram(bytes(22)))
                    sent, heartbeats = sent + 200, heartbeats + 1
                await anyio.sleep(0.006)
            time.sleep(0.0001)  # noqa: ASYNC251  the loop's timers are too coarse
            if b.counted("drop_overload"):
                return True
        return False

    await until(overload, "the worker sheds load")
    await until(lambda: len(b.specials) == heartbeats, "all heartbeats have arrived")
    assert b.sock.drops() == 0
