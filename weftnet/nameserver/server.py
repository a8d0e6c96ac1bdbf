"""The DNS server on one address, by UDP and TCP.

Datagrams are read until there are none, so a burst of queries costs one wake-up. Responses for the
network's names are sent at once; other queries go to the forwarder.
"""

from __future__ import annotations

import errno
import socket
from contextlib import suppress
from functools import partial
from typing import Final, Self

import anyio
from anyio.abc import SocketStream, TaskGroup

from weftnet.base.readiness import Readiness
from weftnet.nameserver.forwarder import DnsForwarder
from weftnet.nameserver.responder import Responder
from weftnet.nameserver.tcp import MessageStream

#: Datagrams after which other tasks have their turn.
BURST: Final = 64
#: The longest query that is read.
QUERY_LEN_MAX: Final = 4096
_RECEIVE_BUFFER: Final = 1 << 20
#: Limits of connections: how many there are, how long they may be idle, and their queries.
CONNECTIONS_MAX: Final = 256
IDLE_S: Final = 8.0
QUERIES_MAX: Final = 128

Address = tuple[str, int]


class DnsServer:
    """The server of one address; close it or use it as a context manager.

    Raises:
        OSError: the host lacks the address, or another server has the port.
    """

    def __init__(self, address: Address, responder: Responder, forwarder: DnsForwarder) -> None:
        self.address = address
        self._responder = responder
        self._forwarder = forwarder
        self._connections = anyio.CapacityLimiter(CONNECTIONS_MAX)
        #: Number of queries, and of those that went to other servers.
        self.queries = 0
        self.forwarded = 0
        self._udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._tcp = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            self._udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER)
            self._tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            self._udp.bind(address)
            self._tcp.bind(address)
            self._tcp.listen()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the port."""
        self._udp.close()
        self._tcp.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def run(self) -> None:
        """Serve queries until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._accept, tasks)
            with Readiness(self._udp.fileno()) as readiness:
                while True:
                    await anyio.wait_readable(readiness.fileno())
                    self._read(tasks)

    # --- UDP -------------------------------------------------------------------------------------

    def _read(self, tasks: TaskGroup) -> None:
        """Serve the queries that have arrived."""
        receive, send, cached = self._udp.recvfrom, self._udp.sendto, self._responder.cached
        for _ in range(BURST):
            try:
                query, client = receive(QUERY_LEN_MAX)
                self.queries += 1
                response = cached(query)
                if response is None:
                    response = self._responder.respond(query)
                if response is None:
                    self.forwarded += 1
                    if not self._forwarder.begin(query, partial(self._respond, client)):
                        tasks.start_soon(self._forward, query, client)
                elif response:
                    send(response, client)
            except BlockingIOError:
                return
            except OSError:
                continue  # a client that is gone, or unreachable

    async def _forward(self, query: bytes, client: Address) -> None:
        self._respond(client, await self._forwarder.forward(query, client[0]))

    def _respond(self, client: Address, response: bytes) -> None:
        with suppress(OSError):  # the client is gone, or this address
            self._udp.sendto(response, client)

    # --- TCP -------------------------------------------------------------------------------------

    async def _accept(self, tasks: TaskGroup) -> None:
        with Readiness(self._tcp.fileno()) as readiness:
            while True:
                await anyio.wait_readable(readiness.fileno())
                try:
                    client, address = self._tcp.accept()
                except OSError as err:
                    if err.errno in (errno.EMFILE, errno.ENFILE):
                        await anyio.sleep(1)
                    continue
                if self._connections.available_tokens:
                    tasks.start_soon(self._serve, client, address)
                else:
                    client.close()

    async def _serve(self, client: socket.socket, address: Address) -> None:
        """Serve the queries of one connection, one after the other."""
        client.setblocking(False)
        async with self._connections, await SocketStream.from_socket(client) as stream:
            messages = MessageStream(stream)
            with suppress(OSError, anyio.EndOfStream, anyio.BrokenResourceError):
                for _ in range(QUERIES_MAX):
                    with anyio.fail_after(IDLE_S):
                        query = await messages.receive()
                    self.queries += 1
                    response = self._responder.respond(query, tcp=True)
                    if response is None:
                        self.forwarded += 1
                        response = await self._forwarder.forward(query, address[0], tcp=True)
                    if not response:
                        return
                    await messages.send(response)
