"""Detours that take gossip around a neighbour that has stopped forwarding it. Sans-IO.

All routers must compute the same gossip routes, and Weave Net uses every open connection. So the
routes cannot avoid a faulty peer. Instead, the node before the fault repairs it locally, as in fast
reroute (RFC 5714).

A node keeps a copy of each message that a neighbour has to forward, and then sends the neighbour a
request. If the neighbour responds, the copies are dropped. Otherwise the neighbour is *stalled*,
and the copies take a source route, which cannot loop. Echoes, the probes between neighbours' router
processes, could not detect this fault. A router process answers them even while its control
process, which forwards gossip, hangs.

Ref: docs/protocol/echoes.md#detours-of-gossip.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.names import PeerName
from weftnet.mesh.connection.connection import Connection
from weftnet.mesh.connection.protocol import Envelope, Tag, decode_envelope, encode_envelope
from weftnet.mesh.gossip.gossip import GossipData, UnicastOnly
from weftnet.mesh.gossip.peer_info import Record
from weftnet.mesh.timers import CoreTimers, Due
from weftnet.mesh.topology.local_peer import LocalPeer
from weftnet.mesh.topology.peers import Peers
from weftnet.mesh.topology.routes import NAME_ORDER

CHANNEL: Final = "WeftDetours"
REQUEST: Final = b"\x01"
RESPONSE: Final = b"\x02"

#: Time-out for a response.
WAIT_S: Final = 1.0
#: Maximum by which the time-out is extended for a neighbour whose responses have been slow.
ALLOWANCE_S: Final = 8.0
_HALF_LIFE_S: Final = 60.0
#: Minimum interval between two requests to one neighbour. Also, if a timer fires late by more than
#: this, this node itself has paused, and the response may be waiting unread.
PACE_S: Final = 0.25
#: Minimum interval between two requests if only broadcasts are kept and the link's datagrams still
#: pass. A request after each broadcast would triple the number of messages on all nodes.
BROADCAST_PACE_S: Final = 10.0
KEPT_MAX: Final = 32
PAYLOAD_LEN_MAX: Final = 1024 * 1024
HOPS_MAX: Final = 32
_NAME_LEN: Final = 6

_Parents = dict[PeerName, PeerName]


class Unicast(NamedTuple):
    """A unicast with its encoded envelope."""

    destination: PeerName
    payload: bytes


class Broadcast(NamedTuple):
    """A broadcast, which is encoded only if it takes a detour."""

    channel: str
    source: PeerName
    data: GossipData


@dataclass(slots=True)
class _Hop:
    """The messages that are kept for one neighbour.

    ``asked`` were sent before the outstanding request, and ``unasked`` after it.
    """

    name: PeerName
    asked: tuple[Unicast | Broadcast, ...] = ()
    unasked: deque[Unicast | Broadcast] = field(default_factory=lambda: deque(maxlen=KEPT_MAX))
    asked_at: float = 0.0
    stalls_at: float = math.inf
    is_stalled: bool = False
    is_urgent: bool = False
    peak_s: float = 0.0

    @property
    def deadline(self) -> float:
        if self.asked or not self.unasked:
            return self.stalls_at
        return self.asked_at + (PACE_S if self.is_urgent else BROADCAST_PACE_S)


class Detours(UnicastOnly):
    """The owner of the channel ``WeftDetours``. ``records`` show which peers have the feature."""

    def __init__(
        self, peers: Peers, local: LocalPeer, records: Mapping[PeerName, Record], timers: CoreTimers
    ) -> None:
        self._peers = peers
        self._local = local
        self._records = records
        self._timers = timers
        self._hops = WeakKeyDictionary[Connection, _Hop]()
        self._healthy: tuple[object, _Parents] = (None, {})

    def divert(self, connection: Connection, message: Unicast | Broadcast) -> bool:
        """Keep a copy of a message for a neighbour; return True if it took a detour instead."""
        if (peer := connection.peer) is None:
            return False
        if isinstance(message, Unicast):
            is_relayed = message.destination != peer.name
        else:
            is_relayed = self._leads_further(peer.name)
        if not (is_relayed or connection.is_silent) or not self._takes_part(peer.name):
            return False
        if isinstance(message, Unicast) and len(message.payload) > PAYLOAD_LEN_MAX:
            return False
        if (hop := self._hops.get(connection)) is None:
            hop = self._hops[connection] = _Hop(peer.name)
        if hop.is_stalled:
            return self._send_around(hop.name, message)
        hop.unasked.append(message)
        is_filling = len(hop.unasked) > KEPT_MAX // 2
        hop.is_urgent |= isinstance(message, Unicast) or connection.is_silent or is_filling
        self._timers.set_by(Due.DETOURS, hop.deadline)
        return False

    def link_silent(self, connection: Connection) -> None:
        """Check soon whether the neighbour has received the messages that are kept for it."""
        if (hop := self._hops.get(connection)) is not None and hop.unasked:
            hop.is_urgent = True
            self._timers.set_by(Due.DETOURS, hop.deadline)

    def timeout(self, now: float) -> None:
        """Send the requests that are due, and divert the messages of neighbours that stalled."""
        for connection, hop in list(self._hops.items()):
            if not connection.registered:
                del self._hops[connection]
                continue
            if now > hop.stalls_at + PACE_S:
                hop.stalls_at = now + PACE_S
            elif now >= hop.stalls_at:
                self._stall(hop)
            elif now >= hop.deadline:
                self._ask(hop, now)
            if hop.deadline < math.inf:
                self._timers.set_by(Due.DETOURS, hop.deadline)

    # --- the channel -----------------------------------------------------------------------------

    def on_unicast(self, source: PeerName, data: bytes, now: float) -> None:
        """Handle a message. Damaged data is ignored, since the neighbour may only be a relay."""
        if (connection := self._local.get(source)) is None:
            return
        if data == REQUEST:
            self._send(source, RESPONSE)
        elif data != RESPONSE:
            if (detour := decode_detour(data)) is not None:
                self._send_along(*detour)
        elif (hop := self._hops.get(connection)) is not None:
            hop.peak_s = min(max(hop.peak_s, 2 * (now - hop.asked_at)), ALLOWANCE_S)
            hop.asked, hop.stalls_at, hop.is_stalled = (), math.inf, False
            if hop.unasked:
                self._timers.set_by(Due.DETOURS, hop.deadline)

    # --- inside ----------------------------------------------------------------------------------

    def _takes_part(self, name: PeerName) -> bool:
        """Return whether a peer is known to run Weftnet, since Weave Net makes no detours."""
        return name in self._records

    def _neighbours(self, name: PeerName) -> frozenset[PeerName]:
        return frozenset() if (peer := self._peers.get(name)) is None else peer.neighbours

    def _leads_further(self, neighbour: PeerName) -> bool:
        """Return whether a neighbour may have to forward broadcasts to peers beyond ours."""
        ourself = self._peers.ourself
        if len(self._peers) <= len(ourself.neighbours) + 1:
            return False
        return bool(self._neighbours(neighbour) - ourself.neighbours - {ourself.name})

    def _ask(self, hop: _Hop, now: float) -> None:
        hop.peak_s *= 0.5 ** ((now - hop.asked_at) / _HALF_LIFE_S)
        hop.asked, hop.asked_at, hop.stalls_at = tuple(hop.unasked), now, now + WAIT_S + hop.peak_s
        hop.unasked.clear()
        hop.is_urgent = False
        self._send(hop.name, REQUEST)

    def _stall(self, hop: _Hop) -> None:
        kept = (*hop.asked, *hop.unasked)
        hop.asked, hop.stalls_at, hop.is_stalled = (), math.inf, True
        hop.unasked.clear()
        for message in kept:
            self._send_around(hop.name, message)

    def _send_around(self, stalled: PeerName, message: Unicast | Broadcast) -> bool:
        if isinstance(message, Unicast):
            route = self._route(message.destination)
            return self._send_along(Tag.GOSSIP_UNICAST, route, message.payload)
        routes = self._routes_behind(stalled, message.source)
        for data in message.data.encode() if routes else ():
            payload = encode_envelope(Envelope(message.channel, message.source, data))
            for route in routes:
                self._send_along(Tag.GOSSIP_BROADCAST, route, payload)
        return bool(routes)

    def _routes_behind(self, stalled: PeerName, source: PeerName) -> list[list[PeerName]]:
        """List the routes to a neighbour, and to the peers that get a broadcast from it."""
        # Try to reach the neighbour itself too, since only its connection to us may have failed.
        routes = [self._route(stalled)]
        if self._leads_further(stalled):
            skipped = {stalled}
            for name, parent in _search(source, self._neighbours).items():
                if parent in skipped and name != self._peers.ourself.name:
                    routes.append(self._route(name))
                    if not routes[-1]:
                        skipped.add(name)
        return list(filter(None, routes))

    def _route(self, destination: PeerName) -> list[PeerName]:
        """List the hops of a route that avoids stalled neighbours; empty if there is no route."""
        ourself = self._peers.ourself.name
        stalled = {hop.name for by, hop in self._hops.items() if hop.is_stalled and by.registered}
        made_of = (self._peers.generation, len(self._records), stalled)
        if self._healthy[0] != made_of:
            self._healthy = made_of, _search(ourself, lambda name: self._onward(name, stalled))
        parents, route = self._healthy[1], []
        while destination != ourself and destination in parents:
            route.append(destination)
            destination = parents[destination]
        return route[::-1]

    def _onward(self, name: PeerName, stalled: Set[PeerName]) -> frozenset[PeerName]:
        """Return the peers that can be the next hop of a detour after the peer ``name``."""
        peer = self._peers.get(name)
        if peer is self._peers.ourself:
            return peer.neighbours_established - stalled
        if peer is None or name in stalled or not self._takes_part(name):
            return frozenset()
        return peer.neighbours_established

    def _send_along(self, tag: int, route: Sequence[PeerName], payload: bytes) -> bool:
        """Send a message along a source route.

        The last hop gets the message unwrapped, so that peer need not know about detours.
        """
        if not 0 < len(route) <= HOPS_MAX or len(payload) > PAYLOAD_LEN_MAX:
            return False
        if len(route) > 1:
            return self._send(route[0], encode_detour(tag, route[1:], payload))
        return self._queue(route[0], tag, payload)

    def _send(self, neighbour: PeerName, data: bytes) -> bool:
        envelope = Envelope(CHANNEL, self._peers.ourself.name, data, neighbour)
        return self._queue(neighbour, Tag.GOSSIP_UNICAST, encode_envelope(envelope))

    def _queue(self, neighbour: PeerName, tag: int, payload: bytes) -> bool:
        connection = self._local.get(neighbour)
        return connection is not None and connection.queue.add_message(tag, payload)


def _search(root: PeerName, neighbours: Callable[[PeerName], frozenset[PeerName]]) -> _Parents:
    """Return each peer's parent in the routing tree of ``root``; parents precede their children."""
    parents, level = {root: root}, [root]
    while level:
        following: list[PeerName] = []
        for peer in sorted(level, key=NAME_ORDER):
            fresh = neighbours(peer).difference(parents)
            parents.update(dict.fromkeys(fresh, peer))
            following += fresh
        level = following
    return parents


def encode_detour(tag: int, route: Iterable[PeerName], payload: bytes) -> bytes:
    """Encode a gossip message with the hops that it has yet to take."""
    names = [name.octets for name in route]
    return b"".join((bytes((tag, len(names))), *names, payload))


def decode_detour(data: bytes) -> tuple[int, list[PeerName], bytes] | None:
    """Undo :func:`encode_detour`; return None if the data is damaged, or the route is invalid."""
    if len(data) < 2 or data[0] not in (Tag.GOSSIP_UNICAST, Tag.GOSSIP_BROADCAST) or not data[1]:
        return None
    end = 2 + data[1] * _NAME_LEN
    try:
        envelope = decode_envelope(data[0], data[end:])
    except RemoteProtocolError:
        return None
    route = [PeerName(data[at : at + _NAME_LEN]) for at in range(2, end, _NAME_LEN)]
    is_simple = len(set(route)) == len(route) and envelope.channel != CHANNEL
    if not is_simple or envelope.destination not in (None, route[-1]):
        return None
    return data[0], route, data[end:]
