"""Tests of the sleeve socket: send errors, waiting for buffer space, and drops in the kernel."""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator

import anyio
import pytest

from tests.native.io.batches import SleeveSocketPair, free_port, prepared, towards
from tests.native.world import DatapathHarness, datagram, frame_of, record
from weftnet.base.ip import Family
from weftnet.native import lib
from weftnet.native.datapath import Batch
from weftnet.router.pipeline.stages import DatagramSocket
from weftnet.router.pipeline.udp import SleeveSocket

THEIRS = 11


@pytest.fixture
def sleeve() -> Iterator[SleeveSocket]:
    opened = SleeveSocket("127.0.0.1", free_port(), 1 << 20)
    yield opened
    opened.close()


def test_there_and_back(sleeve: SleeveSocket) -> None:
    as_stage: DatagramSocket = sleeve
    world, other = towards(SleeveSocketPair(-1, -1, sleeve.port)), DatapathHarness(2, us=1)
    assert as_stage.send(world.datapath, prepared(world, frame_of(1, THEIRS)))
    batch = Batch()
    assert sleeve.receivers[Family.IPV4].receive(other.datapath, batch) == 1
    assert other.ingress(batch).frames == [frame_of(1, THEIRS)]
    assert sleeve.receivers[Family.IPV4].receive(other.datapath, batch) == 0


def test_the_descriptor_to_poll_is_the_one_that_receives(sleeve: SleeveSocket) -> None:
    df, frag = sleeve.pairs[Family.IPV4]
    assert sleeve.receivers[Family.IPV4].fileno() == frag != df


@pytest.mark.anyio
async def test_an_idle_socket_is_writable(sleeve: SleeveSocket) -> None:
    with anyio.fail_after(2):
        await sleeve.writable()


def test_drops_of_the_kernel_are_counted() -> None:
    opened = SleeveSocket("127.0.0.1", free_port(), 1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as peer:
        for _ in range(50):
            peer.sendto(datagram(1, record(1, 0, bytes(1000))), ("127.0.0.1", opened.port))
        assert 0 < opened.drops() < 50
    opened.close()


def test_a_closed_socket_receives_nothing_and_sends_nothing(sleeve: SleeveSocket) -> None:
    closed = SleeveSocket("127.0.0.1", free_port(), 65536)
    closed.close()
    world = towards(SleeveSocketPair(-1, -1, sleeve.port))
    batch = prepared(world, frame_of(1, THEIRS))
    received = Batch()
    assert closed.receivers[Family.IPV4].receive(world.datapath, received) < 0
    assert received.errno == errno.EBADF
    assert closed.send(world.datapath, batch)
    (event,) = batch.events()
    assert event.kind == lib.WN_EVENT_SEND_ERROR
    assert world.drops() == {"drop_send_error": 1}
