"""Forwarding of queries for other names to the host's resolvers.

:mod:`weftnet.nameserver.exchange` decides which server to query, and when to stop.
"""

from __future__ import annotations

import secrets
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import anyio
import dns.rcode

from weftnet.base.readiness import wait_readable
from weftnet.base.trigger import Trigger
from weftnet.nameserver.clients import Clients
from weftnet.nameserver.exchange import UpstreamExchange, question_of
from weftnet.nameserver.loops import LoopDetector
from weftnet.nameserver.queries import UpstreamQueries, UpstreamQuery, connect
from weftnet.nameserver.resolvers import HostResolvers
from weftnet.nameserver.responder import error_response
from weftnet.nameserver.tcp import MessageStream

PORT: Final = 53
#: Time for which a server that did not respond is tried last.
SILENT_S: Final = 30.0


class DnsForwarder:
    """Forwards queries to the host's resolvers.

    ``is_ours`` returns whether this node serves DNS on an address. ``port`` is that of the servers.
    """

    def __init__(
        self,
        resolvers: HostResolvers,
        is_ours: Callable[[str], bool],
        clients: Clients,
        timeout_s: float,
        port: int = PORT,
    ) -> None:
        self.loops = LoopDetector(self._probe)
        #: Number of queries that ended with SERVFAIL.
        self.unanswered = 0
        #: Returns the servers that a client has in place of the host's.
        self.upstream_of: Callable[[str], tuple[str, ...]] = lambda _: ()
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
        found = [
            server
            for server in (client and self.upstream_of(client)) or self._resolvers.read(now).servers
            if server not in looping and not self._is_ours(server)
        ]
        return sorted(found, key=lambda server: self._silent_until.get(server, now) > now)

    async def run(self) -> None:
        """Receive UDP responses until cancelled; no query can begin after that."""
        await self._queries.run()

    def begin(self, query: bytes, client: str, on_response: Callable[[bytes], None]) -> bool:
        """Forward a query by UDP, and call ``on_response`` with a response within the timeout.

        Return False if the query may have come back in a forwarding loop: :meth:`forward` has to
        deal with it.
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
        """Reserve a socket for each server; return None if the client has its share already."""
        if not self._clients.take(client, len(servers)):
            return None
        exchange = UpstreamExchange(query, servers, time.monotonic(), self._timeout_s)
        self._pending[exchange.question] += 1
        return exchange

    def _end(self, exchange: UpstreamExchange, client: str) -> bytes:
        """Count a query that has ended; return the response, b"" if it was cancelled."""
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
    except (OSError, anyio.EndOfStream, anyio.BrokenResourceError):
        return None
    return response if response[:2] == ident else None
