"""DnsServer serves DNS on one address, over UDP and TCP.

Each wake-up reads all waiting datagrams, up to ``BURST``, so a burst of queries is cheap. Queries
for the overlay's names get their response at once. Other queries go to the forwarder.

After its start, the node lacks the names of other hosts. Until it has learned them, a query that it
would have to deny waits instead.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, Protocol, Self

import anyio
import dns.rcode
from anyio.abc import SocketStream, TaskGroup

from weftnet.base.ip import Family
from weftnet.base.readiness import readiness_of
from weftnet.base.signals import Signal
from weftnet.base.trigger import Notification
from weftnet.nameserver.responder import Responder, error_response, is_error, is_query
from weftnet.nameserver.tcp import MessageStream

#: Maximum number of datagrams that are read before other tasks get their turn.
BURST: Final = 64
#: The longest query that is read.
QUERY_LEN_MAX: Final = 4096
_RECEIVE_BUFFER: Final = 1 << 20
#: Seconds after which an idle TCP connection is closed.
IDLE_S: Final = 8.0
#: Maximum number of queries on one TCP connection.
QUERIES_MAX: Final = 128
#: Maximum number of queries that wait for the names of other hosts. Further ones are dropped.
_WAITING_MAX: Final = 4096

#: The wildcard addresses, each with the socket option that reports a datagram's destination.
ANYWHERE: Final = {
    "0.0.0.0": (socket.IPPROTO_IP, socket.IP_PKTINFO),
    "::": (socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO),
}
#: The position of the interface index in in_pktinfo and in6_pktinfo, by the option's level.
_IFINDEX: Final[dict[int, slice]] = {
    socket.IPPROTO_IP: slice(4),
    socket.IPPROTO_IPV6: slice(16, 20),
}
_PKTINFO_SPACE: Final = socket.CMSG_SPACE(20)

Address = tuple[str, int]
#: A client's socket address. On a wildcard socket, the query's PKTINFO message is appended to it.
_Client = tuple[Any, ...]


class Upstream(Protocol):
    """A forwarder of external names, such as :class:`weftnet.nameserver.forwarder.DnsForwarder`."""

    async def forward(self, query: bytes, client: str, *, tcp: bool = False) -> bytes:
        """Forward a query, and return the response."""


class Admission(Protocol):
    """The access control and quotas of clients; see :class:`weftnet.nameserver.clients.Clients`."""

    def allows(self, client: str) -> bool:
        """Return whether an address may query."""

    def take(self, client: str) -> bool:
        """Reserve a socket for a client; return False if it has reached its quota."""

    def release(self, client: str) -> None:
        """Release a socket that :meth:`take` has reserved."""


class Learning:
    """The time after the node's start in which it may still lack names of other hosts."""

    def __init__(self) -> None:
        self.is_over = False
        #: Notified when names may have arrived.
        self.changed = Notification()
        self._waiting = 0

    def end(self) -> None:
        """Record that the node has the names of all peers that it can reach."""
        self.is_over = True
        self.changed.notify_all()

    async def wait_while(self, lacks_name: Callable[[], bool]) -> bool:
        """Wait while a query lacks its name; return False if too many queries wait already."""
        while not self.is_over and lacks_name():
            if self._waiting >= _WAITING_MAX:
                return False
            self._waiting += 1
            try:
                await self.changed.wait()
            finally:
                self._waiting -= 1
        return True


