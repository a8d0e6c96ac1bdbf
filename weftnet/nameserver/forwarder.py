"""The forwarder sends DNS queries for external names to the host's resolvers.

:mod:`weftnet.nameserver.exchange` decides which server to query, and when to stop.

Each query has its own task, and its own socket for each server. So an attacker who wants to spoof a
response has to guess both the port and the query's id.

The host's resolver may in turn use this node as its server. A query for an external name would then
loop for ever. A query that arrives while an equal one is in flight suggests such a loop, but it may
also come from another program. To find out, the forwarder sends each resolver a *probe*, which is a
query for a random name. If a probe comes back to this node, its resolver forms a loop. Queries that
come back then get SERVFAIL. The resolver stays in use, since it may send back only some zones.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final

import anyio
import dns.rcode

from weftnet.base.log import kv
from weftnet.base.readiness import wait_readable
from weftnet.base.trigger import Trigger
from weftnet.nameserver.clients import Clients
from weftnet.nameserver.exchange import UpstreamExchange, question_of
from weftnet.nameserver.resolvers import HostResolvers
from weftnet.nameserver.responder import TCP_LEN_MAX, error_response
from weftnet.nameserver.tcp import MessageStream

PORT: Final = 53
#: Seconds for which a server that did not respond is tried after all other servers.
SILENT_S: Final = 30.0

log = logging.getLogger(__name__)

#: Time for which a loop counts as present after its probe has come back.
LOOP_S: Final = 60.0
#: Maximum time to wait for a probe to come back.
PROBE_S: Final = 0.5
#: Minimum interval between two tests for a loop.
TEST_S: Final = 5.0
_HEADER: Final = b"\1\0\0\1\0\0\0\0\0\0"
_RANDOM_LEN: Final = 8

Send = Callable[[str, bytes], Awaitable[object]]


class DnsForwarder:
    """The forwarder of queries to the host's resolvers, which listen on ``port``.

    ``is_ours`` returns whether this node itself serves DNS on an address.
    """

    def __init__(
        self,
        resolvers: HostResolvers,
        is_ours: Callable[[str], bool],
        clients: Clients,
        timeout_s: float,
        port: int = PORT,
        *,
        upstream_of: Callable[[str], tuple[str, ...]] | None = None,
    ) -> None:
        self.loops = LoopDetector(self._probe)
        #: Number of queries that ended with SERVFAIL.
        self.unanswered = 0
        #: Returns the servers that a client's runtime has configured in place of the host's.
        self._upstream_of = upstream_of
        self._resolvers = resolvers
        self._is_ours = is_ours
        self._clients = clients
        self._timeout_s = timeout_s
        self._port = port
        self._pending: Counter[bytes] = Counter()
        self._silent_until: dict[str, float] = {}

    def servers(self, client: str = "") -> list[str]:
        """Return the servers to query, the best first."""
        now = time.monotonic()
        of_client = self._upstream_of(client) if client and self._upstream_of else ()
        found = [
            server
            for server in of_client or self._resolvers.read(now).servers
            if not self._is_ours(server)
        ]
        return sorted(found, key=lambda server: self._silent_until.get(server, now) > now)

    async def forward(self, query: bytes, client: str, *, tcp: bool = False) -> bytes:
        """Forward the query of ``client``; return a response within the timeout."""
        question = question_of(query)
        if self.loops.is_probe(question):
            return error_response(query, dns.rcode.SERVFAIL)
        servers = self.servers(client)
        is_back = question in self._pending and (client in servers or self._is_ours(client))
        if is_back and await self.loops.test(question, servers):
            return error_response(query, dns.rcode.SERVFAIL)
        if not self._clients.take(client, len(servers)):
            return error_response(query, dns.rcode.SERVFAIL)
        exchange = UpstreamExchange(query, servers, time.monotonic(), self._timeout_s)
        self._pending[question] += 1
        try:
            response = await _Attempts(exchange, query, self._port).run(tcp=tcp)
        finally:
            self._clients.release(client, len(servers))
            self._pending[question] -= 1
            if not self._pending[question]:
                del self._pending[question]
        for server in exchange.silent:
            self._silent_until[server] = time.monotonic() + SILENT_S
        self.unanswered += response[3] & 15 == dns.rcode.SERVFAIL
        return response

    async def _probe(self, server: str, query: bytes) -> None:
        with suppress(OSError), connect(server, self._port) as sock:
            sock.send(query)
            await wait_readable(sock.fileno())


class _Attempts:
    """The sockets of one query, which is sent to the servers that ``exchange`` chooses.

    UDP sockets are read by callbacks of the event loop. A further task for each server, as with
    TCP, would double the latency.
    """

    def __init__(self, exchange: UpstreamExchange, query: bytes, port: int) -> None:
        self._exchange = exchange
        #: A repetition keeps its id, so that a late response to the first attempt counts.
        self._query = secrets.token_bytes(2) + query[2:]
        self._port = port
        self._progress = Trigger()
        self._sockets: dict[str, socket.socket] = {}
        self._connected: set[str] = set()

    async def run(self, *, tcp: bool) -> bytes:
        """Return the response for the client."""
        if not tcp:
            try:
                return await self._drive(self._send_datagram)
            finally:
                # The caller sends the response first, since closing a socket takes a while.
                for server in self._sockets:
                    asyncio.get_running_loop().call_soon(self._close, server)
        async with anyio.create_task_group() as tasks:
            response = await self._drive(lambda server: tasks.start_soon(self._ask_by_tcp, server))
            tasks.cancel_scope.cancel()
        return response

    async def _drive(self, send: Callable[[str], object]) -> bytes:
        exchange = self._exchange
        while exchange.response is None:
            if (server := exchange.next_server(time.monotonic())) is not None:
                send(server)
            await self._progress.wait(exchange.due - time.monotonic())
        return exchange.response

    def _handle(self, server: str, response: bytes | None) -> None:
        """Pass a server's response to the exchange; None means that the server is unreachable."""
        if response is None:
            self._exchange.failed(server, time.monotonic())
        elif response[:2] == self._query[:2]:
            self._exchange.handle_response(server, response, time.monotonic())
        self._progress.set()

    def _send_datagram(self, server: str) -> None:
        try:
            if (sock := self._sockets.get(server)) is None:
                sock = self._sockets[server] = connect(server, self._port)
            sock.send(self._query)
            asyncio.get_running_loop().add_reader(sock.fileno(), self._receive_datagram, server)
        except OSError:
            self._handle(server, None)

    def _receive_datagram(self, server: str) -> None:
        try:
            self._handle(server, self._sockets[server].recv(TCP_LEN_MAX))
        except BlockingIOError:
            pass
        except OSError:
            self._close(server)  # uvloop stops watching a socket that has reported an error.
            self._handle(server, None)

    def _close(self, server: str) -> None:
        if (sock := self._sockets.pop(server, None)) is not None:
            asyncio.get_running_loop().remove_reader(sock.fileno())
            sock.close()

    async def _ask_by_tcp(self, server: str) -> None:
        """Query a server, unless an earlier connection still waits for its response."""
        if server in self._connected:
            return
        self._connected.add(server)
        response = None
        with suppress(OSError, anyio.EndOfStream, anyio.BrokenResourceError):
            async with await anyio.connect_tcp(server, self._port) as stream:
                messages = MessageStream(stream)
                await messages.send(self._query)
                response = await messages.receive()
        self._connected.remove(server)
        self._handle(server, response)


