"""The channel ``WeftJoin``, on which a member relays a joining host's TLS session. Sans-IO.

    newcomer ── its own TLS session with the inviter ────────────────────── inviter
             ── Hello(relay_to, records) ──▶ member ── Flight ──▶
             ◀─ Hello(records) ──────────────       ◀─ Flight ───

The member sees neither the token's secret nor the inviter's response. No message is retransmitted:
if one is lost, the newcomer begins a new session.

Ref: docs/protocol/members.md#through-a-member.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

import msgspec

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.names import PeerName
from weftnet.members.roster import SignedRoster
from weftnet.mesh import events
from weftnet.mesh.connection.key_handshake import Hello, new_session
from weftnet.mesh.gossip.gossip import UnicastOnly
from weftnet.mesh.interface import Mesh

if TYPE_CHECKING:
    from weftnet.crypto.tls import TlsSession

CHANNEL: Final = "WeftJoin"
#: Maximum number of sessions that a node relays, and of relayed sessions that it serves as the
#: inviter. A session at the inviter takes about 40 kB.
SESSIONS_MAX: Final = 256


class Flight(msgspec.Struct, frozen=True, omit_defaults=True):
    """The TLS records that one end of a session sends in one go.

    The relaying member chooses the number ``session``. ``addr`` is the newcomer's address.
    """

    session: Annotated[int, msgspec.Meta(ge=0)]
    records: bytes
    addr: Annotated[str, msgspec.Meta(max_length=64)] = ""
    is_response: bool = False


class Request(NamedTuple):
    """A request to join, from a host that has proved that it has ``key``.

    ``via`` is the member that relayed the request, if any.
    """

    hello: Hello
    key: bytes
    addr: str
    respond: Callable[[Hello], None]
    via: PeerName | None = None


class Relay(UnicastOnly):
    """The owner of the channel ``WeftJoin``.

    ``submit`` gets each request for which this host is the inviter, whether it was relayed or not.
    """

    def __init__(
        self,
        mesh: Mesh,
        roster: Callable[[], SignedRoster | None],
        submit: Callable[[Request], None],
    ) -> None:
        self._mesh = mesh
        self._roster = roster
        self._submit = submit
        self._channel = mesh.channel(CHANNEL, self)
        self._waiting: OrderedDict[tuple[PeerName, int], Callable[[bytes], None]] = OrderedDict()
        self._sessions: OrderedDict[tuple[PeerName, int], TlsSession] = OrderedDict()

    def handle(self, event: events.JoinRequested) -> None:
        """Submit a request that is meant for this host, or relay it to its inviter."""
        hello, own = event.request, self._mesh.options.name.octets
        respond = partial(self._mesh.respond_to_join, event.conn)
        roster = self._roster()
        if roster is not None and not hello.relay_to:
            self._submit(Request(hello, event.key, event.addr, respond))
            return
        if roster is None or (inviter := roster.list.owner(hello.relay_to)) is None:
            respond(Hello(own, refusal="the node there is not the inviter, and does not know it"))
            return
        flight = Flight(event.conn, hello.records, event.addr)
        if not self.send(inviter.peer, flight, lambda data: respond(Hello(own, records=data))):
            refusal = "the member there does not reach the inviter"
            respond(Hello(own, refusal=refusal, is_temporary=True))

    def send(self, inviter: PeerName, flight: Flight, take: Callable[[bytes], None]) -> bool:
        """Send a flight, and pass its response to ``take``; return False if it cannot be sent."""
        self._waiting[inviter, flight.session] = take
        if len(self._waiting) > SESSIONS_MAX:
            self._waiting.popitem(last=False)
        return self._channel.send(inviter, msgspec.msgpack.encode(flight))

    def on_unicast(self, source: PeerName, data: bytes, _now: float) -> None:
        """Handle a flight. A damaged one is ignored, since the neighbour may only be a relay."""
        try:
            flight = msgspec.msgpack.decode(data, type=Flight)
        except msgspec.DecodeError, ValueError, RecursionError:
            return
        if not flight.is_response:
            self._serve(source, flight)
        elif (take := self._waiting.pop((source, flight.session), None)) is not None:
            take(flight.records)

    def _serve(self, source: PeerName, flight: Flight) -> None:
        if (roster := self._roster()) is None or source not in self._mesh.peers:
            return
        ident = source, flight.session
        # Take the session out of the table. It stays out while a request awaits its response.
        tls = self._sessions.pop(ident, None) or new_session(roster.key, client=False)
        try:
            message = tls.receive(bytearray(flight.records))
            hello = None if message is None else Hello.decode(message)
        except RemoteProtocolError:
            return

        def respond(response: Hello | None) -> None:
            if response is not None:
                tls.send(response.encode())
            if response is None or response.is_dry_run:
                self._sessions[ident] = tls
                if len(self._sessions) > SESSIONS_MAX:
                    self._sessions.popitem(last=False)
            answer = Flight(flight.session, tls.bytes_to_send(), is_response=True)
            self._channel.send(source, msgspec.msgpack.encode(answer))

        if hello is None:
            respond(None)
        else:
            self._submit(Request(hello, tls.peer_key, flight.addr, respond, source))
