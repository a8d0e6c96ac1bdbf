"""Tests of long packets whose senders cannot be notified of a narrow path, such as multicast.

Ref: docs/protocol/sleeve.md#sending-frames, docs/protocol/sleeve.md#mtu-of-a-path.
"""

from __future__ import annotations

import socket
import struct
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.lab.vlan import add_vlan
from tests.netns.support import TcpFlow, counters, drop_fragments, netns, send
from tests.waiting import until
from weftnet.lab.container import Container
from weftnet.lab.lab import Lab

pytestmark = netns()

GROUP4, GROUP6, PORT = "239.1.2.3", "ff05::1:2:3", 5000
#: UDP_SEGMENT: the kernel cuts what is written into datagrams of this many bytes.
_UDP_SEGMENT = 103


def _receiver(container: Container, group: str) -> socket.socket:
    """Open a socket that has joined the multicast group."""

    def listen() -> socket.socket:
        index = socket.if_nametoindex(container.interface)
        if group == GROUP6:
            receiver = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
            member = socket.inet_pton(socket.AF_INET6, group) + struct.pack("=I", index)
            receiver.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, member)
        else:
            receiver = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            member = socket.inet_aton(group) + struct.pack("=4xI", index)
            receiver.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, member)
        receiver.setblocking(False)
        receiver.bind(("", PORT))
        return receiver

    return container.call(listen)


def _sender(container: Container, group: str) -> socket.socket:
    """Open a socket that sends to the multicast group by the container's interface."""

    def make() -> socket.socket:
        index = socket.if_nametoindex(container.interface)
        if group == GROUP6:
            sender = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
            sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, index)
        else:
            sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            interface = struct.pack("=8xI", index)
            sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, interface)
        return sender

    return container.call(make)


async def _arrives(receiver: socket.socket, data: bytes) -> None:
    def there() -> bool:
        try:
            return receiver.recv(65535) == data
        except BlockingIOError:
            return False

    await until(there, f"{len(data)} bytes of multicast arrive")


@pytest.mark.daily
@pytest.mark.parametrize("overlay", ["fastdp", "sleeve"])
@pytest.mark.parametrize(
    "fragments",
    [True, False],
    ids=["fragments", "no-fragments"],
)
async def test_multicast_of_every_size_reaches_a_narrower_host(
    overlay: str, *, fragments: bool
) -> None:
    async with Lab(3) as lab:
        lab.hosts[2].set_underlay_mtu(1400)
        if not fragments:
            await drop_fragments(lab)
        await lab.start_weft(*(["--no-fastdp"] if overlay == "sleeve" else []))
        await lab.converged(overlay=overlay)

        async def narrowed() -> bool:
            paths = (await lab.hosts[0].report())["Forwarders"]
            return any(0 < each["MTU"] < 1400 for each in paths)

        # No ICMP error reports this path, so long packets are lost until the search has ended.
        await until(narrowed, "the sender's host has found the narrow path")
        first, second, third = lab.containers
        assert (second.mtu("eth0"), third.mtu("eth0")) == (1438, 1338)
        for group in (GROUP4, GROUP6):
            with ExitStack() as stack:
                receivers = [stack.enter_context(_receiver(end, group)) for end in (second, third)]
                sender = stack.enter_context(_sender(first, group))
                for size in (100, 1290, 1300, 1350, 1390, 5000, 20_000):
                    data = bytes(number % 251 for number in range(size))
                    sender.sendto(data, (group, PORT))
                    for receiver in receivers:
                        await _arrives(receiver, data)
                sender.setsockopt(socket.IPPROTO_UDP, _UDP_SEGMENT, 1350)
                gso_batch = [bytes([number]) * 1350 for number in range(10)]
                sender.sendto(b"".join(gso_batch), (group, PORT))
                for receiver in receivers:
                    for data in gso_batch:
                        await _arrives(receiver, data)


async def test_vlans_work_where_fragments_get_lost(stream_tool: Path) -> None:
    """Full packets of VLAN interfaces are 4 bytes too long, because their MTU ignores the tag."""
    async with Lab(2) as lab:
        await drop_fragments(lab)
        await lab.start_weft()
        # The kernel may forward the ping of start_weft() before the routers have their routes.
        # The packets below are too long for the kernel's path, so they need those routes.
        await lab.converged()
        one, other = lab.containers
        for number, container in enumerate((one, other), 1):
            name = add_vlan(container, 7, f"10.7.0.{number}/24", f"fd07::{number}/64")
            assert container.mtu(name) == one.mtu("eth0") == 1438
        assert (await one.ping("10.7.0.2", size=5000, dont_fragment=False)).received == 3
        for address in ("10.7.0.2", "fd07::2"):
            sent = await send(stream_tool, TcpFlow(one, other, address, bytes_=5_000_000), 20.0)
            assert sent.bytes == 5_000_000
        assert (await counters(lab.hosts[0]))["too_big_answers"] >= 2


@pytest.mark.daily
async def test_status_names_a_path_too_narrow_for_tcp() -> None:
    async with Lab(2) as lab:
        first, second = lab.hosts
        first.ip(f"route add {second.address}/32 dev eth0 mtu lock 100")
        await lab.start_weft()

        async def named() -> bool:
            text = await first.weft_status("connections")
            return 'degraded="path MTU 100 is too small for TCP' in text

        await until(named, "status says so")