def connect(server: str, port: int) -> socket.socket:
    """Return a UDP socket that is connected to a server, given by its address.

    Raises:
        OSError: there is no route, or this process has too many files open.
    """
    family = socket.AF_INET6 if ":" in server else socket.AF_INET
    host, _, zone = server.partition("%")
    scope = (0, socket.if_nametoindex(zone)) if zone else ()
    sock = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        sock.connect((host, port, *scope))
    except BaseException:  # Close the socket on any error, since the caller does not get it.
        sock.close()
        raise
    return sock


class LoopDetector:
    """The test for forwarding loops. ``send`` queries one resolver and waits for its response."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._until: dict[str, float] = {}
        self._probes: dict[bytes, str] = {}
        self._test_at = float("-inf")

    def looping(self) -> list[str]:
        """Return the resolvers that form a loop."""
        now = time.monotonic()
        self._until = {server: until for server, until in self._until.items() if until > now}
        return list(self._until)

    def is_probe(self, question: bytes) -> bool:
        """Return whether ``question`` belongs to a probe, and record the loop if it does."""
        if (server := self._probes.pop(question, None)) is None:
            return False
        if server not in self.looping():
            log.warning(
                "forwarding loop: a resolver of this host queries this node", extra=kv(addr=server)
            )
        self._until[server] = time.monotonic() + LOOP_S
        return True

    async def test(self, question: bytes, servers: Iterable[str]) -> bool:
        """Test ``servers`` because a query has come back; return whether one forms a loop."""
        now = time.monotonic()
        if now >= self._test_at:
            self._test_at = now + TEST_S
            with anyio.move_on_after(PROBE_S):
                async with anyio.create_task_group() as tasks:
                    for server in servers:
                        tasks.start_soon(self._probe, server, question)
        return bool(self.looping())

    async def _probe(self, server: str, question: bytes) -> None:
        # Replace only the first label, because a resolver may choose its server by the domain.
        label = secrets.token_hex(_RANDOM_LEN).encode()
        probe = bytes((len(label),)) + label + question[1 + question[0] :]
        self._probes[probe] = server
        try:
            await self._send(server, secrets.token_bytes(2) + _HEADER + probe)
        finally:
            self._probes.pop(probe, None)
