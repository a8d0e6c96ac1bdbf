"""Queries in flight to the host's resolvers by UDP.

One task serves all queries. Each has sockets of its own, so that an attacker who wants to spoof a
response has to guess its port and its id. The first datagram leaves in the call that begins a
query, and what can wait is done after the client has its response.
"""

from __future__ import annotations

import heapq
import itertools
import math
import secrets
import select
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import anyio
import msgspec

from weftnet.base.trigger import Trigger
from weftnet.nameserver.exchange import UpstreamExchange
from weftnet.nameserver.responder import TCP_LEN_MAX

#: Time for which an open socket may wait for a query: the host's addresses may change.
FRESH_S: Final = 1.0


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
    """All queries in flight. ``port`` is that of the servers."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._epoll = select.epoll()
        self._attempts: dict[int, _Attempt] = {}
        self._due: list[tuple[float, int, UpstreamQuery]] = []
        self._numbers = itertools.count()
        self._rearm = Trigger()
        self._wakes_at = math.inf
        #: A socket for the next query: its server, the time when it was opened, and the socket.
        self._next_socket: tuple[str, float, socket.socket] | None = None

    async def run(self) -> None:
        """Receive responses, and query further servers in time, until cancelled."""
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._run_timers)
                while True:
                    await anyio.wait_readable(self._epoll.fileno())
                    self._receive()
        finally:
            for attempt in list(self._attempts.values()):
                self._close(attempt.upstream)
            if self._next_socket is not None:
                self._next_socket[2].close()
            self._epoll.close()

    def begin(self, upstream: UpstreamQuery) -> None:
        """Send the query to the first server."""
        self._advance(upstream, time.monotonic())

    # --- inside ----------------------------------------------------------------------------------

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
    except BaseException:  # whatever happened, the caller does not get the socket
        sock.close()
        raise
    return sock
