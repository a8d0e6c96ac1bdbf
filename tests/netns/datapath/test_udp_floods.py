"""Tests that a UDP flow is neither reordered nor lost while it moves between kernel and router.

Ref: docs/design/datapath.md, "Floods of UDP".
"""

from __future__ import annotations

import os
import signal
import socket
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress

import pytest

from tests.netns.support import netns, proc_file
from tests.scheduling import on_a_whole_cpu
from tests.waiting import until
from weftnet.lab.lab import Lab

pytestmark = [*netns(), pytest.mark.alone, pytest.mark.daily]

_SO_RCVBUFFORCE = 33
_PORT = 5004
_FRAME_S = 0.033
#: Lengths of datagrams; the longest are fragmented.
KEY_FRAME = (*[1200] * 200, 20_000, 90)
FRAME = (1200, 4000, 1200, 90)
BATCH = (200,) * 200


class NumberedFlow:
    """Numbered datagrams from one host's container to the other's."""

    def __init__(self, lab: Lab, sender: socket.socket, receiver: socket.socket) -> None:
        self.hosts = lab.hosts
        self.sender, self.receiver = sender, receiver
        self.sent = 0
        (self._router,) = lab.hosts[0].pids("router")
        self._received: list[int] = []

    def send(self, lengths: Iterable[int]) -> None:
        for length in lengths:
            self.sender.send(self.sent.to_bytes(length, "little"))
            self.sent += 1

    def count_sent(self, device: str) -> int:
        """Return the packets that a device of the first host has sent, without a thread's delay."""
        counters = proc_file(self._router, "net/dev").split(f"{device}:".encode())[1]
        return int(counters.split()[9])

    def takes_vxlan(self, lengths: tuple[int, ...]) -> bool:
        """Send datagrams; return whether the VXLAN device got as many packets."""
        before = self.count_sent("vethwe-vx6784")
        self.send(lengths)
        return self.count_sent("vethwe-vx6784") - before >= len(lengths)

    async def check_arrivals(self) -> None:
        def is_complete() -> bool:
            with suppress(BlockingIOError):
                while True:
                    self._received.append(int.from_bytes(self.receiver.recv(4), "little"))
            return len(self._received) >= self.sent

        await until(is_complete, "all datagrams arrive")
        assert self._received == list(range(self.sent))


@pytest.fixture
async def flow() -> AsyncIterator[NumberedFlow]:
    async with Lab(2) as lab:
        await lab.start_weft()
        await lab.converged(overlay="fastdp")
        one, other = lab.containers
        assert (await one.ping(other)).ok
        with (
            one.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as sender,
            other.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as receiver,
        ):
            receiver.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 1 << 27)
            receiver.bind((other.ipv4, _PORT))
            receiver.setblocking(False)
            sender.connect((other.ipv4, _PORT))
            yield NumberedFlow(lab, sender, receiver)


def _play_around_a_flood(flow: NumberedFlow) -> None:
    for lengths in (KEY_FRAME, FRAME, FRAME) * 3:
        assert flow.takes_vxlan(lengths)
        time.sleep(_FRAME_S)
    assert not all(flow.takes_vxlan(BATCH) for _ in range(200))
    (router,) = flow.hosts[1].pids("router")
    os.kill(router, signal.SIGSTOP)  # whatever took the kernel's path now would overtake
    try:
        for lengths in (FRAME, KEY_FRAME, FRAME):
            time.sleep(_FRAME_S)
            flow.send(lengths)
    finally:
        os.kill(router, signal.SIGCONT)
    time.sleep(0.5)
    assert flow.takes_vxlan(KEY_FRAME)


async def test_video_keeps_its_order_before_and_after_a_flood(flow: NumberedFlow) -> None:
    with on_a_whole_cpu():
        _play_around_a_flood(flow)
    await flow.check_arrivals()


async def test_a_cached_flow_stays_in_the_kernel(flow: NumberedFlow) -> None:
    host = flow.hosts[0]

    def exchange(lengths: Iterable[int]) -> None:
        flow.receiver.sendto(b"ack", flow.sender.getsockname())
        flow.send(lengths)

    async def count_cached() -> int:
        for _ in range(20):
            exchange([200])
        return int((await host.report())["FlowCache"]["Packets"])

    await until(count_cached, "the flow is cached")
    before = flow.count_sent("vethwe-bridge")
    with on_a_whole_cpu():
        for _ in range(100):
            exchange(BATCH)
    await flow.check_arrivals()
    assert flow.count_sent("vethwe-bridge") - before < len(BATCH)
