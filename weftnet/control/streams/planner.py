"""Decides which mesh connections get a stream, and which streams are no longer needed. Sans-IO.

A *stream* is a second TCP connection to a neighbour, over which the routers send frames if UDP is
blocked. The end that dialled the mesh connection requests a stream. The other end responds with a
*ticket*, a random value that the dialer presents when it opens the stream.

Routing counts hops, and does not distinguish TCP from UDP, so a stream could attract frames that
UDP could forward. To prevent that, a stream may only join two *islands*, which are sets of peers
that have no other route for frames between them.

Streams that are opened at the same time may still form a cycle. Each peer publishes its streams in
its gossiped record, so all peers agree on which stream of a cycle to close (*retire*). It is the
last one when the streams are sorted by the names of their ends.

Ref: docs/protocol/paths.md#frames-over-tcp.
"""

from __future__ import annotations

import hmac
import math
import random
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import Final

from weftnet.base.backoff import Backoff
from weftnet.base.names import PeerName
from weftnet.base.signals import Signal
from weftnet.contract.features import Feature
from weftnet.contract.ipc import OverlayMessage
from weftnet.contract.overlays import (
    SLEEVE,
    STREAM_CLOSED,
    STREAM_LOST,
    STREAM_OPEN,
    STREAM_REQUEST,
    STREAM_RETIRE,
    STREAM_TICKET,
)
from weftnet.mesh import events
from weftnet.mesh.gossip.peer_info import STREAMS_MAX
from weftnet.mesh.interface import Mesh
from weftnet.mesh.stream_handshake import TICKET_LEN
from weftnet.mesh.targets import SILENT_S
from weftnet.mesh.topology.changes import UPDATE_DEFERRAL_S

#: Minimum time that a new connection gets to try UDP, even if UDP failed on the previous one.
GRACE_S: Final = SILENT_S / 5
#: Replaces ``GRACE_S`` if the previous connection had a stream. A new route may have ended that
#: connection, and UDP may work over the new route. The time covers two heartbeats.
STREAMED_GRACE_S: Final = 0.8
#: Time limit from a request to its ticket.
REQUEST_S: Final = 3.0
#: Time limit from the ticket to a route over the stream.
TICKET_S: Final = 8.0
#: First and longest pause after a failed attempt; the first is also the pause after a refusal.
RETRY_S: Final = 1.0, 30.0
#: Time for which the planner tries to replace a lost stream, while routes still use the stream.
REPLACE_S: Final = 5.0
#: Pause between two requests to replace a lost stream.
REPLACE_PAUSE_S: Final = 0.1
#: Time for which a stream must be redundant before it is retired. The delay is needed because the
#: peers' records, which list the streams, arrive later than changes of the routes.
NEEDLESS_S: Final = 5.0
#: Time for which a failure of UDP is remembered after a connection has ended, for the next one.
_REMEMBERED_S: Final = 30.0

_Ends = tuple[bytes, bytes]


@dataclass(slots=True, eq=False)
class Link:
    """A connection whose ends both offer streams. ``source`` is the address of our end."""

    conn: int
    peer: PeerName
    addr: str
    source: str
    outbound: bool
    #: No request is sent before this time.
    retry_at: float
    backoff: Backoff
    has_stream: bool = False
    #: While this is false, any route to the peer is left over from the previous connection.
    is_established: bool = False
    #: A heartbeat of the neighbour has arrived.
    is_heard: bool = False
    #: UDP has worked on this connection. If it fails later, the other IP family is still untried.
    had_udp: bool = False
    replace_until: float = -math.inf
    #: The deadline of the attempt to open a stream; None if no attempt is in progress.
    attempt_until: float | None = None
    awaits_ticket: bool = False
    ticket: bytes = field(default=b"", repr=False)
    retire_at: float = math.inf


