"""The negotiation of direct paths: the owner of the channel ``WeftPaths``. Sans-IO.

Control keeps only offers that wait for their answer; an agreed path is the router's. Nothing here
has a timer, since the router repeats its request every second while frames are relayed.

Source of truth: docs/protocol/paths.md#offer-and-answer.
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
from weftnet.contract.ipc import Candidate, OpenPath, PathRefused, PathWanted, is_trusted
from weftnet.control.direct_paths import wire
from weftnet.control.direct_paths.reflexive import ReflexiveAddresses
from weftnet.crypto.ciphers import Cipher, choose, datagram_key, transcript
from weftnet.crypto.handshake import KeyPair, session_key
from weftnet.mesh.gossip.gossip import GossipData
from weftnet.mesh.interface import Mesh
from weftnet.mesh.timers import RateLimits

#: The time for which an answer is awaited, and the number of offers before the router is notified.
ANSWER_WAIT_S: Final = 2.0
OFFERS_MAX: Final = 3
#: The time after an agreement in which a request of the router may still be from before it.
_CROSSING_S: Final = 0.5
_PEERS_MAX: Final = 16_384
_PROOF_LEN: Final = 8

OLD_ROUTER: Final = "it runs Weave Net or a release without direct paths"
TURNED_OFF: Final = "direct paths are turned off there"
NO_ANSWER: Final = "it does not answer offers of a direct path"
OTHER_PASSWORD: Final = "the two nodes have no password in common"


class _Sent(NamedTuple):
    """An offer that waits for its answer, and its number in a row."""

    offer: wire.Offer
    encoded: bytes
    keys: KeyPair
    at: float
    number: int


class PathOffers:
    """This node's offers and answers.

    ``ciphers`` is its list of ciphers. ``to_router`` passes a message on, and returns False if no
    router can take it.
    """

    def __init__(
        self, mesh: Mesh, ciphers: str, to_router: Callable[[OpenPath | PathRefused], bool]
    ) -> None:
        options = mesh.options
        self._mesh = mesh
        self._ciphers = ciphers
        self._to_router = to_router
        self._passwords = [each for each in (options.password, options.old_password) if each]
        self._trusted = tuple(map(str, options.trusted_subnets)) if options.password else ()
        self._channel = mesh.channel(wire.CHANNEL, self)
        self.reflexive = ReflexiveAddresses(mesh, self._channel)
        self._sent: dict[PeerName, _Sent] = {}
        self._agreed_at: dict[PeerName, float] = {}
        self._limits = RateLimits(burst=5, interval_s=1.0, sources_max=_PEERS_MAX)

    def wanted(self, request: PathWanted) -> None:
        """Offer a path to a peer, unless an offer is under way or the peer cannot have one."""
        peer, now = PeerName(request.peer), self._mesh.now()
        if peer in self._mesh.peers.ourself.neighbours:
            return  # its first heartbeat has overtaken the router's new state
        sent = self._sent.get(peer)
        if sent is not None and now < sent.at + ANSWER_WAIT_S:
            return
        if now < self._agreed_at.get(peer, now - _CROSSING_S) + _CROSSING_S:
            return
        self._sent.pop(peer, None)
        number = sent.number + 1 if sent and now < sent.at + 2 * ANSWER_WAIT_S else 1
        if (info := self._mesh.peer_info(peer)) is None:
            if peer in self._mesh.old_routers():
                self._to_router(PathRefused(request.peer, OLD_ROUTER))
        elif wire.CHANNEL not in info.features:
            self._to_router(PathRefused(request.peer, TURNED_OFF))
        elif number > OFFERS_MAX:
            self._to_router(PathRefused(request.peer, NO_ANSWER))
        else:
            # two sites may use the same trusted subnet, so every other attempt is encrypted
            clear = not request.failures % 2 and any(map(self._trusts, info.ips))
            self._offer(peer, number, now, clear=clear)

    def forget(self, peers: tuple[PeerName, ...]) -> None:
        """Remove what is kept about peers that have left."""
        for peer in peers:
            self._sent.pop(peer, None)
            self._agreed_at.pop(peer, None)

    # --- the channel -----------------------------------------------------------------------------

    def on_unicast(self, source: PeerName, data: bytes, now: float) -> None:
        """Handle a message. Damaged data is ignored: the neighbour may only have forwarded it."""
        message = wire.decode(data) if source in self._mesh.peers else None
        if isinstance(message, wire.Seen):
            self.reflexive.note(source, message.address)
        elif isinstance(message, wire.Offer):
            self._handle_offer(source, message, data, now)
        elif message is not None:
            sent = self._sent.get(source)
            if sent is not None and sent.offer.uid == message.offer:
                del self._sent[source]
                self._handle_response(source, sent, message, data, now)

    def on_broadcast(self, _source: PeerName, _data: bytes, _now: float) -> GossipData | None:
        """Ignore broadcasts, which the channel does not use."""
        return None

    def on_gossip(self, _data: bytes, _now: float) -> GossipData | None:
        """Ignore neighbours' gossip, which the channel does not use."""
        return None

    def complete(self) -> GossipData | None:
        """Return None, since the channel has no state to gossip."""
        return None

    # --- inside ----------------------------------------------------------------------------------

    def _trusts(self, ip: str) -> bool:
        return bool(self._trusted) and is_trusted(ip, self._trusted)

    def _terms(self, keys: KeyPair, passwords: list[bytes], *, clear: bool) -> wire.Terms:
        own, seen = self.reflexive.addresses()
        return wire.Terms(
            secrets.token_bytes(8),
            secrets.choice(wire.VNIS),
            own,
            seen,
            keys.public,
            self._ciphers,
            tuple(_proof(each, keys.public) for each in passwords),
            clear,
            renews=bool(passwords),
        )

    def _offer(self, peer: PeerName, number: int, now: float, *, clear: bool) -> None:
        keys = KeyPair.generate()
        offer = wire.Offer(**asdict(self._terms(keys, self._passwords, clear=clear)))
        encoded = wire.encode(offer)
        self._sent[peer] = _Sent(offer, encoded, keys, now, number)
        if not self._channel.send(peer, encoded):
            self._sent.pop(peer, None)

    def _handle_offer(self, peer: PeerName, offer: wire.Offer, data: bytes, now: float) -> None:
        sent = self._sent.get(peer)
        is_ours_first = self._mesh.options.name < peer
        if sent is not None and is_ours_first and now < sent.at + ANSWER_WAIT_S:
            return
        if not self._limits.allow(str(peer), now):
            return
        self._sent.pop(peer, None)
        keys = KeyPair.generate()
        try:
            password = self._common_password(offer)
            ips = (each.addr for each in _candidates(offer) if each.own)
            clear = offer.clear and any(map(self._trusts, ips))
            terms = self._terms(keys, [password] if password else [], clear=clear)
            answer = wire.Answer(**asdict(terms), offer=offer.uid)
            encoded = wire.encode(answer)
            path = self._agree(peer, keys, (offer, data), (answer, encoded), password)
        except RemoteProtocolError as err:
            self._channel.send(peer, wire.encode(wire.Refusal(offer.uid, str(err))))
            return
        if self._to_router(path):
            self._agreed_at[peer] = now
            self._channel.send(peer, encoded)

    def _handle_response(
        self,
        peer: PeerName,
        sent: _Sent,
        response: wire.Answer | wire.Refusal,
        data: bytes,
        now: float,
    ) -> None:
        if isinstance(response, wire.Refusal):
            self._to_router(PathRefused(peer.octets, response.reason))
            return
        try:
            password = self._common_password(response)
            offer = (sent.offer, sent.encoded)
            path = self._agree(peer, sent.keys, offer, (response, data), password)
        except RemoteProtocolError as err:
            self._to_router(PathRefused(peer.octets, str(err)))
        else:
            self._agreed_at[peer] = now
            self._to_router(path)

    def _common_password(self, theirs: wire.Terms) -> bytes:
        """Return the password for a path; b"" if neither end has one.

        Raises:
            RemoteProtocolError: the ends have different ones.
        """
        for each in self._passwords:
            if _proof(each, theirs.public) in theirs.passwords:
                return each
        if self._passwords or theirs.passwords:
            raise RemoteProtocolError(OTHER_PASSWORD)
        return b""

    def _agree(
        self,
        peer: PeerName,
        keys: KeyPair,
        offered: tuple[wire.Offer, bytes],
        answered: tuple[wire.Answer, bytes],
        password: bytes,
    ) -> OpenPath:
        """Return the path of an offer and its answer, each with its bytes.

        Raises:
            RemoteProtocolError: the peer's public key is invalid.
        """
        (offer, offer_data), (answer, answer_data) = offered, answered
        outbound = offer.public == keys.public
        ours, theirs = (offer, answer) if outbound else (answer, offer)
        uid = int.from_bytes(offer.uid, "big") ^ int.from_bytes(answer.uid, "big")
        cipher, key = Cipher.NONE, b""
        trusted = self._trusted if offer.clear and answer.clear else ()
        if password and not trusted:
            cipher = choose(offer.ciphers, answer.ciphers)
            digest = transcript(offer.public, answer.public, offer_data, answer_data)
            # secretbox takes its key as it is, so the transcript goes in beforehand
            shared = session_key(keys.private, theirs.public, password)
            key = datagram_key(cipher, hmac.digest(digest, shared, hashlib.sha256), digest)
        candidates = _candidates(theirs)
        return OpenPath(
            peer.octets,
            uid,
            outbound,
            candidates,
            ours.vni,
            theirs.vni,
            trusted,
            cipher.label,
            key,
            theirs.renews,
        )


def _proof(password: bytes, public: bytes) -> bytes:
    return hmac.digest(password, wire.CHANNEL.encode() + public, hashlib.sha256)[:_PROOF_LEN]


def _candidates(terms: wire.Terms) -> tuple[Candidate, ...]:
    is_own = dict.fromkeys(terms.seen, False) | dict.fromkeys(terms.own, True)
    endpoints = ((wire.unpack_endpoint(data), own) for data, own in is_own.items())
    return tuple(Candidate(*endpoint, own) for endpoint, own in endpoints if endpoint is not None)
