"""Runs the TLS sessions in which two members exchange the offer and the answer of a direct path.

    offerer                                   answerer
       1  ClientHello              ────▶
       2                           ◀────      ServerHello … Finished
       3  … Finished, the offer    ────▶
       4                           ◀────      the answer

Each of the four steps, or *flights*, is one gossip unicast. No flight is retransmitted. After a
loss, the next offer starts a new session.

Sans-IO. Ref: docs/protocol/paths.md#with-host-keys.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from weftnet.base.errors import NotAMemberError
from weftnet.base.names import PeerName
from weftnet.mesh.connection.key_handshake import Roster, new_session

#: Maximum number of sessions that wait for an offer. Each session takes about 40 kB.
WAITING_MAX: Final = 256
FIRST_STEP: Final = 1


class Flight(msgspec.Struct, frozen=True, tag="tls"):
    """The TLS records of one step, for the offer with this ``uid``."""

    uid: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
    step: Annotated[int, msgspec.Meta(ge=FIRST_STEP, le=4)]
    records: bytes

    @property
    def is_of_offerer(self) -> bool:
        """True for the first and the third step."""
        return self.step % 2 == 1


class PathSession:
    """One end of the session with ``peer``, begun at the time ``at``."""

    def __init__(
        self, roster: Roster, peer: PeerName, uid: bytes, at: float, *, offers: bool
    ) -> None:
        self.uid = uid
        self.at = at
        self.own_key = roster.key.public
        self.tls = new_session(roster.key, client=offers)
        self._roster = roster
        self._peer = peer
        #: The last step that either end has taken.
        self._step = 0

    def expects(self, flight: Flight) -> bool:
        """Return whether a flight is the next one, rather than, say, a duplicate."""
        return (flight.uid, flight.step) == (self.uid, self._step + 1)

    def receive(self, flight: Flight) -> bytes | None:
        """Handle the expected flight. Return the offer or the answer that it contains, or None.

        Raises:
            RemoteProtocolError: the handshake has failed, or the key is not that of the peer.
        """
        self._step = flight.step
        message = self.tls.receive(bytearray(flight.records))
        if self.tls.peer_key and (refusal := self._roster.refusal(self._peer, self.tls.peer_key)):
            raise NotAMemberError(refusal)
        return message

    def next_flight(self, message: bytes = b"") -> Flight:
        """Return our next flight. It includes ``message``, the offer or the answer, if given."""
        if message:
            self.tls.send(message)
        self._step += 1
        return Flight(self.uid, self._step, self.tls.bytes_to_send())