class StreamPlanner:
    """Plans this node's streams.

    Call :meth:`plan` after each input, and again at the time that it returns. ``rng`` generates the
    tickets.
    """

    def __init__(self, mesh: Mesh, rng: random.Random) -> None:
        #: True while a router that supports streams is connected.
        self.has_router = False
        #: The connections without UDP whose peers are reached by another connection's stream.
        self.standby: frozenset[int] = frozenset()
        #: Asks the caller to open a stream with a ticket. It reports a failure to :meth:`failed`.
        self.dial = Signal[[Link, bytes]]()
        self.to_router = Signal[[OverlayMessage]]()
        self._mesh = mesh
        self._rng = rng
        self._links: dict[int, Link] = {}
        #: For each peer, the time since which UDP has not worked.
        self._blocked_since: dict[PeerName, float] = {}
        #: For each peer, the time at which its last connection ended.
        self._gone_at: dict[PeerName, float] = {}
        #: The peers whose frames were most recently sent over a stream.
        self._streamed: set[PeerName] = set()
        self._published: tuple[bytes, ...] = ()

    @property
    def streaming(self) -> list[Link]:
        """The connections that have a stream."""
        return [link for link in self._links.values() if link.has_stream]

    # --- inputs ----------------------------------------------------------------------------------

    def handle_mesh_event(self, event: events.Event) -> bool:
        """Handle an event of the mesh; return True if a new plan is needed."""
        now = self._mesh.now()
        match event:
            case events.ConnectionAdded(conn=conn, peer=peer) if Feature.STREAMS in dict(
                event.features
            ):
                backoff = Backoff(*RETRY_S, self._rng)
                grace_s = STREAMED_GRACE_S if peer in self._streamed else GRACE_S
                self._links[conn] = Link(
                    conn, peer, event.addr, event.source, event.outbound, now + grace_s, backoff
                )
                self._forget_gone(now)
                self._gone_at.pop(peer, None)
                self._blocked_since.setdefault(peer, now)
            case events.ConnectionEstablished(conn=conn) if conn in self._links:
                self._links[conn].is_established = True
                self._await_route(self._links[conn])
            case events.ConnectionGone(conn=conn, peer=peer) if conn in self._links:
                del self._links[conn]
                self._gone_at[peer] = now
            case events.OverlayControl(conn=conn) if conn in self._links:
                if (event.overlay, event.kind) == (SLEEVE, STREAM_REQUEST):
                    self._handle_request(self._links[conn], now)
                elif (event.overlay, event.kind) == (SLEEVE, STREAM_TICKET):
                    self._handle_ticket(self._links[conn], event.data, now)
                else:
                    return False
            case events.DirectoryChanged():
                return bool(self._blocked_since)
            case _:
                return isinstance(event, events.RoutesChanged)
        return True

    def handle_stream_state(self, conn: int, state: int) -> None:
        """Handle the router's message that a connection's stream is open, closed or lost."""
        if (link := self._links.get(conn)) is None:
            return
        now = self._mesh.now()
        if state == STREAM_OPEN:
            self._blocked_since[link.peer] = now - SILENT_S
            # A stream from the previous connection ends the time for which UDP is tried.
            link.had_udp, link.retry_at = False, min(link.retry_at, now + REPLACE_PAUSE_S)
            self._streamed.add(link.peer)
        elif state == STREAM_CLOSED:
            self._streamed.discard(link.peer)
        if state in (STREAM_OPEN, STREAM_CLOSED):
            link.replace_until = -math.inf
        elif state == STREAM_LOST and link.has_stream:
            link.replace_until = now + REPLACE_S
        link.has_stream, link.retire_at = state == STREAM_OPEN, math.inf

    def handle_heartbeat(self, conn: int) -> None:
        """Handle the router's message that a neighbour's heartbeat has arrived."""
        if (link := self._links.get(conn)) is not None and not link.is_heard:
            link.is_heard = True
            self._await_route(link)

    def _await_route(self, link: Link) -> None:
        """Delay the next request for a stream if UDP works, although there is no route yet.

        The route appears only when the neighbour's topology update has arrived.
        """
        works = link.is_established and (link.is_heard or link.peer not in self._streamed)
        if works and not link.has_stream and link.attempt_until is None:
            link.retry_at = max(link.retry_at, self._mesh.now() + 2 * UPDATE_DEFERRAL_S)

    def redeem(self, ticket: bytes) -> Link | None:
        """Consume a ticket, and return its connection, or None for an unknown or used ticket."""
        for link in self._attempts():
            if link.ticket and hmac.compare_digest(link.ticket, ticket):
                link.ticket = b""
                return link
        return None

    def failed(self, link: Link) -> None:
        """End an attempt that has not resulted in a route, and schedule the next one."""
        _end_attempt(link)
        link.retry_at = self._mesh.now() + link.backoff.next_delay()

    def _handle_request(self, link: Link, now: float) -> None:
        if link.outbound:
            return
        _end_attempt(link)
        if self.has_router and self._may_accept(link, now):
            link.ticket, link.attempt_until = self._rng.randbytes(TICKET_LEN), now + TICKET_S
        self._mesh.send_overlay_control(link.conn, SLEEVE, STREAM_TICKET, link.ticket)

    def _may_accept(self, link: Link, now: float) -> bool:
        if link.has_stream or now < link.replace_until:
            return True  # The dialer may have seen the end of the stream before we did.
        if self._mesh.routes.frame_hop(link.peer) is not None:
            return False
        others = {each.peer for each in self._attempts()}
        return not others or others.isdisjoint(self._island(link.peer))

    def _handle_ticket(self, link: Link, ticket: bytes, now: float) -> None:
        if not link.awaits_ticket:
            return
        _end_attempt(link)
        if len(ticket) == TICKET_LEN:
            link.attempt_until = now + TICKET_S
            self.dial.emit(link, ticket)
        elif now >= link.replace_until:
            # The delay is random, since two simultaneous requests can cause each other's refusal.
            link.retry_at = now + RETRY_S[0] * self._rng.uniform(0.5, 1.5)

    def _attempts(self) -> list[Link]:
        return [link for link in self._links.values() if link.attempt_until is not None]

    def _forget_gone(self, now: float) -> None:
        for peer in [peer for peer, at in self._gone_at.items() if now > at + _REMEMBERED_S]:
            del self._gone_at[peer]
            self._streamed.discard(peer)
            self._blocked_since.pop(peer, None)

    # --- the plan --------------------------------------------------------------------------------

    def plan(self) -> float:
        """Request and retire streams; return the time of the next plan if no input comes first."""
        now = self._mesh.now()
        self._forget_gone(now)
        links = sorted(self._without_udp(now), key=lambda link: link.peer.octets)
        for link in links:
            self._check_attempt(link, now)
        waited = {link: self._blocked_since[link.peer] + SILENT_S for link in links}
        blocked = [link for link in links if now >= waited[link]]
        self._publish([link for link in links if link.has_stream or now < link.replace_until])
        streams = self._all_streams() if blocked else set()
        self._choose_standby(blocked, streams)
        times = [at - lead_s for at in waited.values() for lead_s in (0, GRACE_S)]
        for link in links:
            if link.had_udp and now >= waited[link] - GRACE_S:
                self._try_other_family(link)
        for link in blocked:
            if link.outbound and link.has_stream:
                self._check_need(link, streams, now)
            elif link.outbound:
                self._request(link, now)
        for link in links:
            times += (link.retry_at, link.retire_at, link.replace_until, link.attempt_until or now)
        return min((at for at in times if at > now), default=math.inf)

    def _without_udp(self, now: float) -> Iterator[Link]:
        hop_to = self._mesh.routes.frame_hop
        for link in self._links.values():
            is_direct = link.is_established and hop_to(link.peer) == link.peer
            if link.has_stream or now < link.replace_until or not is_direct:
                self._blocked_since.setdefault(link.peer, now)
                yield link
            elif self._blocked_since.pop(link.peer, None) is not None:
                _end_attempt(link)
                link.had_udp = True
                self._streamed.discard(link.peer)

    def _check_attempt(self, link: Link, now: float) -> None:
        if link.attempt_until is None:
            return
        is_routed = self._mesh.routes.frame_hop(link.peer) == link.peer
        if link.has_stream and is_routed and not link.ticket:
            _end_attempt(link)
            link.backoff.reset()
        elif now >= link.attempt_until:
            self.failed(link)

    def _try_other_family(self, link: Link) -> None:
        if link.outbound and self._mesh.routes.frame_hop(link.peer) is None:
            link.had_udp = False
            # Without a router, UDP fails because of this node, and another family would not help.
            if self.has_router:
                self._mesh.try_other_family(link.conn)

    def _request(self, link: Link, now: float) -> None:
        if not self.has_router or link.attempt_until is not None or now < link.retry_at:
            return
        hop = self._mesh.routes.frame_hop(link.peer)
        if hop == link.peer or (hop is None and not self._attempts()):
            link.attempt_until, link.awaits_ticket = now + REQUEST_S, True
            link.retry_at = now + REPLACE_PAUSE_S
            self._mesh.send_overlay_control(link.conn, SLEEVE, STREAM_REQUEST, b"")

    def _check_need(self, link: Link, streams: Collection[_Ends], now: float) -> None:
        """Retire a stream if UDP and the streams that sort before it already join its two ends."""
        ourself = self._mesh.options.name
        own = _ends(ourself.octets, link.peer.octets)
        if ourself not in self._island(link.peer, {each for each in streams if each >= own}):
            link.retire_at = math.inf
        elif now < link.retire_at:
            link.retire_at = min(link.retire_at, now + NEEDLESS_S)
        else:
            link.retire_at = now + NEEDLESS_S  # Repeat the message, which a slow router may miss.
            self._mesh.send_overlay_control(link.conn, SLEEVE, STREAM_RETIRE, b"")
            self.to_router.emit(OverlayMessage(link.peer.octets, link.conn, STREAM_RETIRE))

    def _choose_standby(self, blocked: list[Link], streams: Collection[_Ends]) -> None:
        if not streams:
            self.standby = frozenset()
            return
        by_udp, hop_to = self._island(self._mesh.options.name, streams), self._mesh.routes.frame_hop
        self.standby = frozenset(
            link.conn
            for link in blocked
            if link.peer not in by_udp and hop_to(link.peer) not in (None, link.peer)
        )

    def _publish(self, links: list[Link]) -> None:
        names = tuple(link.peer.octets for link in links)
        if names != self._published:
            self._published = names
            self._mesh.describe(streams=names[:STREAMS_MAX])

    def _all_streams(self) -> set[_Ends]:
        named = {info.name: info.streams for info in self._mesh.peer_infos().values()}
        named[self._mesh.options.name.octets] = self._published
        return {_ends(one, other) for one, others in named.items() for other in others}

    def _island(self, start: PeerName, without: Collection[_Ends] = ()) -> set[PeerName]:
        """Return the peers that frames reach from ``start``, avoiding the links in ``without``."""
        graph = self._mesh.routes.frame_graph()
        found, queue = {start}, [start]
        for peer in queue:
            for other in graph.of(peer) - found:
                if _ends(peer.octets, other.octets) not in without:
                    found.add(other)
                    queue.append(other)
        return found


def _ends(one: bytes, other: bytes) -> _Ends:
    return (one, other) if one < other else (other, one)


def _end_attempt(link: Link) -> None:
    link.attempt_until, link.awaits_ticket, link.ticket = None, False, b""
