"""Checks of what containers can reach over IPv4 and IPv6, using sockets of this process."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import permutations

from tests.waiting import until
from weftnet.base.ip import Family, pack
from weftnet.lab.container import Container
from weftnet.lab.lab import Lab
from weftnet.lab.node import Node

GROUP = "ff05::7765"
_PORT = 7100
_STREAM_BYTES = 2_000_000


def transfer(client: Node, server: Node, address: str) -> str:
    """Send a stream to ``address`` and compare it; return the source that the server saw."""
    family, data = Family.of(address).af, os.urandom(_STREAM_BYTES)
    with (
        server.call(lambda: socket.create_server((address, _PORT), family=family)) as listener,
        client.call(lambda: socket.create_connection((address, _PORT), 20)) as sender,
        ThreadPoolExecutor(1) as pool,
    ):
        listener.settimeout(20)
        receiver, source = listener.accept()
        receiver.settimeout(20)
        pool.submit(sender.sendall, data)
        with receiver, receiver.makefile("rb") as stream:
            assert stream.read(len(data)) == data
    return str(source[0])


async def until_reaches(one: Container, address: str) -> None:
    async def replies() -> bool:
        return (await one.ping(address, count=1, wait_s=0.5)).ok

    await until(replies, f"{one.name} reaches {address}")


async def check_pairs(containers: Sequence[Container]) -> None:
    """Check ping and TCP between all containers, by all their addresses."""
    for one, other in permutations(containers, 2):
        for address in filter(None, (other.ipv4, other.ipv6)):
            await until_reaches(one, address)
            assert transfer(one, other, address) in (one.ipv4, one.ipv6)


def _join(container: Container) -> socket.socket:
    member = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    index = struct.pack("I", socket.if_nametoindex(container.interface))
    member.bind(("::", _PORT))
    member.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, pack(GROUP) + index)
    member.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, index)
    member.settimeout(10)
    return member


async def check_group(containers: Sequence[Container]) -> None:
    """Check that each container's datagram to a group reaches all, and once."""
    with ExitStack() as stack:
        members = [stack.enter_context(e.call(lambda e=e: _join(e))) for e in containers]
        for member in members:
            member.sendto(b"to all", (GROUP, _PORT))
        for member in members:
            sources = []
            with suppress(TimeoutError):
                sources.extend(member.recvfrom(16)[1][0] for _ in members)
                member.settimeout(0.1)
                sources.append(member.recvfrom(16)[1][0])
            assert sorted(sources) == sorted(each.ipv6 for each in containers), sources


def outside_server(lab: Lab) -> tuple[Node, str]:
    """Put a machine without a route to the overlay on the switch; return it and its address."""
    server, address = lab.new_node("outside"), "fd99::ffff"
    peer = f"name eth0 netns {server.namespace.net_path}"
    lab.switch.ip(f"link add outside type veth peer {peer}", "link set outside master sw0 up")
    server.ip(f"addr add {address}/64 dev eth0 nodad", "link set eth0 up")
    return server, address
