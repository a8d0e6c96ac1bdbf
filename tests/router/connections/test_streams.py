"""Tests of the router's side of a TCP stream for frames.

Ref: docs/protocol/paths.md#the-end-of-a-stream.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from tests.native.io.streams import tcp_pair
from tests.router.fakes import FakeSocket, new_table
from tests.router.tables import P1, US, apply
from weftnet.contract.ipc import ConnectionSpec, OverlayMessage, PeerSpec, Snapshot, ToControl
from weftnet.contract.overlays import (
    SLEEVE,
    STREAM_CLOSED,
    STREAM_LEAVE,
    STREAM_LOST,
    STREAM_OPEN,
    STREAM_RETIRE,
    TCP,
    LinkState,
)
from weftnet.crypto.sealed import SealedBox
from weftnet.native.datapath import Datapath
from weftnet.router.connections.connections import SleeveConnections
from weftnet.router.connections.forwarder import SLOW_HEARTBEAT_S, Forwarder, SendSpecial, State
from weftnet.router.connections.streams import LINGER_S, PROBE_S, STALLED_S

DIALLED = ConnectionSpec(
    P1,
    "192.0.2.2",
    6783,
    77,
    conn=1,
    heard_us=True,
    streams=True,
    echoes=True,
    cipher="secretbox",
    key=bytes(32),
)
NEXT = replace(DIALLED, conn=2, key=bytes(range(32)))


class RouterWithRealStream:
    """A router whose one neighbour has a stream, with ``far`` as its other end."""

    def __init__(self, near: socket.socket, far: socket.socket) -> None:
        self.datapath, self.far, self.now = Datapath(), far, time.monotonic()
        self.table = new_table(self.datapath)
        self.said: list[ToControl] = []
        self.connections = SleeveConnections(
            self.datapath,
            self.table,
            FakeSocket(),
            SealedBox(self.datapath),
            self.said.append,
            lambda *_: 1500,
        )
        self.streams = self.connections.streams
        self.connect(DIALLED)
        self.streams.open(P1, DIALLED.conn, near, self.now)

    def connect(self, connection: ConnectionSpec) -> None:
        apply(self.table, Snapshot(1, US, "us", (PeerSpec(P1, "one"),), (connection,)), 0.0)
        self.connections.update(is_snapshot=False)

    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.streams.timeout(P1, self.now)

    def kinds(self, overlay: str = TCP) -> list[int]:
        return [
            each.kind
            for each in self.said
            if isinstance(each, OverlayMessage) and each.overlay == overlay
        ]


@pytest.fixture
def node() -> Iterator[RouterWithRealStream]:
    near, far = tcp_pair()
    with far:
        yield RouterWithRealStream(near, far)


def test_only_three_responses_in_a_row_lead_back_to_udp(node: RouterWithRealStream) -> None:
    node.connections.liveness.hold(0, 0)  # so that the stream is not stalled
    for responses in (5, 1, 0, 1, 1, 1):
        assert node.kinds() == [STREAM_OPEN]
        node.wait(PROBE_S)
        for _ in range(responses):
            node.streams.udp_heartbeat(P1, node.now)
    assert (node.kinds(SLEEVE), node.datapath.forwarder_stats(0).mtu) == ([STREAM_LEAVE], 1414)
    assert P1 in node.streams
    node.wait(LINGER_S)
    assert (node.far.recv(1), node.kinds()) == (b"", [STREAM_OPEN, STREAM_CLOSED])


def test_a_retired_stream_leaves_the_routes_before_it_closes(node: RouterWithRealStream) -> None:
    node.streams.control(P1, STREAM_RETIRE, node.now)
    node.wait(LINGER_S / 2)
    assert (node.connections.liveness.state(0), P1 in node.streams) == (LinkState.HELD, True)
    node.wait(LINGER_S)
    assert node.far.recv(1) == b""


def test_a_stream_without_responses_is_lost(node: RouterWithRealStream) -> None:
    node.wait(STALLED_S)
    assert (node.far.recv(1), node.kinds()) == (b"", [STREAM_OPEN, STREAM_LOST])


def test_the_next_connection_continues_the_stream(node: RouterWithRealStream) -> None:
    node.connect(NEXT)
    assert OverlayMessage(P1, NEXT.conn, STREAM_OPEN, overlay=TCP) in node.said


@pytest.mark.parametrize(
    "fields",
    [
        {"streams": False},
        {"key": DIALLED.key},
        {"cipher": "none", "key": b"", "trusted": ("192.0.2.0/24",)},
    ],
    ids=["turned off", "key refused", "not trusted"],
)
def test_a_connection_that_forbids_a_stream_neither_keeps_nor_takes_one(
    node: RouterWithRealStream, fields
) -> None:
    node.connect(replace(DIALLED, conn=3, key=b"k" * 32))
    node.connect(replace(NEXT, **fields))
    assert node.far.recv(1) == b""
    near, far = tcp_pair()
    with far:
        node.streams.open(P1, NEXT.conn, near, node.now)
        assert far.recv(1) == b""


def test_a_connection_on_standby_waits_for_udp_with_slow_heartbeats() -> None:
    forwarder = Forwarder(77, 62, 0.0, addr="192.0.2.2", port=6783)
    forwarder.set_standby(0.0, on=True)
    while (now := forwarder.deadline) is not None and now < 100 * SLOW_HEARTBEAT_S:
        forwarder.timeout(now)
    assert forwarder.state is State.PENDING
    assert sum(isinstance(each, SendSpecial) for each in forwarder.take_actions()) == 100


@pytest.mark.parametrize(
    ("source", "remote", "continues"),
    [
        ("192.0.2.1", "192.0.2.2", True),
        ("198.51.100.1", "192.0.2.2", False),
        ("192.0.2.1", "198.51.100.2", False),
    ],
)
def test_a_connection_between_other_addresses_ends_the_stream(
    node: RouterWithRealStream, source: str, remote: str, continues: bool
) -> None:
    node.connect(replace(NEXT, source="192.0.2.1", remote="192.0.2.2"))
    assert P1 in node.streams, "the first connection has named no addresses"
    node.connect(replace(NEXT, conn=3, key=bytes(range(1, 33)), source=source, remote=remote))
    assert (P1 in node.streams) == continues
