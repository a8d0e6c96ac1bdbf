"""This module runs a DNS server inside a container's namespace, in front of the runtime's resolver.

The resolvers of Docker and podman know only the containers of their own host. Listing the node as a
second resolver would not help, because a client accepts the first NXDOMAIN as final. So the node
listens in the container's namespace, redirects the queries to itself, and combines its own names
with the runtime's.

The redirection ends with this process. A second table then drops the queries until the next control
process serves them, because the runtime's resolver alone would deny the names of other hosts. That
table is deleted when the node stops for good. If the node is killed and does not return, the table
gives the queries back to the runtime's resolver after ``_DROP_S``.

Ref: docs/protocol/dns.md#in-front-of-a-runtimes-resolver.
"""

from __future__ import annotations

import contextlib
import math
import socket
from collections.abc import Iterable
from functools import partial
from ipaddress import ip_address
from typing import Final

import anyio
import dns.exception
import dns.message
import dns.rcode
import dns.rdataclass
import dns.rdatatype
from anyio.abc import SocketStream

from weftnet.base.errors import PlatformError
from weftnet.base.ip import Family
from weftnet.base.readiness import wait_readable
from weftnet.base.timer_scale import scaled
from weftnet.contract.networks import PODMAN_DOMAIN
from weftnet.linux.netns import Netns
from weftnet.linux.packet_filter.conntrack import delete_flows, delete_translated_flows
from weftnet.linux.packet_filter.nft_chains import has_owner
from weftnet.linux.packet_filter.redirect import (
    ALIAS_PORT,
    EXEMPT_MARK,
    Redirect,
    drop_output,
    redirect_output,
)
from weftnet.linux.packet_filter.table_watch import delete_tables
from weftnet.mesh.gossip.dns_wire import Name
from weftnet.nameserver.clients import Clients
from weftnet.nameserver.forwarder import PORT
from weftnet.nameserver.registry import EXTERN
from weftnet.nameserver.responder import (
    HEADER_LEN,
    TCP_LEN_MAX,
    ScopedResponder,
    error_response,
    name_of,
)
from weftnet.nameserver.server import DnsServer, Learning, Upstream
from weftnet.nameserver.tcp import MessageStream

DOCKERS: Final = "127.0.0.11"
_TABLE: Final = "weave_dns"
_DROP_TABLE: Final = "weave_dns_drop"
#: Maximum time for which queries are dropped while no control process serves them.
_DROP_S: Final = round(scaled(30.0))
_OURS: Final = {Family.IPV4: "127.0.0.12", Family.IPV6: "::1"}
#: Timeout of a query to the runtime's resolver. Docker tries up to three servers for 4 s each.
_TIMEOUT_S: Final = 13.0
#: Timeout of a query for a name that the runtime's resolver can resolve without forwarding.
_LOCAL_S: Final = 0.5
#: Maximum time that a container's first queries wait for Docker's description of the container.
_DESCRIPTION_S: Final = 1.0
#: Maximum interval between two searches for podman's resolver at the gateways of the bridges.
_ABSENT_S: Final = 30.0
_TYPES: Final = {4: dns.rdatatype.A, 6: dns.rdatatype.AAAA}
_FAILURES: Final = (OSError, PlatformError, anyio.EndOfStream, anyio.BrokenResourceError)


class EmbeddedDns:
    """The DNS server in one namespace, which intercepts the queries that are sent to ``resolvers``.

    ``is_running`` is true if programs may have sent queries already. The constructor and
    :meth:`close` block.

    Raises:
        PlatformError: the kernel refused a socket or the redirection.
    """

    def __init__(
        self,
        behind: DockersResolver | PodmansResolver,
        resolvers: Iterable[str],
        learning: Learning | None = None,
        is_running: bool = False,
    ) -> None:
        self._learning = learning
        self._resources = contextlib.ExitStack()
        self._servers: list[DnsServer] = []
        try:
            behind.netns.run(partial(self._open, behind, list(resolvers), is_running))
        except OSError as err:
            self.close()
            reason = err.strerror or str(err)
            raise PlatformError("serve DNS in", behind.netns.path, reason) from err

    def _open(
        self, behind: DockersResolver | PodmansResolver, resolvers: list[str], is_running: bool
    ) -> None:
        for family, ours in _OURS.items():
            if originals := tuple(each for each in resolvers if Family.of(each) is family):
                server = DnsServer(
                    (ours, 0), lambda _: behind.responder, behind, behind.share, self._learning
                )
                self._servers.append(self._resources.enter_context(server))
                wanted = Redirect(originals, PORT, ours, server.ports)
                self._resources.enter_context(redirect_output(_TABLE, wanted))
                if is_running:
                    # Delete the conntrack entries, or a client that keeps its socket open would
                    # not reach this server. Its packets would also start the new table's time.
                    delete_flows(PORT)
                    delete_translated_flows(originals, PORT)
                drop_output(_DROP_TABLE, originals, PORT, ours, _DROP_S)

    async def run(self) -> None:
        """Serve until cancelled."""
        async with anyio.create_task_group() as tasks:
            for server in self._servers:
                tasks.start_soon(server.run)

    def close(self) -> None:
        """End the redirection, and close the sockets, which keep the namespace alive."""
        self._resources.close()