class DnsServer:
    """The server of one address; close it or use it as a context manager.

    ``responders`` returns the responder for a client's address.

    Raises:
        OSError: the host lacks the address, or another server has the port.
    """

    def __init__(
        self,
        address: Address,
        responders: Callable[[str], Responder],
        forwarder: Upstream,
        clients: Admission,
        learning: Learning | None = None,
    ) -> None:
        self.address = address
        #: Emitted after each burst of datagrams.
        self.queried = Signal[[]]()
        self._responders = responders
        self._forwarder = forwarder
        self._clients = clients
        self._learning = learning
        #: The number of all queries, and the number of those that were forwarded.
        self.queries = 0
        self.forwarded = 0
        family = Family.of(address[0])
        self._udp = socket.socket(family.af, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._tcp = socket.socket(family.af, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self._receive: Callable[[int], tuple[bytes, _Client]] = self._udp.recvfrom
        self._send: Callable[[bytes, _Client], object] = self._udp.sendto
        try:
            for each in (self._udp, self._tcp) if family is Family.IPV6 else ():
                each.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            if address[0] in ANYWHERE:
                self._udp.setsockopt(*ANYWHERE[address[0]], 1)
                self._receive, self._send = self._receive_anywhere, self._send_from_queried
            self._udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER)
            self._tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            self._udp.bind(address)
            self._tcp.bind(address)
            self._tcp.listen()
        except BaseException:
            self.close()
            raise

    @property
    def ports(self) -> tuple[int, int]:
        """The ports for UDP and TCP; the kernel chooses them if the address has port 0."""
        return self._udp.getsockname()[1], self._tcp.getsockname()[1]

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
            with readiness_of(self._udp.fileno()) as readiness:
                while True:
                    await anyio.wait_readable(readiness.fileno())
                    self._read(tasks)
                    self.queried.emit()

    async def _respond(self, query: bytes, client: str, *, tcp: bool = False) -> bytes:
        """Return the response to a query, which is empty if nothing is to be sent."""
        if (learning := self._learning) is not None and not learning.is_over:
            if not await learning.wait_while(lambda: self._responders(client).lacks_name(query)):
                return b""
            if not learning.is_over:
                # A name with dots looks external, but a container of another host may have it.
                if not is_error(response := await self._resolve(query, client, tcp=tcp)):
                    return response
                if not await learning.wait_while(lambda: True):
                    return b""
        return await self._resolve(query, client, tcp=tcp)

    async def _resolve(self, query: bytes, client: str, *, tcp: bool) -> bytes:
        response = self._responders(client).respond(query, tcp=tcp)
        return await self._forward(query, client, tcp=tcp) if response is None else response

    async def _forward(self, query: bytes, client: str, *, tcp: bool = False) -> bytes:
        self.forwarded += 1
        return await self._forwarder.forward(query, client, tcp=tcp)

    # --- UDP -------------------------------------------------------------------------------------

    def _read(self, tasks: TaskGroup) -> None:
        """Serve the queries that have arrived."""
        receive, send, responders = self._receive, self._send, self._responders
        source, responder = "", None
        for _ in range(BURST):
            try:
                query, client = receive(QUERY_LEN_MAX)
                self.queries += 1
                # Reuse the responder for the same client: no other task runs during a burst.
                if client[0] != source:
                    responder = responders(client[0]) if self._clients.allows(client[0]) else None
                    source = client[0]
                if responder is None:
                    response: bytes | None = _refusal(query)
                elif (response := responder.cached(query)) is None:
                    if self._learning is not None and not self._learning.is_over:
                        tasks.start_soon(self._reply, self._respond, query, client)
                        continue
                    response = responder.respond(query)
                if response is None:
                    tasks.start_soon(self._reply, self._forward, query, client)
                elif response:
                    send(response, client)
            except BlockingIOError:
                return
            except OSError:
                continue  # a client that is gone, or unreachable

    async def _reply(
        self, resolve: Callable[[bytes, str], Awaitable[bytes]], query: bytes, client: _Client
    ) -> None:
        if response := await resolve(query, client[0]):
            with suppress(OSError):  # The client is gone, or our address has been removed.
                self._send(response, client)

    def _receive_anywhere(self, size: int) -> tuple[bytes, _Client]:
        query, control, _, client = self._udp.recvmsg(size, _PKTINFO_SPACE)
        return query, (*client, control[0])

    def _send_from_queried(self, response: bytes, client: _Client) -> None:
        """Send a response from the queried address; clients drop a response from any other."""
        level, kind, received = client[-1]
        source = bytearray(received)
        source[_IFINDEX[level]] = bytes(4)  # Let the route to the client choose the interface.
        self._udp.sendmsg([response], [(level, kind, source)], 0, client[:-1])

    # --- TCP -------------------------------------------------------------------------------------

    async def _accept(self, tasks: TaskGroup) -> None:
        with readiness_of(self._tcp.fileno()) as readiness:
            while True:
                await anyio.wait_readable(readiness.fileno())
                try:
                    client, address = self._tcp.accept()
                except OSError as err:
                    if err.errno in (errno.EMFILE, errno.ENFILE):
                        await anyio.sleep(1)
                    continue
                if self._clients.allows(address[0]) and self._clients.take(address[0]):
                    tasks.start_soon(self._serve, client, address)
                else:
                    client.close()

    async def _serve(self, client: socket.socket, address: Address) -> None:
        try:
            client.setblocking(False)
            # AnyIO raises ValueError if the client has already reset the connection.
            with suppress(OSError, ValueError, anyio.EndOfStream, anyio.BrokenResourceError):
                async with await SocketStream.from_socket(client) as stream:
                    await self._converse(MessageStream(stream), address[0])
        finally:
            self._clients.release(address[0])

    async def _converse(self, messages: MessageStream, client: str) -> None:
        """Serve the queries of one connection, one after the other."""
        for _ in range(QUERIES_MAX):
            with anyio.fail_after(IDLE_S):
                query = await messages.receive()
            self.queries += 1
            if not (response := await self._respond(query, client, tcp=True)):
                return
            with anyio.fail_after(IDLE_S):  # Give up on a client that does not read.
                await messages.send(response)


def _refusal(message: bytes) -> bytes:
    return error_response(message, dns.rcode.REFUSED) if is_query(message) else b""
