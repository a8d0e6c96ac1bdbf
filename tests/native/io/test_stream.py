"""Tests of sending datagrams over real TCP sockets on loopback.

Ref: docs/protocol/paths.md#datagrams-on-a-stream.
"""

from __future__ import annotations

import errno
import select
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.native.batch_content import messages_of
from tests.native.io.streams import framed, read_datagram, tcp_pair
from tests.native.world import (
    BatchOutcome,
    DatapathHarness,
    captured_batch,
    datagram,
    forwarder_of,
    frame_of,
    name_of,
    record,
)
from weftnet.crypto.sealed import put_records
from weftnet.native import lib
from weftnet.native.datapath import Batch
from weftnet.native.sockets import sockets_to_c
from weftnet.native.streams import StreamTable

pytestmark = pytest.mark.native


class DatapathWithRealStreams(DatapathHarness):
    """A node with streams to the peers 1 and 2, whose ends are ``far``; it has no UDP socket."""

    def __init__(self, held: ExitStack) -> None:
        super().__init__()
        self.streams, self.far, self._held = StreamTable(self.datapath), {}, held
        for peer in (1, 2):
            self.learn(peer, peer)
            self.set_mtu(peer, 65_000)
            self.far[peer] = self.open(peer)

    def open(self, peer: int) -> socket.socket:
        near, far = tcp_pair()
        assert self.streams.open(forwarder_of(peer), near)
        self.streams.use(forwarder_of(peer), sends=True)
        return self._held.enter_context(far)

    def pack(self, *frames: bytes) -> Batch:
        batch = captured_batch(*frames)
        self.lookup(batch)
        lib.wn_encap(self.datapath.c, batch.c, self.now_s)
        return batch

    def send(self, batch: Batch) -> None:
        assert lib.wn_udp_send(self.datapath.c, batch.c, sockets_to_c({})) == lib.WN_OK

    def poll(self) -> BatchOutcome:
        assert select.select([self.streams], [], [], 10)[0]
        batch = Batch()
        self.streams.receive(self.datapath, batch)
        return self.ingress(batch)


@pytest.fixture
def node() -> Iterator[DatapathWithRealStreams]:
    with ExitStack() as held:
        yield DatapathWithRealStreams(held)


def from_peer(peer: int, frame: bytes) -> bytes:
    return framed(datagram(peer, record(peer, 0, frame)))


def test_each_datagram_of_a_message_gets_its_length(node: DatapathWithRealStreams) -> None:
    batch = node.pack(
        *(frame_of(9, 1, bytes([n]) * size) for n, size in enumerate((5000, 5000, 4000, 70)))
    )
    (message,) = messages_of(batch)
    node.send(batch)
    assert tuple(read_datagram(node.far[1]) for _ in range(3)) == message.datagrams
    assert node.counted()["sent_frames"] == 4


def test_datagrams_arrive_whole_and_in_order_however_many_one_read_has(
    node: DatapathWithRealStreams,
) -> None:
    frames = [frame_of(1, 9, n.to_bytes(2) * (n if n != 70 else 32_000)) for n in range(150)]
    data, found = b"".join(from_peer(1, frame) for frame in frames), []
    for piece in (data[:1], data[1:30_000], data[30_000:]):
        node.far[1].sendall(piece)
        found += node.poll().frames
    while len(found) < len(frames):
        found += node.poll().frames
    assert found == frames


@pytest.mark.parametrize(
    "data", [from_peer(2, frame_of(2, 9)), framed(b"")], ids=["other", "empty"]
)
def test_a_datagram_without_the_neighbours_name_ends_only_that_stream(
    node: DatapathWithRealStreams, data: bytes
) -> None:
    node.far[1].sendall(data)
    assert node.poll().frames == []
    assert [node.streams.error(forwarder_of(peer)) for peer in (1, 2)] == [errno.EPROTO, 0]
    assert not select.select([node.streams], [], [], 0)[0]


def test_a_stalled_stream_keeps_a_burst_and_probes_and_delays_no_other_peer(
    node: DatapathWithRealStreams,
) -> None:
    bulk, small = frame_of(9, 1, bytes(5000)), frame_of(9, 2)
    for _ in range(200):
        node.send(node.pack(*[bulk] * 10, small))
        assert read_datagram(node.far[2]).endswith(small)
    queued = 200 * 10 - node.drops()["drop_peer_busy"]
    assert queued * len(bulk) > 2_000_000
    probe, batch = record(0, 1, bytes(22)), Batch()
    put_records(node.datapath, batch, forwarder_of(1), probe, df=True)
    node.send(batch)
    expected = framed(datagram(0, record(0, 1, bulk))) * queued + framed(datagram(0, probe))
    found = b""
    while len(found) < len(expected):
        if node.streams in select.select([node.streams, node.far[1]], [], [], 10)[0]:
            node.poll()
        else:
            found += node.far[1].recv(1 << 20)
    assert found == expected


def test_nothing_passes_while_the_key_changes(node: DatapathWithRealStreams) -> None:
    node.datapath.set_forwarder(forwarder_of(1), 1, name_of(1), "", 0)
    node.far[1].sendall(from_peer(1, frame_of(1, 9)))
    assert (node.poll().frames, messages_of(node.pack(frame_of(9, 1)))) == ([], [])
    node.streams.use(forwarder_of(1), sends=True)
    node.send(node.pack(frame_of(9, 1)))
    assert read_datagram(node.far[1]), "a stream needs no UDP address"


def test_a_waiting_message_does_not_take_a_later_stream(node: DatapathWithRealStreams) -> None:
    batch = node.pack(frame_of(9, 1))
    node.open(1)
    node.send(batch)
    assert node.drops() == {"drop_send_error": 1}


def test_either_end_closes_a_stream(node: DatapathWithRealStreams) -> None:
    node.datapath.clear_forwarder(forwarder_of(1))
    assert node.far[1].recv(1) == b""
    node.far[2].close()
    node.poll()
    assert node.streams.error(forwarder_of(2)) == errno.ECONNRESET