def stop_dropping(netns: Netns) -> None:
    """Leave a namespace's queries to the runtime's resolver when no server runs. This blocks."""
    with contextlib.suppress(PlatformError):
        netns.run(partial(delete_tables, _DROP_TABLE))


def drop_after_predecessor() -> None:
    """Add the table that drops queries if 0.6.0 serves this thread's namespace, one of Docker's."""
    if has_owner(Family.IPV4.nft, _TABLE):
        drop_output(_DROP_TABLE, [DOCKERS], PORT, _OURS[Family.IPV4], _DROP_S)


class Share:
    """One container's quota of the node's sockets, whatever source address it uses."""

    def __init__(self, clients: Clients, client: str) -> None:
        self._clients = clients
        self._client = client
        #: A current address of the container, by which the host's forwarder identifies it.
        self.address = client

    def allows(self, client: str) -> bool:  # noqa: ARG002
        """Return True, since only the container itself can reach the server in its namespace."""
        return True

    def take(self, client: str) -> bool:  # noqa: ARG002
        """Reserve a socket; return False if the container has reached its quota."""
        return self._clients.take(self._client)

    def release(self, client: str) -> None:  # noqa: ARG002
        """Release a socket."""
        self._clients.release(self._client)


class _RuntimeResolver:
    """A client of the runtime's resolver. It queries from ``netns``; the caller keeps that open."""

    def __init__(self, netns: Netns, responder: ScopedResponder, share: Share) -> None:
        self.netns = netns
        self.responder = responder
        self.share = share

    async def _addresses(self, server: str, name: str, versions: Iterable[int]) -> list[int]:
        """Return the addresses that the resolver itself has for a name."""
        found: list[int] = []
        with anyio.move_on_after(_LOCAL_S), contextlib.suppress(dns.exception.DNSException):
            for version in sorted(versions):
                # Docker forwards a query for a name that it does not know. Clear the flag
                # "recursion desired", so that the upstream server does not pass the name on.
                query = dns.message.make_query(name, _TYPES[version], payload=4096, flags=0)
                found += addresses_in(await self._exchange(server, query.to_wire(), tcp=False))
        return found

    async def _exchange(self, server: str, query: bytes, *, tcp: bool) -> bytes:
        if self.share.take(""):
            try:
                with contextlib.suppress(*_FAILURES), anyio.fail_after(_TIMEOUT_S):
                    response = await (self._by_tcp if tcp else self._by_udp)(server, query)
                    if len(response) >= HEADER_LEN:
                        return response
            finally:
                self.share.release("")
        return error_response(query, dns.rcode.SERVFAIL)

    async def _by_udp(self, server: str, query: bytes) -> bytes:
        with self._socket(server, socket.SOCK_DGRAM) as sock:
            self._connect(sock, server)
            sock.send(query)
            await wait_readable(sock.fileno())
            return sock.recv(TCP_LEN_MAX)

    async def _by_tcp(self, server: str, query: bytes) -> bytes:
        with self._socket(server, socket.SOCK_STREAM) as sock:
            with contextlib.suppress(BlockingIOError):
                self._connect(sock, server)
            await anyio.wait_writable(sock)
            sock.getpeername()  # raises if the connection was refused
            async with await SocketStream.from_socket(sock) as stream:
                messages = MessageStream(stream)
                await messages.send(query)
                return await messages.receive()

    def _socket(self, server: str, kind: int) -> socket.socket:
        """Open a socket in the namespace, and mark it so that its packets are not redirected."""
        family = Family.of(server)
        sock = self.netns.run(partial(socket.socket, family.af, kind | socket.SOCK_NONBLOCK))
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, EXEMPT_MARK)
        except OSError:
            sock.close()
            raise
        return sock

    def _connect(self, sock: socket.socket, server: str) -> None:
        """Connect to the resolver at ``ALIAS_PORT``, which the redirection translates to port 53.

        Our own queries use another port so that they never have the same addresses and ports as a
        client's query. A conntrack entry outlives its socket, so one of the two queries would
        otherwise get the other's translation.
        """
        sock.connect((server, ALIAS_PORT))


