"""A DNS server inside a container, in front of Docker's embedded resolver.

Docker gives the containers of a network the resolver 127.0.0.11, which knows only containers of its
own host, and a driver can name neither another resolver nor a search domain. So the node listens in
the container's namespace, redirects the queries to itself, and passes on those that it has no name
for. The redirection ends with this process: while the node is down, Docker's resolver serves alone.

Source of truth: docs/protocol/docker.md#names.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable
from functools import partial
from typing import Final

import anyio
import dns.rcode
from anyio.abc import SocketStream

from weftnet.base.errors import PlatformError
from weftnet.base.readiness import wait_readable
from weftnet.linux.netns import Netns
from weftnet.linux.packet_filter.redirect import Redirect, redirect
from weftnet.nameserver.clients import Clients
from weftnet.nameserver.responder import TCP_LEN_MAX, ScopedResponder, error_response
from weftnet.nameserver.server import Address, DnsServer
from weftnet.nameserver.tcp import MessageStream

DOCKERS: Final[Address] = ("127.0.0.11", 53)
OURS: Final = "127.0.0.12"
_TABLE: Final = "weave_dns"
#: Docker tries up to three servers for 4 s each.
_TIMEOUT_S: Final = 13.0


class EmbeddedDns:
    """The server in ``netns``, which the caller keeps open. The constructor and close() block.

    Its sockets count as those of ``client``.

    Raises:
        PlatformError: the kernel refused a socket or the redirection.
    """

    def __init__(
        self, netns: Netns, responder: ScopedResponder, clients: Clients, client: str
    ) -> None:
        self.responder = responder
        self._held = contextlib.ExitStack()
        share = _Share(clients, client)
        try:
            self._server = netns.run(partial(self._open, _DockersResolver(netns, share), share))
        except OSError as err:
            self.close()
            raise PlatformError("serve DNS in", netns.path, err.strerror or str(err)) from err

    def _open(self, upstream: _DockersResolver, share: _Share) -> DnsServer:
        server = self._held.enter_context(DnsServer((OURS, 0), self.responder, upstream, share))
        protocols = (socket.IPPROTO_UDP, socket.IPPROTO_TCP)
        rules = [
            Redirect(protocol, DOCKERS, (OURS, port))
            for protocol, port in zip(protocols, server.ports, strict=True)
        ]
        self._held.enter_context(redirect(_TABLE, rules))
        return server

    async def run(self) -> None:
        """Serve until cancelled."""
        await self._server.run()

    def close(self) -> None:
        """End the redirection, and close the sockets, which keep the namespace alive."""
        self._held.close()


class _Share:
    """One client's share of the node's sockets, whatever source address it uses."""

    def __init__(self, clients: Clients, client: str) -> None:
        self._clients = clients
        self._client = client

    def allows(self, client: str) -> bool:  # noqa: ARG002
        return True

    def take(self, client: str) -> bool:  # noqa: ARG002
        return self._clients.take(self._client)

    def release(self, client: str) -> None:  # noqa: ARG002
        self._clients.release(self._client)


class _DockersResolver:
    """The embedded resolver of a namespace, as the upstream of our server."""

    def __init__(self, netns: Netns, share: _Share) -> None:
        self._netns = netns
        self._share = share

    def begin(self, query: bytes, client: str, on_response: Callable[[bytes], None]) -> bool:  # noqa: ARG002
        return False

    async def forward(self, query: bytes, client: str, *, tcp: bool = False) -> bytes:
        if self._share.take(client):
            failures = (OSError, PlatformError, anyio.EndOfStream, anyio.BrokenResourceError)
            try:
                with contextlib.suppress(*failures), anyio.fail_after(_TIMEOUT_S):
                    return await (self._by_tcp if tcp else self._by_udp)(query)
            finally:
                self._share.release(client)
        return error_response(query, dns.rcode.SERVFAIL)

    async def _by_udp(self, query: bytes) -> bytes:
        with self._socket(socket.SOCK_DGRAM) as sock:
            sock.connect(DOCKERS)
            sock.send(query)
            await wait_readable(sock.fileno())
            return sock.recv(TCP_LEN_MAX)

    async def _by_tcp(self, query: bytes) -> bytes:
        with self._socket(socket.SOCK_STREAM) as sock:
            with contextlib.suppress(BlockingIOError):
                sock.connect(DOCKERS)
            await anyio.wait_writable(sock)
            sock.getpeername()  # raises if the connection was refused
            async with await SocketStream.from_socket(sock) as stream:
                messages = MessageStream(stream)
                await messages.send(query)
                return await messages.receive()

    def _socket(self, kind: int) -> socket.socket:
        """Open a socket in the namespace, with the source address that is not redirected."""
        sock = self._netns.run(partial(socket.socket, socket.AF_INET, kind | socket.SOCK_NONBLOCK))
        try:
            sock.bind((OURS, 0))
        except OSError:
            sock.close()
            raise
        return sock
