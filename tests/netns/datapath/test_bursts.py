"""Tests of bursts of fragmented datagrams on a host's slow uplink, with frames over UDP and TCP."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import anyio
import pytest

from tests.netns.mesh.test_streams import block_udp, until_ping
from tests.netns.support import PASSWORD, counters, netns
from tests.waiting import until
from weftnet.lab.container import Container
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = [*netns(), pytest.mark.usefixtures("short_timers")]

PORT, GROUP, SIZE, SO_RCVBUFFORCE = 5000, "239.1.2.3", 60_000, 33
TRANSPORTS = pytest.mark.parametrize("by_tcp", [False, True], ids=["udp", "tcp"])


class Datagrams:
    """Numbered datagrams between two containers."""

    def __init__(self, source: Container, target: Container) -> None:
        self.sent, self.numbers = 0, []
        self.sender, self.receiver = (
            each.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
            for each in (source, target)
        )
        self.receiver.setblocking(False)
        self.receiver.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 32 << 20)
        self.receiver.bind(("", PORT))
        membership = socket.inet_aton(GROUP) + socket.inet_aton(target.ipv4)
        self.receiver.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
        interface = socket.inet_aton(source.ipv4)
        self.sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, interface)

    def send(self, address: str, count: int) -> None:
        for _ in range(count):
            self.sender.sendto(self.sent.to_bytes(4) + bytes(SIZE), (address, PORT))
            self.sent += 1

    def has_last(self) -> bool:
        with suppress(BlockingIOError):
            while True:
                self.numbers.append(int.from_bytes(self.receiver.recv(4)))
        return self.sent - 1 in self.numbers


@asynccontextmanager
async def slow_uplink(by_tcp: bool) -> AsyncIterator[tuple[Lab, Datagrams]]:
    async with Lab(2) as lab:
        one, other = lab.hosts
        if by_tcp:
            await block_udp(one, "input", "output")
        await lab.start_weft(password=PASSWORD, connect_timeout_s=None)
        await until_ping(one, other)
        fifo = ("root", "tbf", "rate", "20mbit", "burst", "32k", "limit", "800k")
        await one.run("tc", "qdisc", "add", "dev", one.uplink, *fifo)
        datagrams = Datagrams(*lab.containers)
        with datagrams.sender, datagrams.receiver:
            yield lab, datagrams


def incomplete_datagrams(host: Host) -> int:
    return int(host.read("/proc/thread-self/net/sockstat").split("FRAG: inuse ")[1].split()[0])


@TRANSPORTS
async def test_a_burst_that_is_longer_than_the_uplinks_queue_arrives_whole(by_tcp: bool) -> None:
    async with slow_uplink(by_tcp) as (lab, datagrams):
        for address in (GROUP, lab.containers[1].ipv4) * 2:
            datagrams.send(address, 18)
            await until(datagrams.has_last, f"the burst for {address} has arrived")
        assert datagrams.numbers == list(range(datagrams.sent))


@pytest.mark.daily
@TRANSPORTS
@pytest.mark.parametrize("to_group", [False, True], ids=["unicast", "multicast"])
async def test_an_overloading_sender_leaves_no_fragments_behind(
    by_tcp: bool, to_group: bool
) -> None:
    async with slow_uplink(by_tcp) as (lab, datagrams):
        address = GROUP if to_group else lab.containers[1].ipv4
        for _ in range(40):
            datagrams.send(address, 12)
            await anyio.sleep(0.1)

        async def arrives() -> bool:
            datagrams.send(address, 1)
            await anyio.sleep(0.2)
            return datagrams.has_last()

        await until(arrives, "the queue has drained")
        found = await counters(lab.hosts[0])
        assert found["drop_queue_delay"] > 0
        assert not found.get("drop_peer_busy")
        assert incomplete_datagrams(lab.hosts[1]) == incomplete_datagrams(lab.containers[1]) == 0