class DockersResolver(_RuntimeResolver):
    """A client of Docker's embedded resolver.

    The event ``described`` is set once Docker's description of the container has arrived. Only then
    is the responder's ``scope``, its list of the container's networks, complete.
    """

    def __init__(
        self, netns: Netns, responder: ScopedResponder, share: Share, described: anyio.Event
    ) -> None:
        super().__init__(netns, responder, share)
        self._described = described
        responder.is_paused = not described.is_set()

    async def forward(self, query: bytes, client: str, *, tcp: bool = False) -> bytes:
        """Respond with the addresses of the queried name, or else pass the query to Docker.

        The container's networks are searched in Docker's order. The first network that has the
        name provides the addresses.
        """
        responder = self.responder
        if responder.is_paused:
            if not self.share.take(client):
                return error_response(query, dns.rcode.SERVFAIL)
            try:
                with anyio.move_on_after(_DESCRIPTION_S):
                    await self._described.wait()
            finally:
                self.share.release(client)
            responder.is_paused = False
            if (response := responder.respond(query, tcp=tcp)) is not None:
                return response
        entries, other_networks = responder.match(query)
        if entries:
            versions = {member.subnets[0].version for member in other_networks if member.subnets}
            theirs = await self._addresses(DOCKERS, name_of(query), versions)
            if not any(member.contains(address) for member in other_networks for address in theirs):
                return responder.respond_with(query, entries, tcp=tcp)
        return await self._exchange(DOCKERS, query, tcp=tcp)

    def _connect(self, sock: socket.socket, server: str) -> None:
        """Connect from another source address, so that the flow differs from any client's.

        ``ALIAS_PORT`` cannot be used, because its translation would pre-empt Docker's own DNAT.
        """
        sock.bind((_OURS[Family.IPV4], 0))
        sock.connect((server, PORT))


class PodmansResolver(_RuntimeResolver):
    """A client of podman's resolver, aardvark-dns.

    aardvark-dns listens on those ``gateways`` whose bridges have DNS enabled. If it is absent, or
    does not forward, queries for external names go to ``host``, the node's forwarder.
    """

    def __init__(
        self,
        netns: Netns,
        responder: ScopedResponder,
        share: Share,
        gateways: Iterable[str],
        host: Upstream,
    ) -> None:
        super().__init__(netns, responder, share)
        self._gateways = list(gateways)
        self._host = host
        self._server: str | None = None
        self._retry_at = -math.inf
        self._pause_s = 0.05

    async def forward(self, query: bytes, client: str, *, tcp: bool = False) -> bytes:  # noqa: ARG002
        """Respond with the addresses that the queried name has on all of the container's networks.

        If the overlay does not have the name, forward the query and return the response.
        """
        server, scope = await self._find_server(), self.responder.scope
        name = name_of(query)
        bare = name.removesuffix(f".{PODMAN_DOMAIN}")
        if entries := self.responder.match(query).entries:
            if server is not None:  # aardvark-dns never forwards a name in its own domain.
                versions = {
                    subnet.version for member in scope.other_networks for subnet in member.subnets
                }
                theirs = await self._addresses(server, f"{bare}.{PODMAN_DOMAIN}", versions)
                entries += [Name(bare, 0, EXTERN, each) for each in theirs]
            return self.responder.respond_with(query, entries, tcp=tcp)
        response = error_response(query, dns.rcode.NXDOMAIN)
        if server is not None:
            response = await self._exchange(server, query, tcp=tcp)
        # On internal bridges aardvark-dns does not forward, but responds NXDOMAIN without an SOA
        # record. Forward such a query ourselves if the container may query external names.
        is_denied = response[3] & 15 == dns.rcode.NXDOMAIN and response[8:10] == bytes(2)
        is_outside = "." in name and name == bare
        if is_denied and is_outside and scope.forwards:
            return await self._host.forward(query, self.share.address, tcp=tcp)
        return response

    async def _find_server(self) -> str | None:
        """Return an address of aardvark-dns, or None.

        Any of its addresses will do, because each serves the names on all of the podman bridges
        that the container is on.
        """
        if self._server is None and anyio.current_time() >= self._retry_at:
            query = dns.message.make_query(f"_.{PODMAN_DOMAIN}", "A").to_wire()
            for gateway in self._gateways:
                with anyio.move_on_after(_LOCAL_S):
                    response = await self._exchange(gateway, query, tcp=False)
                    if response[3] & 15 == dns.rcode.NXDOMAIN:
                        self._server = gateway
                        break
            self._retry_at = anyio.current_time() + self._pause_s
            self._pause_s = min(self._pause_s * 4, _ABSENT_S)
        return self._server


def addresses_in(response: bytes) -> list[int]:
    """Return the addresses in the answer section of a response; none if it is malformed."""
    try:
        return [
            int(ip_address(record.address))
            for records in dns.message.from_wire(response).answer
            if records.rdtype in _TYPES.values() and records.rdclass == dns.rdataclass.IN
            for record in records
        ]
    except dns.exception.DNSException, ValueError:
        return []
