"""Serves the gossip channel ``WeftPing``, on which a node queries its peers to diagnose a fault.

Pings travel over UDP, but gossip travels over TCP. A query for a peer's state can therefore
distinguish between a dead host, a dead router process and blocked UDP. A query to dial makes a
neighbour test the querier's TCP port. It names no address, so it cannot aim the neighbour at a
third host. The messages are these, with lengths in bytes:

    query     1 | ID (8)
    response  2 | ID (8) | 1 if the router responds | datagrams received from the querier (8)
    dial      3 | ID (8)
    dialled   4 | ID (8) | 1 if the port is open | the address that was dialled (4 or 16)

Ref: docs/protocol/echoes.md#ping-queries.
"""

from __future__ import annotations

import struct
from collections import deque
from contextlib import suppress
from typing import Final, NamedTuple

import anyio
from anyio.abc import TaskGroup

from weftnet.base.ip import pack, unpack
from weftnet.base.names import PeerName
from weftnet.base.reconciler import Reconciler
from weftnet.contract.ipc import RouterReport
from weftnet.control.router_link.link import LinkServer, RouterUnavailableError
from weftnet.mesh.endpoints import host_of
from weftnet.mesh.gossip.gossip import UnicastOnly
from weftnet.mesh.gossip.pending import Pending
from weftnet.mesh.node import KNOCK_TIMEOUT_S, MeshNode

CHANNEL: Final = "WeftPing"
#: Time limit of a query. It exceeds the time for which the peer waits for its router's report.
TIMEOUT_S: Final = 3.0
#: Minimum interval between two reports that control requests from the router to answer queries,
#: and between two dials to one neighbour.
_PAUSE_S: Final = 0.2
_WAITING_MAX: Final = 8
_QUERY, _RESPONSE, _DIAL, _DIALLED = b"\1", b"\2", b"\3", b"\4"
_ID_LEN: Final = 8
_STATE: Final = struct.Struct("!?Q")


class PeerState(NamedTuple):
    """A peer's response: whether its router runs, and how many of our datagrams it has received."""

    has_router: bool
    datagrams: int


class Dialled(NamedTuple):
    """The result of a neighbour's dial to our TCP port at ``ip``, which may be a NAT's address."""

    is_open: bool
    ip: str


def datagrams_from(report: RouterReport | None, peer: PeerName) -> int:
    """Count the datagrams that the router process has received directly from a peer.

    Datagrams that the kernel's fast path has handled are not counted.
    """
    links = () if report is None else (*report.forwarders, *report.paths)
    return sum(one.rx_datagrams - one.kernel_rx_frames for one in links if one.peer == peer.octets)


class PeerQueries(UnicastOnly):
    """Sends queries to peers, and responds to their queries."""

    def __init__(self, mesh: MeshNode, link: LinkServer) -> None:
        self.mesh, self._link = mesh, link
        self._channel = mesh.channel(CHANNEL, self)
        self._received: dict[PeerName, deque[bytes]] = {}
        self._responses = Reconciler("respond to 'weft ping'", self._respond, pause_s=_PAUSE_S)
        self._pending = Pending[PeerState](self._channel, TIMEOUT_S)
        self._dials = Pending[Dialled](self._channel, KNOCK_TIMEOUT_S + 3 * _PAUSE_S)
        #: For each neighbour that is being dialled, the IDs of its queries.
        self._dialling: dict[PeerName, deque[bytes]] = {}
        self._tasks: TaskGroup | None = None

    async def run(self) -> None:
        """Respond to queries until cancelled."""
        try:
            async with anyio.create_task_group() as self._tasks:
                await self._responses.run()
        finally:
            self._tasks = None

    async def ask(self, peer: PeerName) -> PeerState | None:
        """Return a peer's state; None if its control does not respond."""
        return await self._pending.request(peer, lambda ident: _QUERY + ident.to_bytes(_ID_LEN))

    async def ask_to_dial(self, peer: PeerName) -> Dialled | None:
        """Have a neighbour dial this node; return None if it does not respond, as 0.6.0 does."""
        return await self._dials.request(peer, lambda ident: _DIAL + ident.to_bytes(_ID_LEN))

    async def _dial(self, peer: PeerName, idents: deque[bytes]) -> None:
        """Dial a neighbour while it has queries. One dial serves all queries that wait."""
        while idents and (addr := self.mesh.port_of_neighbour(peer)):
            result = bytes([not await self.mesh.knock(addr)]) + pack(host_of(addr))
            while idents:
                self._channel.send(peer, _DIALLED + idents.pop() + result)
            await anyio.sleep(_PAUSE_S)
        del self._dialling[peer]

    async def _respond(self) -> None:
        if not self._received:
            return
        report = None
        with suppress(RouterUnavailableError):
            report = await self._link.request_report(0)
        received, self._received = self._received, {}
        for peer, idents in received.items():
            state = _STATE.pack(report is not None, datagrams_from(report, peer))
            for ident in idents:
                self._channel.send(peer, _RESPONSE + ident + state)

    def on_unicast(self, source: PeerName, data: bytes, _now: float) -> None:
        """Handle a query or a response, and ignore anything else."""
        kind, ident, rest = data[:1], data[1 : 1 + _ID_LEN], data[1 + _ID_LEN :]
        if kind == _QUERY and self.mesh.peers.get(source) is not None:
            self._received.setdefault(source, deque(maxlen=_WAITING_MAX)).append(ident)
            self._responses.request()
        elif kind == _RESPONSE and len(rest) >= _STATE.size:
            state = PeerState(*_STATE.unpack_from(rest))
            self._pending.resolve(source, int.from_bytes(ident), state)
        elif kind == _DIAL and self._tasks is not None and self.mesh.neighbour_address(source):
            if source not in self._dialling:
                self._dialling[source] = deque(maxlen=_WAITING_MAX)
                self._tasks.start_soon(self._dial, source, self._dialling[source])
            self._dialling[source].append(ident)
        elif kind == _DIALLED and len(rest[1:]) in (4, 16):
            result = Dialled(bool(rest[0]), unpack(rest[1:]))
            self._dials.resolve(source, int.from_bytes(ident), result)
