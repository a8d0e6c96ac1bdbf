"""Negotiates direct paths with other peers on the gossip channel ``WeftPaths``. Sans-IO.

A direct path joins the routers of two peers that have no connection. One peer sends an offer, and
the other sends an answer. Control keeps an offer only until it is answered, and then passes the
agreed path to the router. This module needs no timer, since the router repeats its request for a
path every second while frames are relayed.

Members of a network with host keys exchange offer and answer inside TLS
(:mod:`weftnet.control.paths.handshake`).

Ref: docs/protocol/paths.md#offer-and-answer.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec.structs import asdict

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.names import PeerName
from weftnet.contract.features import Feature
from weftnet.contract.ipc import (
    OpenPath,
    PathRefused,
    PathWanted,
    is_trusted,
)
from weftnet.control.paths.handshake import FIRST_STEP, WAITING_MAX, Flight, PathSession
from weftnet.control.paths.keeper import make_grant
from weftnet.control.paths.messages import (
    CHANNEL,
    REASON_LEN_MAX,
    VNIS,
    Answer,
    Offer,
    Refusal,
    Seen,
    Terms,
    decode,
    encode,
)
from weftnet.control.paths.reflexive import ReflexiveAddresses
from weftnet.crypto.ciphers import Cipher, choose, datagram_key, transcript
from weftnet.crypto.handshake import KeyPair, session_key
from weftnet.mesh.gossip.gossip import UnicastOnly
from weftnet.mesh.interface import Mesh
from weftnet.mesh.timers import RateLimits

#: Time for which an offer waits for its answer.
ANSWER_WAIT_S: Final = 2.0
#: Number of unanswered offers after which the router is notified of the failure.
OFFERS_MAX: Final = 3
#: Time after an agreement during which the router's requests are ignored, since the router may have
#: sent them before it received the path.
_CROSSING_S: Final = 0.5
_PEERS_MAX: Final = 16_384
_PROOF_LEN: Final = 8
#: Number of offers per peer that are remembered in order to detect duplicates. It covers all offers
#: that a peer makes while a relay hangs.
_RECEIVED_MAX: Final = 32

NOT_SUPPORTED: Final = "it runs Weave Net"
TURNED_OFF: Final = "direct paths are turned off there"
NO_ANSWER: Final = "it does not answer offers of a direct path"
OTHER_PASSWORD: Final = "the two nodes have no password in common"
NO_KEY: Final = "one of the two nodes has no listed host key"


class _Sent(NamedTuple):
    """An offer that waits for its answer, and the number of the attempt."""

    offer: Offer
    encoded: bytes
    keys: KeyPair | PathSession
    at: float
    number: int


class PathOffers(UnicastOnly):
    """Makes this node's offers, and answers the offers of other peers.

    ``ciphers`` lists the node's ciphers. ``to_router`` sends the router a message, and returns
    False if no router can receive it.
    """

    def __init__(
        self, mesh: Mesh, ciphers: str, to_router: Callable[[OpenPath | PathRefused], bool]
    ) -> None:
        options = mesh.options
        self._mesh = mesh
        self._ciphers = ciphers
        self._to_router = to_router
        self._trusted = tuple(map(str, options.trusted_subnets))
        self._channel = mesh.channel(CHANNEL, self)
        self.reflexive = ReflexiveAddresses(mesh, self._channel)
        self._sent: dict[PeerName, _Sent] = {}
        #: The TLS sessions that wait for their offer, the oldest first.
        self._waiting: dict[PeerName, PathSession] = {}
        self._agreed_at: dict[PeerName, float] = {}
        #: The UIDs of each peer's recent offers. A stalled relay may deliver an offer late, after a
        #: copy has already arrived by another route.
        self._received: dict[PeerName, list[bytes]] = {}
        self._limits = RateLimits(burst=5, interval_s=1.0, sources_max=_PEERS_MAX)

    def wanted(self, request: PathWanted) -> None:
        """Offer a path to a peer, unless an offer is under way or the peer cannot have one."""
        peer, now = PeerName(request.peer), self._mesh.now()
        if peer in self._mesh.peers.ourself.neighbours:
            return  # The peer's first heartbeat reached the router before the new connection did.
        sent = self._sent.get(peer)
        if sent is not None and now < sent.at + ANSWER_WAIT_S:
            return
        if (waiting := self._waiting.get(peer)) is not None and now < waiting.at + ANSWER_WAIT_S:
            return
        if now < self._agreed_at.get(peer, now - _CROSSING_S) + _CROSSING_S:
            return
        self._sent.pop(peer, None)
        number = sent.number + 1 if sent and now < sent.at + 2 * ANSWER_WAIT_S else 1
        if (info := self._mesh.peer_info(peer)) is None:
            if peer in self._mesh.legacy_peers():
                self._to_router(PathRefused(request.peer, NOT_SUPPORTED))
        elif Feature.PATHS not in info.features:
            self._to_router(PathRefused(request.peer, TURNED_OFF))
        elif number > OFFERS_MAX:
            self._to_router(PathRefused(request.peer, NO_ANSWER))
        elif not (self._mesh.accepts_keyless or self._shares_keys(peer)):
            self._to_router(PathRefused(request.peer, NO_KEY))
        else:
            # A peer at another site may have an address in our trusted subnet, where we cannot
            # reach it. An unencrypted path may use only such addresses, so every second attempt is
            # encrypted.
            clear = not request.failures % 2 and any(map(self._trusts, info.ips))
            self._offer(peer, number, now, clear=clear)

    def forget(self, peers: tuple[PeerName, ...]) -> None:
        """Remove what is kept about peers that have left."""
        for peer in peers:
            self._sent.pop(peer, None)
            self._waiting.pop(peer, None)
            self._agreed_at.pop(peer, None)
            self._received.pop(peer, None)

    # --- the channel -----------------------------------------------------------------------------

    def on_unicast(self, source: PeerName, data: bytes, now: float) -> None:
        """Handle a message. Ignore damaged data, since the neighbour may only have forwarded it."""
        message = decode(data) if source in self._mesh.peers else None
        if isinstance(message, Seen):
            self.reflexive.note(source, message.address)
        elif isinstance(message, Offer):
            if self._takes_offer(source, message.uid, now):
                self._answer(source, message, data, now)
        elif isinstance(message, Flight):
            handle = self._handle_offerer if message.is_of_offerer else self._handle_answerer
            handle(source, message, now)
        elif message is not None and (sent := self._sent.get(source)) is not None:
            # If we made the offer inside TLS, an answer outside TLS could be forged by a relay.
            is_valid = isinstance(sent.keys, KeyPair) or isinstance(message, Refusal)
            if is_valid and sent.offer.uid == message.offer:
                self._handle_response(source, sent, message, data, now)

    # --- helpers ---------------------------------------------------------------------------------

    def _trusts(self, ip: str) -> bool:
        return bool(self._trusted) and is_trusted(ip, self._trusted)

    def _shares_keys(self, peer: PeerName) -> bool:
        roster = self._mesh.roster
        return roster is not None and self._mesh.is_member and roster.has_key(peer)

    def _terms(self, keys: KeyPair | None, passwords: tuple[bytes, ...], *, clear: bool) -> Terms:
        """Return our terms for an offer or an answer. ``keys`` is None if they go inside TLS."""
        own, seen = self.reflexive.addresses()
        public = b"" if keys is None else keys.public
        is_encrypted = keys is None or bool(passwords)
        return Terms(
            secrets.token_bytes(8),
            secrets.choice(VNIS),
            own,
            seen,
            public,
            self._ciphers,
            tuple(_proof(each, public) for each in passwords),
            clear and is_encrypted,
            renews=is_encrypted,
        )

    def _offer(self, peer: PeerName, number: int, now: float, *, clear: bool) -> None:
        keys: KeyPair | PathSession
        if (roster := self._mesh.roster) is not None and self._shares_keys(peer):
            offer = Offer(**asdict(self._terms(None, (), clear=clear)))
            keys = PathSession(roster, peer, offer.uid, now, offers=True)
            first = encode(keys.next_flight())
        else:
            keys = KeyPair.generate()
            offer = Offer(**asdict(self._terms(keys, self._mesh.options.passwords, clear=clear)))
            first = encode(offer)
        self._sent[peer] = _Sent(offer, encode(offer), keys, now, number)
        if not self._channel.send(peer, first):
            self._sent.pop(peer, None)

    def _takes_offer(self, peer: PeerName, uid: bytes, now: float) -> bool:
        """Return whether to answer a peer's offer. If so, abandon our own offer to that peer."""
        if uid in (received := self._received.get(peer, [])):
            return False
        self._received[peer] = [*received, uid][-_RECEIVED_MAX:]
        sent = self._sent.get(peer)
        is_ours_first = self._mesh.options.name < peer
        if sent is not None and is_ours_first and now < sent.at + ANSWER_WAIT_S:
            return False
        if not self._limits.allow(str(peer), now):
            return False
        self._sent.pop(peer, None)
        self._waiting.pop(peer, None)
        return True

    def _handle_offerer(self, peer: PeerName, flight: Flight, now: float) -> None:
        """Handle the first or the third flight of a peer's TLS session."""
        if flight.step == FIRST_STEP and self._takes_offer(peer, flight.uid, now):
            if (roster := self._mesh.roster) is None:
                self._channel.send(peer, encode(Refusal(flight.uid, NO_KEY)))
                return
            if len(self._waiting) >= WAITING_MAX:
                del self._waiting[next(iter(self._waiting))]
            self._waiting[peer] = PathSession(roster, peer, flight.uid, now, offers=False)
        if (session := self._waiting.get(peer)) is None or not session.expects(flight):
            return
        try:
            data = session.receive(flight)
        except RemoteProtocolError as err:
            del self._waiting[peer]
            self._refuse(peer, flight.uid, err)
            return
        if flight.step == FIRST_STEP:
            self._channel.send(peer, encode(session.next_flight()))
            return
        del self._waiting[peer]
        if data is not None and isinstance(offer := decode(data), Offer):
            self._sent.pop(peer, None)
            self._answer(peer, offer, data, now, session)

    def _handle_answerer(self, peer: PeerName, flight: Flight, now: float) -> None:
        """Handle the second or the fourth flight of our TLS session."""
        if (sent := self._sent.get(peer)) is None:
            return
        if not isinstance(session := sent.keys, PathSession) or not session.expects(flight):
            return
        try:
            data = session.receive(flight)
        except RemoteProtocolError as err:
            del self._sent[peer]
            self._to_router(PathRefused(peer.octets, str(err)))
            return
        if flight.step == FIRST_STEP + 1 and session.tls.peer_key:
            self._channel.send(peer, encode(session.next_flight(sent.encoded)))
        elif data is not None and isinstance(answer := decode(data), Answer):
            self._handle_response(peer, sent, answer, data, now)

    def _answer(
        self,
        peer: PeerName,
        offer: Offer,
        data: bytes,
        now: float,
        session: PathSession | None = None,
    ) -> None:
        keys = session or KeyPair.generate()
        try:
            password = b"" if session else self._common_password(offer)
            ips = (each.addr for each in offer.candidates() if each.own)
            clear = offer.clear and any(map(self._trusts, ips))
            pair = keys if isinstance(keys, KeyPair) else None
            terms = self._terms(pair, (password,) if password else (), clear=clear)
            answer = Answer(**asdict(terms), offer=offer.uid)
            encoded = encode(answer)
            path = self._agree(peer, keys, (offer, data), (answer, encoded), password, offers=False)
        except RemoteProtocolError as err:
            self._refuse(peer, offer.uid, err)
            return
        if self._to_router(path):
            self._agreed_at[peer] = now
            self._channel.send(peer, encode(session.next_flight(encoded)) if session else encoded)

    def _refuse(self, peer: PeerName, offer: bytes, error: RemoteProtocolError) -> None:
        self._channel.send(peer, encode(Refusal(offer, str(error)[:REASON_LEN_MAX])))

    def _handle_response(
        self,
        peer: PeerName,
        sent: _Sent,
        response: Answer | Refusal,
        data: bytes,
        now: float,
    ) -> None:
        del self._sent[peer]
        if isinstance(response, Refusal):
            self._to_router(PathRefused(peer.octets, response.reason))
            return
        try:
            password = self._common_password(response) if isinstance(sent.keys, KeyPair) else b""
            offer = (sent.offer, sent.encoded)
            path = self._agree(peer, sent.keys, offer, (response, data), password, offers=True)
        except RemoteProtocolError as err:
            self._to_router(PathRefused(peer.octets, str(err)))
        else:
            self._agreed_at[peer] = now
            self._to_router(path)

    def _common_password(self, theirs: Terms) -> bytes:
        """Return the password for a path without host keys; b"" if neither end has one.

        Raises:
            RemoteProtocolError: the ends have no password in common, or keys are required.
        """
        if not self._mesh.accepts_keyless:
            raise RemoteProtocolError(NO_KEY)
        for password in self._mesh.options.passwords:
            if _proof(password, theirs.public) in theirs.passwords:
                return password
        if self._mesh.options.passwords or theirs.passwords:
            raise RemoteProtocolError(OTHER_PASSWORD)
        return b""

    def _agree(
        self,
        peer: PeerName,
        keys: KeyPair | PathSession,
        offered: tuple[Offer, bytes],
        answered: tuple[Answer, bytes],
        password: bytes,
        *,
        offers: bool,
    ) -> OpenPath:
        """Build the path from an offer and its answer, each paired with its encoded bytes.

        Raises:
            RemoteProtocolError: the peer's public key is invalid.
        """
        (offer, offer_data), (answer, answer_data) = offered, answered
        ours, theirs = (offer, answer) if offers else (answer, offer)
        uid = int.from_bytes(offer.uid, "big") ^ int.from_bytes(answer.uid, "big")
        cipher, key, name = Cipher.NONE, b"", self._mesh.options.name
        trusted = self._trusted if offer.clear and answer.clear else ()
        if (password or isinstance(keys, PathSession)) and not trusted:
            cipher = choose(offer.ciphers, answer.ciphers)
            digest = transcript(offer.public, answer.public, offer_data, answer_data)
            if isinstance(keys, PathSession):
                shared = keys.tls.export("path")
            else:
                shared = session_key(keys.private, theirs.public, password)
            # secretbox uses its key without any derivation, so mix the transcript in beforehand.
            key = datagram_key(cipher, hmac.digest(digest, shared, hashlib.sha256), digest)
        grant = make_grant(name, password)
        if isinstance(keys, PathSession):
            grant = make_grant(name, keys.own_key, peer_key=keys.tls.peer_key)
        return OpenPath(
            peer.octets,
            uid,
            offers,
            theirs.candidates(),
            ours.vni,
            theirs.vni,
            trusted,
            cipher.label,
            key,
            theirs.renews,
            grant=grant,
        )


def _proof(password: bytes, public: bytes) -> bytes:
    return hmac.digest(password, CHANNEL.encode() + public, hashlib.sha256)[:_PROOF_LEN]
