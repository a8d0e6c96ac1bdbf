"""The forwarder sends DNS queries for external names to the host's resolvers.

:mod:`weftnet.nameserver.exchange` decides which server to query, and when to stop.

One task handles all UDP queries. Each query has its own sockets, so an attacker who wants to spoof
a response has to guess both the port and the query's id. To keep the latency low, the first
datagram is sent directly from :meth:`DnsForwarder.begin`. For the same reason, a query's sockets
are closed only after the client has its response. A socket for the next query is opened then, too.

The host's resolver may in turn use this node as its server. A query for an external name would then
loop for ever. A query that arrives while an equal one is in flight suggests such a loop, but it may
also come from another program. To find out, the forwarder sends each resolver a *probe*, which is a
query for a random name. If a probe comes back to this node, its resolver forms a loop.
"""

from __future__ import annotations

import heapq
import itertools
import logging
import math
import secrets
import select
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final

import anyio
import dns.rcode
import msgspec

from weftnet.base.log import kv
from weftnet.base.readiness import wait_readable
from weftnet.base.reconciler import keep_running
from weftnet.base.trigger import Trigger
from weftnet.nameserver.clients import Clients
from weftnet.nameserver.exchange import UpstreamExchange, question_of
from weftnet.nameserver.resolvers import HostResolvers
from weftnet.nameserver.responder import TCP_LEN_MAX, error_response
from weftnet.nameserver.tcp import MessageStream

PORT: Final = 53
#: Seconds for which a server that did not respond is tried after all other servers.
SILENT_S: Final = 30.0

#: Maximum age of a socket that was opened ahead of its query. The age is limited because the
#: socket's source address is fixed, while the host's addresses may change.
FRESH_S: Final = 1.0

log = logging.getLogger(__name__)

