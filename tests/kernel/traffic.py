"""Helpers that send traffic between containers at the pace of a slow kernel.

The sockets of both ends belong to this process. It sends the next datagrams only after it knows the
outcome of the previous ones.
"""

from __future__ import annotations

import asyncio
import random
import socket
import time
from typing import Final

import anyio

from weftnet.lab.container import Container

_PORT: Final = 5000
_SO_RCVBUFFORCE: Final = 33
#: UDP_SEGMENT: the kernel cuts what is written into datagrams of this many bytes.
_UDP_SEGMENT: Final = 103
_TCP_TIMEOUT_S: Final = 120.0
_LOST_AFTER_S: Final = 1.0


async def tcp_arrives(
    source: Container, target: Container, address: str | None = None, length: int = 1_000_000
) -> None:
    """Send ``length`` bytes over a connection; they must arrive whole, however long it takes."""
    address = address or target.ipv4
    loop = asyncio.get_running_loop()
    data = random.Random(length).randbytes(length)
    got = bytearray()

    async def send(sender: socket.socket) -> None:
        await loop.sock_connect(sender, (address, _PORT))
        await loop.sock_sendall(sender, data)
        sender.shutdown(socket.SHUT_WR)

    with (
        target.call(lambda: socket.create_server(("", _PORT))) as listener,
        source.call(socket.socket) as sender,
    ):
        listener.setblocking(False)
        sender.setblocking(False)
        with anyio.move_on_after(_TCP_TIMEOUT_S):
            async with anyio.create_task_group() as group:
                group.start_soon(send, sender)
                receiver, _ = await loop.sock_accept(listener)
                with receiver:
                    while piece := await loop.sock_recv(receiver, 1 << 18):
                        got += piece
    assert len(got) == length, f"{len(got)} of {length} bytes arrived at {target.name}"
    assert got == data, f"{target.name} got other bytes than were sent"


class Datagrams:
    """Numbered UDP datagrams of ``size`` bytes from one container to another."""

    def __init__(self, source: Container, target: Container, size: int) -> None:
        self._size = size
        self._receiver = target.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        self._receiver.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 4 << 20)
        self._receiver.bind(("", _PORT))
        self._sender = source.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        self._sender.connect((target.ipv4, _PORT))
        self._missing: set[bytes] = set()
        self.sent = 0

    def _next(self) -> bytes:
        self.sent += 1
        datagram = self.sent.to_bytes(4, "big") * (self._size // 4)
        self._missing.add(datagram)
        return datagram

    def _receive(self, wait_s: float) -> bool:
        self._receiver.settimeout(max(wait_s, 1e-6))
        try:
            self._missing.discard(self._receiver.recv(65535))
        except TimeoutError:
            return False
        return True

    def send(self, count: int, *, gso_batch: bool = False) -> None:
        """Send ``count`` datagrams at once, as a ``gso_batch`` by one call; take what arrives."""
        datagrams = [self._next() for _ in range(count)]
        if gso_batch:
            self._sender.setsockopt(socket.IPPROTO_UDP, _UDP_SEGMENT, self._size)
            self._sender.send(b"".join(datagrams))
            self._sender.setsockopt(socket.IPPROTO_UDP, _UDP_SEGMENT, 0)
        else:
            for datagram in datagrams:
                self._sender.send(datagram)
        while not self._missing.isdisjoint(datagrams) and self._receive(_LOST_AFTER_S):
            pass

    def stream(self, per_second: float, count: int) -> None:
        """Send ``count`` datagrams at a steady pace, or as fast as the kernel can."""
        due = time.monotonic()
        for _ in range(count):
            due = max(due + 1 / per_second, time.monotonic() - 10 / per_second)
            while (left := due - time.monotonic()) > 0:
                self._receive(left)
            self._sender.send(self._next())
        while self._missing and self._receive(_LOST_AFTER_S):
            pass

    def lost(self) -> int:
        """Close both ends; how many datagrams never arrived, or not as they were sent."""
        self._sender.close()
        self._receiver.close()
        return len(self._missing)
