"""Fake upstream DNS servers on loopback, which respond, refuse or stay silent."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import anyio
import dns.flags
import dns.message
import dns.rcode
import dns.rrset

PORT = 5399


def answer(query: bytes, address: str = "192.0.2.7") -> bytes:
    """Return the reply of a server that knows one address for every name."""
    asked = dns.message.from_wire(query)
    made = dns.message.make_response(asked, recursion_available=True)
    made.answer = [dns.rrset.from_text(asked.question[0].name, 60, "IN", "A", address)]
    return made.to_wire()


def refuse(query: bytes, rcode: dns.rcode.Rcode = dns.rcode.SERVFAIL) -> bytes:
    """Return the reply of a server that fails."""
    made = dns.message.make_response(dns.message.from_wire(query))
    made.set_rcode(rcode)
    return made.to_wire()


@dataclass
class Upstream:
    """A server at ``address``; ``reply`` builds its responses, None for silence."""

    address: str
    reply: Callable[[bytes], Awaitable[bytes | None]]
    queries: list[bytes] = field(default_factory=list)


async def knows(query: bytes) -> bytes | None:
    """Answer every name."""
    return answer(query)


async def is_silent(_: bytes) -> bytes | None:
    """Answer nothing."""
    return None


@asynccontextmanager
async def upstream(
    address: str, reply: Callable[[bytes], Awaitable[bytes | None]] = knows, port: int = PORT
) -> AsyncIterator[Upstream]:
    """Run a server by UDP and TCP."""
    server = Upstream(address, reply)
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp,
        socket.socket(socket.AF_INET, socket.SOCK_STREAM) as tcp,
    ):
        for each in (udp, tcp):
            each.setblocking(False)
            each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            each.bind((address, port))
        tcp.listen()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(_datagrams, server, udp)
            tasks.start_soon(_streams, server, tcp)
            yield server
            tasks.cancel_scope.cancel()


async def _datagrams(server: Upstream, udp: socket.socket) -> None:
    async def one(query: bytes, client: tuple[str, int]) -> None:
        server.queries.append(query)
        if (data := await server.reply(query)) is not None:
            udp.sendto(data, client)

    async with anyio.create_task_group() as tasks:
        while True:
            await anyio.wait_readable(udp)
            tasks.start_soon(one, *udp.recvfrom(4096))


async def _streams(server: Upstream, tcp: socket.socket) -> None:
    while True:
        await anyio.wait_readable(tcp)
        client, _ = tcp.accept()
        client.setblocking(False)
        with client:
            await anyio.wait_readable(client)
            query = client.recv(4096)[2:]
            server.queries.append(query)
            if (data := await server.reply(query)) is not None:
                client.send(len(data).to_bytes(2, "big") + data)