#: Time for which a resolver that forms a loop is not queried.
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
        self._queries = UpstreamQueries(port)

    def servers(self, client: str = "") -> list[str]:
        """Return the servers to query, the best first."""
        now = time.monotonic()
        looping = self.loops.looping()
        of_client = self._upstream_of(client) if client and self._upstream_of else ()
        found = [
            server
            for server in of_client or self._resolvers.read(now).servers
            if server not in looping and not self._is_ours(server)
        ]
        return sorted(found, key=lambda server: self._silent_until.get(server, now) > now)

    async def run(self) -> None:
        """Receive UDP responses until cancelled; no query can begin after that."""
        await self._queries.run()

    def begin(self, query: bytes, client: str, on_response: Callable[[bytes], None]) -> bool:
        """Forward a query by UDP, and call ``on_response`` with a response within the timeout.

        Return False without sending if the query may have come back in a forwarding loop. The
        caller must then use :meth:`forward`, which can wait for a test of the loop.
        """
        question = question_of(query)
        if question in self._pending or self.loops.awaits(question):
            return False
        self._by_udp(query, client, self.servers(client), on_response)
        return True

    async def forward(self, query: bytes, client: str, *, tcp: bool = False) -> bytes:
        """Forward the query of ``client``; return a response within the timeout."""
        question = question_of(query)
        if self.loops.is_probe(question):
            return error_response(query, dns.rcode.SERVFAIL)
        servers = self.servers(client)
        is_back = question in self._pending and (client in servers or self._is_ours(client))
        if is_back and await self.loops.test(question, servers):
            return error_response(query, dns.rcode.SERVFAIL)
        if tcp:
            return await self._by_tcp(query, client, servers)
        ended, found = anyio.Event(), [b""]

        def keep(response: bytes) -> None:
            found[0] = response
            ended.set()

        self._by_udp(query, client, servers, keep)
        await ended.wait()
        return found[0]

    def _by_udp(
        self, query: bytes, client: str, servers: list[str], on_response: Callable[[bytes], None]
    ) -> None:
        def ended(exchange: UpstreamExchange) -> None:
            on_response(self._end(exchange, client))

        if (exchange := self._start(query, client, servers)) is None:
            on_response(error_response(query, dns.rcode.SERVFAIL))
        else:
            self._queries.begin(UpstreamQuery(query, exchange, ended))

    async def _by_tcp(self, query: bytes, client: str, servers: list[str]) -> bytes:
        """Query the servers in turn; a connection stays open while the next server is tried."""
        if (exchange := self._start(query, client, servers)) is None:
            return error_response(query, dns.rcode.SERVFAIL)
        connected: set[str] = set()
        progress = Trigger()

        async def attempt(server: str) -> None:
            if (response := await _query_by_tcp(server, self._port, query)) is None:
                exchange.failed(server, time.monotonic())
            else:
                exchange.handle_response(server, response, time.monotonic())
            connected.remove(server)
            progress.set()

        try:
            async with anyio.create_task_group() as tasks:
                while exchange.response is None:
                    server = exchange.next_server(time.monotonic())
                    if server is not None and server not in connected:
                        connected.add(server)
                        tasks.start_soon(attempt, server)
                    await progress.wait(exchange.due - time.monotonic())
                tasks.cancel_scope.cancel()
        finally:
            found = self._end(exchange, client)
        return found

    def _start(self, query: bytes, client: str, servers: list[str]) -> UpstreamExchange | None:
        """Reserve a socket for each server; return None if the client has reached its quota."""
        if not self._clients.take(client, len(servers)):
            return None
        exchange = UpstreamExchange(query, servers, time.monotonic(), self._timeout_s)
        self._pending[exchange.question] += 1
        return exchange

    def _end(self, exchange: UpstreamExchange, client: str) -> bytes:
        """Release a finished query's quota; return its response, or b"" if it was cancelled."""
        self._clients.release(client, len(exchange.servers))
        self._pending[exchange.question] -= 1
        if not self._pending[exchange.question]:
            del self._pending[exchange.question]
        if exchange.response is None:
            return b""
        for server in exchange.silent:
            self._silent_until[server] = time.monotonic() + SILENT_S
        self.unanswered += exchange.response[3] & 15 == dns.rcode.SERVFAIL
        return exchange.response

    async def _probe(self, server: str, query: bytes) -> None:
        with suppress(OSError), connect(server, self._port) as sock:
            sock.send(query)
            await wait_readable(sock.fileno())


async def _query_by_tcp(server: str, port: int, query: bytes) -> bytes | None:
    """Send a query by TCP and return the response; None if the server does not respond."""
    ident = secrets.token_bytes(2)
    try:
        async with await anyio.connect_tcp(server, port) as stream:
            messages = MessageStream(stream)
            await messages.send(ident + query[2:])
            response = await messages.receive()
    except OSError, anyio.EndOfStream, anyio.BrokenResourceError:
        return None
    return response if response[:2] == ident else None


class UpstreamQuery(msgspec.Struct, eq=False):
    """A query in flight; ``on_end`` is called when its exchange has ended."""

    query: bytes
    exchange: UpstreamExchange
    on_end: Callable[[UpstreamExchange], None]
    sockets: dict[str, socket.socket] = msgspec.field(default_factory=dict)


class _Attempt(msgspec.Struct, eq=False):
    """A server that was queried, and the id of that query."""

    upstream: UpstreamQuery
    server: str
    ident: bytes


