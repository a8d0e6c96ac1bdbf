"""Serves the gossip channel ``WeftPing``, on which a node queries a peer that ignores its pings.

Pings travel over UDP, but gossip travels over TCP. A query can therefore distinguish between a dead
host, a dead router process and blocked UDP. The messages are these, with lengths in bytes:

    query     1 | ID (8)
    response  2 | ID (8) | 1 if the router responds | datagrams received from the querier (8)

Ref: docs/protocol/echoes.md#ping-queries.
"""

from __future__ import annotations

import struct
from collections import deque
from contextlib import suppress
from typing import Final, NamedTuple

from weftnet.base.names import PeerName
from weftnet.base.reconciler import Reconciler
from weftnet.contract.ipc import RouterReport
from weftnet.control.router_link.link import LinkServer, RouterUnavailableError
from weftnet.mesh.gossip.gossip import UnicastOnly
from weftnet.mesh.gossip.pending import Pending
from weftnet.mesh.interface import Mesh

CHANNEL: Final = "WeftPing"
#: Time limit of a query. It exceeds the time for which the peer waits for its router's report.
TIMEOUT_S: Final = 3.0
#: Minimum interval between two reports that control requests from the router to answer queries.
_PAUSE_S: Final = 0.2
_WAITING_MAX: Final = 8
_QUERY, _RESPONSE = b"\1", b"\2"
_ID_LEN: Final = 8
_STATE: Final = struct.Struct("!?Q")


class PeerState(NamedTuple):
    """A peer's response: whether its router runs, and how many of our datagrams it has received."""

    has_router: bool
    datagrams: int


def datagrams_from(report: RouterReport | None, peer: PeerName) -> int:
    """Count the datagrams that the router process has received directly from a peer.

    Datagrams that the kernel's fast path has handled are not counted.
    """
    links = () if report is None else (*report.forwarders, *report.paths)
    return sum(one.rx_datagrams - one.kernel_rx_frames for one in links if one.peer == peer.octets)


class PeerQueries(UnicastOnly):
    """Sends queries to peers, and responds to their queries."""

    def __init__(self, mesh: Mesh, link: LinkServer) -> None:
        self._mesh, self._link = mesh, link
        self._channel = mesh.channel(CHANNEL, self)
        self._received: dict[PeerName, deque[bytes]] = {}
        self._responses = Reconciler("respond to 'weft ping'", self._respond, pause_s=_PAUSE_S)
        self.run = self._responses.run
        self._pending = Pending[PeerState](self._channel, TIMEOUT_S)

    async def ask(self, peer: PeerName) -> PeerState | None:
        """Return a peer's state; None if its control does not respond."""
        return await self._pending.request(peer, lambda ident: _QUERY + ident.to_bytes(_ID_LEN))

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
        if kind == _QUERY and self._mesh.peers.get(source) is not None:
            self._received.setdefault(source, deque(maxlen=_WAITING_MAX)).append(ident)
            self._responses.request()
        elif kind == _RESPONSE and len(rest) >= _STATE.size:
            state = PeerState(*_STATE.unpack_from(rest))
            self._pending.resolve(source, int.from_bytes(ident), state)