class UpstreamQueries:
    """The sockets and timers of all UDP queries in flight. The servers listen on ``port``."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._epoll = select.epoll()
        self._attempts: dict[int, _Attempt] = {}
        self._due: list[tuple[float, int, UpstreamQuery]] = []
        self._numbers = itertools.count()
        self._rearm = Trigger()
        self._wakes_at = math.inf
        #: A socket that was opened ahead of the next query, as (server, time of opening, socket).
        self._next_socket: tuple[str, float, socket.socket] | None = None

    async def run(self) -> None:
        """Receive responses, and query further servers in time, until cancelled."""
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(keep_running, "repeat DNS queries", self._run_timers)
                await keep_running("receive DNS responses", self._run_receiver)
        finally:
            for attempt in list(self._attempts.values()):
                self._close(attempt.upstream)
            if self._next_socket is not None:
                self._next_socket[2].close()
            self._epoll.close()

    def begin(self, upstream: UpstreamQuery) -> None:
        """Send the query to the first server."""
        self._advance(upstream, time.monotonic())

    # --- internals -------------------------------------------------------------------------------

    async def _run_receiver(self) -> None:
        while True:
            await anyio.wait_readable(self._epoll.fileno())
            self._receive()

    async def _run_timers(self) -> None:
        while True:
            self._rearm.clear()
            self._wakes_at = self._due[0][0] if self._due else math.inf
            await self._rearm.wait(self._wakes_at - time.monotonic())
            now = time.monotonic()
            while self._due and self._due[0][0] <= now:
                _, _, upstream = heapq.heappop(self._due)
                if upstream.exchange.response is None:
                    self._advance(upstream, now)

    def _advance(self, upstream: UpstreamQuery, now: float) -> None:
        """Query the servers that are due, until the exchange has to wait or has ended."""
        exchange = upstream.exchange
        while (server := exchange.next_server(now)) is not None:
            if not self._send(upstream, server):
                exchange.failed(server, now)
        if exchange.response is not None:
            upstream.on_end(exchange)
            self._close(upstream)
            return
        heapq.heappush(self._due, (exchange.due, next(self._numbers), upstream))
        if exchange.due < self._wakes_at:
            self._rearm.set()

    def _receive(self) -> None:
        now = time.monotonic()
        for number, _ in self._epoll.poll(0):
            if (attempt := self._attempts.get(number)) is None:
                continue  # its query has ended meanwhile
            upstream, server = attempt.upstream, attempt.server
            try:
                response = upstream.sockets[server].recv(TCP_LEN_MAX)
            except BlockingIOError:
                continue
            except OSError:
                upstream.exchange.failed(server, now)
            else:
                if response[:2] != attempt.ident:
                    continue
                upstream.exchange.handle_response(server, response, now)
            self._advance(upstream, now)

    def _send(self, upstream: UpstreamQuery, server: str) -> bool:
        """Send or repeat the query; return False if the server is unreachable.

        A repetition keeps its id, so that a late response to the first attempt counts.
        """
        try:
            if (sock := upstream.sockets.get(server)) is None:
                sock = upstream.sockets[server] = self._take(server)
                self._attempts[sock.fileno()] = _Attempt(upstream, server, secrets.token_bytes(2))
                self._epoll.register(sock.fileno(), select.EPOLLIN)
            sock.send(self._attempts[sock.fileno()].ident + upstream.query[2:])
        except OSError:
            return False
        return True

    def _take(self, server: str) -> socket.socket:
        """Return a socket that is connected to a server."""
        ready, self._next_socket = self._next_socket, None
        if ready is not None:
            if ready[0] == server and time.monotonic() < ready[1] + FRESH_S:
                return ready[2]
            ready[2].close()
        return connect(server, self._port)

    def _close(self, upstream: UpstreamQuery) -> None:
        """Close the sockets of a query that has ended, and open one for the next."""
        for sock in upstream.sockets.values():
            self._attempts.pop(sock.fileno(), None)
            sock.close()
        if self._next_socket is None and upstream.sockets:
            server = next(reversed(upstream.sockets))
            with suppress(OSError):
                self._next_socket = server, time.monotonic(), connect(server, self._port)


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

    def awaits(self, question: bytes) -> bool:
        """Return whether ``question`` belongs to a probe in flight."""
        return question in self._probes

    def is_probe(self, question: bytes) -> bool:
        """Return whether ``question`` belongs to a probe, and record the loop if it does."""
        if (server := self._probes.pop(question, None)) is None:
            return False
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
