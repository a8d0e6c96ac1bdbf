"""The state of one TCP connection, from its first byte to its last. Sans-IO.

    handshaking ──introduced──▶ pending ──overlay acknowledged──▶ established
         │                         │                                   │
         └─────────────────────────┴──────── error, tie, end ──────────┴──▶ closed

The connection reads and writes messages and watches its time-outs. The core
(:mod:`weftnet.mesh.core`) identifies the peer, decides whether it may stay, and acts on its
messages.

Ref: docs/protocol/mesh.md#handshake, docs/protocol/mesh.md#messages,
docs/protocol/mesh.md#connections.
"""

from __future__ import annotations

import enum
import hmac
import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from weftnet.base.errors import CryptoError, PasswordMismatchError, RemoteProtocolError
from weftnet.base.ip import Family
from weftnet.base.names import PeerName
from weftnet.base.timers import last_tick
from weftnet.contract.features import Feature
from weftnet.crypto.renewal import Renewal
from weftnet.crypto.tcp import TAG_LEN, TcpOpener, TcpSealer
from weftnet.mesh.connection.close_reason import CloseNotice, CloseReason, Closure
from weftnet.mesh.connection.features import Features
from weftnet.mesh.connection.framing import BODY_LEN_MAX, frame
from weftnet.mesh.connection.intro import VERSION_KEYS, Intro, IntroDone, IntroState
from weftnet.mesh.connection.key_handshake import Hello
from weftnet.mesh.connection.protocol import Tag
from weftnet.mesh.endpoints import family_of
from weftnet.mesh.gossip.gossip import SendQueue
from weftnet.mesh.topology.peer import Peer

HEADER_TIMEOUT_S: Final = 10.0
READ_TIMEOUT_S: Final = 60.0
#: The error text for a peer that closes before its first message, and gives no reason.
REFUSED: Final = "refused: too many connections there, or another router has our name"
HEARTBEAT_S: Final = 30.0
#: Heartbeats are aligned to ticks of this length, so that many connections share one wake-up.
TICK_S: Final = 5.0
#: Maximum number of bytes that are buffered while a connection is paused. More bytes end it.
PAUSED_LEN_MAX: Final = 1024 * 1024
_PROOF_LEN: Final = 32


class ConnectionState(enum.Enum):
    """The states of a connection, as in the module's diagram."""

    HANDSHAKING = "handshaking"
    PENDING = "pending"
    ESTABLISHED = "established"
    CLOSED = "closed"


class Message(NamedTuple):
    """A received message: its tag and its payload."""

    tag: int
    payload: bytes


class ConnectionIds(NamedTuple):
    """The IDs that the two ends have given a connection."""

    ours: int
    theirs: int


class Connection:
    """The state of one connection. ``addr`` is the remote ``IP:port``.

    ``target`` is the address that was dialled, or None for an inbound connection. With
    ``accept_new``, the other end may be a peer that is not known yet. ``trusts`` is True if
    ``addr`` lies in a trusted subnet.

    With ``is_second``, this connection is meant to replace an open one. If ``is_upgrade`` is set
    too, the open one lacks host keys. ``expected`` is set if an existing neighbour was dialled at
    another of its addresses, and names that neighbour. ``on_queued`` is called whenever a message
    or gossip is added to :attr:`queue`.
    """

    def __init__(
        self,
        ident: int,
        intro: Intro,
        ourself: PeerName,
        now: float,
        *,
        addr: str,
        target: str | None,
        accept_new: bool,
        conn_id: int,
        trusts: bool,
        on_queued: Callable[[], None],
        is_upgrade: bool = False,
        is_second: bool = False,
        expected: PeerName | None = None,
    ) -> None:
        self.ident = ident
        self.addr = addr
        self.target = target
        self.accept_new = accept_new
        self.conn_id = conn_id
        self.trusts = trusts
        self.is_upgrade = is_upgrade
        self.is_second = is_second
        self.expected = expected
        self.opened_at = now
        self.state = ConnectionState.HANDSHAKING
        self.queue = SendQueue(ourself, on_queued)
        self.peer: Peer | None = None
        self.features: Features | None = None
        self.uid = 0
        self._session_key: bytes | None = None
        #: The keys that encrypt the messages, and their renewal; None without encryption.
        self.renewal: Renewal | None = None
        self.overlays: tuple[str, ...] = ()
        self.restarted_peer = False
        self.registered = False
        #: The address of our end, "" if it is not known.
        self.source = ""
        #: True while messages wait for the decision whether the connection may stay.
        self.paused = False
        #: True if the other end only gets the topology (:mod:`weftnet.mesh.connection.admission`).
        self.guest = False
        #: The other end's reason for closing the connection, if it gave one.
        self.close_notice: CloseNotice | None = None
        #: Time of the last message; None before the first.
        self.received_at: float | None = None
        #: Time of the last sign that the other end still has this connection.
        self.alive_at = now
        #: Time at which the other end last acknowledged a probe.
        self.probed_at = -math.inf
        #: While the connection is pending: the time at which its datagrams count as lost.
        self.silent_at = math.inf
        #: True while an established connection's datagrams have stopped, so that routes avoid it.
        self.is_silent = False
        self._end_at: tuple[float, Closure] | None = None
        self._intro = intro
        self._passwords = intro.passwords
        #: The peer's latest proofs of a password. They are kept, since this node may be given that
        #: password only later.
        self._proofs: tuple[bytes, ...] = ()
        self._done: IntroDone | None = None
        self._read_deadline = now + HEADER_TIMEOUT_S
        self._heartbeat_at: float | None = None

    @property
    def outbound(self) -> bool:
        """True if this node dialled."""
        return self.target is not None

    @property
    def family(self) -> Family:
        """The family of the connection, which its datagrams have too."""
        return family_of(self.addr)

    @property
    def encrypted(self) -> bool:
        """True if messages are encrypted."""
        return self.renewal is not None

    @property
    def offered(self) -> tuple[str, ...]:
        """The overlays (data paths, such as ``sleeve``) that we offer to the other end."""
        return self._intro.features.overlays

    @property
    def speaks_keys(self) -> bool:
        """True once both ends have chosen the version with host keys."""
        return self._intro.version == VERSION_KEYS

    @property
    def peer_key(self) -> bytes:
        """The host key that the peer has proved; empty without one."""
        return self._intro.peer_key

    @property
    def password(self) -> bytes:
        """The newest password that the peer has proved; empty without one, or with host keys."""
        return next(filter(self._peer_has, self._passwords), b"")

    @property
    def has_old_password(self) -> bool:
        """True if the peer has only the old password."""
        return (
            self.encrypted and len(self._passwords) > 1 and not self._peer_has(self._passwords[0])
        )

    @property
    def transcript(self) -> bytes:
        """The digest of the introduction; empty if the connection is unencrypted."""
        return b"" if self._done is None else self._done.transcript

    @property
    def trusted(self) -> bool:
        """True if both ends trust the path, so that datagrams are unencrypted."""
        return self.trusts and self.features is not None and self.features.trusted

    @property
    def prefers_trusted(self) -> bool:
        """True if both ends prefer a trusted connection to any other."""
        ends = (self._intro.features, self.features)
        return all(end is not None and Feature.TRUSTED in end.extra for end in ends)

    @property
    def ids(self) -> ConnectionIds:
        """The connection IDs of both ends, after the introduction."""
        assert self.features is not None
        return ConnectionIds(self.conn_id, self.features.conn_id)

    @property
    def deadline(self) -> float:
        """The time at which :meth:`check_time` has to be called."""
        ends = math.inf if self._end_at is None else self._end_at[0]
        heartbeat_at = math.inf if self._heartbeat_at is None else self._heartbeat_at
        renews_at = math.inf if self.renewal is None else self.renewal.deadline
        return min(self._read_deadline, heartbeat_at, ends, self.silent_at, renews_at)

    def is_of_same_process(self, other: Connection) -> bool:
        """Return True if both connections lead to the same process of the same router."""
        ours, theirs = self.features, other.features
        return ours is not None and theirs is not None and ours.uid == theirs.uid

    def supersedes(self, old: Connection) -> bool:
        """Return True if the dialer has given up ``old``, which it signals by repeating its ID."""
        if not self.is_of_same_process(old) or old.peer_key not in (b"", self.peer_key):
            return False
        return self.repeats(old.ids)

    def repeats(self, old: ConnectionIds) -> bool:
        """Return True if the dialer has repeated its ID of an earlier connection."""
        return self.ids.ours == old.ours if self.outbound else self.ids.theirs == old.theirs

    def identify(self, peer: Peer, features: Features) -> None:
        """Set the peer, and agree on the overlays, after its introduction."""
        self.peer = peer
        self.restarted_peer = peer.uid != features.uid
        self.overlays = tuple(name for name in self.offered if name in features.overlays)

    # --- keys ------------------------------------------------------------------------------------

    @property
    def renews_keys(self) -> bool:
        """True if the connection is encrypted, and both ends renew keys."""
        return self.renewal is not None and self.renewal.agreed

    def take_session_key(self) -> bytes | None:
        """Return the handshake's key for the datagrams, and forget it; None if unencrypted."""
        key, self._session_key = self._session_key, None
        return None if self.trusted else key

    def _begin_renewal(self, key: bytes, theirs: Features, now: float) -> None:
        agreed = (
            Feature.KEY_RENEWAL in theirs.extra
            and Feature.KEY_RENEWAL in self._intro.features.extra
        )
        self._session_key = key
        self.renewal = Renewal.begin(key, now, initiates=agreed and self.outbound, agreed=agreed)

    def _follow_renewal(self, renewal: Renewal, message: bytes) -> None:
        """Install the keys and queue the message. If the queue is full, the dialer will retry."""
        assert self._done is not None
        sealer, opener = self._done.sealer, self._done.opener
        assert isinstance(sealer, TcpSealer)
        assert isinstance(opener, TcpOpener)
        sealer.key, opener.keys = renewal.current, renewal.accepted
        if message:
            self.queue.add_message(Tag.KEY_RENEWAL, message)

    def change_passwords(self, passwords: tuple[bytes, ...]) -> bool:
        """Set new passwords and prove the first to the peer; return whether the peer may stay."""
        if self.speaks_keys:
            return True
        before, self._passwords = self._passwords, passwords
        if self._done is None:
            return set(self._intro.passwords) <= set(passwords)
        if passwords[0] != before[0]:
            self._send_proof()
        return any(map(self._peer_has, passwords))

    def _proof(self, password: bytes, *, of_dialer: bool) -> bytes:
        """Return a proof that is valid only on this connection, and in one direction."""
        return hmac.digest(
            password, b"WeftPassword" + bytes((of_dialer,)) + self.transcript, "sha256"
        )

    def _peer_has(self, password: bytes) -> bool:
        expected = self._proof(password, of_dialer=not self.outbound)
        return any(hmac.compare_digest(expected, each) for each in self._proofs)

    def _send_proof(self) -> None:
        if self.renews_keys:  # Peers without key renewal do not know this tag.
            proof = self._proof(self._passwords[0], of_dialer=self.outbound)
            self.queue.add_message(Tag.PASSWORD_PROOF, proof)

    # --- overlay control messages ----------------------------------------------------------------

    def add_overlay_control(self, overlay: str, kind: int, data: bytes) -> bool:
        """Queue a control message for the other end's overlay; return False if the queue is full.

        ``kind`` is the type of the message within the overlay, its *sub-tag*.
        """
        index = self.overlays.index(overlay)
        return self.queue.add_message(Tag.OVERLAY_CONTROL, bytes((index, kind)) + data)

    def read_overlay_control(self, message: Message) -> tuple[str, int, bytes] | None:
        """Return overlay, sub-tag and data of a control message; None if it is malformed."""
        payload = message.payload
        if len(payload) < 2 or payload[0] >= len(self.overlays):
            return None
        return self.overlays[payload[0]], payload[1], payload[2:]

    # --- reading ---------------------------------------------------------------------------------

    def receive(self, data: bytes, now: float) -> Iterator[IntroDone | Hello | Message]:
        """Yield the introduction and the messages that ``data`` completes, or a request to join.

        The caller must act on each item before it takes the next.

        Raises:
            RemoteProtocolError, CryptoError: the connection has to be closed.
        """
        if self._done is None:
            before = self._intro.state
            done = self._intro.receive(data)
            if before is IntroState.HEADER and self._intro.state is not IntroState.HEADER:
                self._read_deadline = now + READ_TIMEOUT_S
            is_joining = self._intro.state is IntroState.JOINING
            if is_joining and before is not IntroState.JOINING and self._intro.hello:
                yield self._intro.hello
            if done is None:
                return
            self._passwords = () if done.peer_key else self._passwords
            self._done = replace(done, key=None)
            self.features = done.features
            if done.key is not None:
                self._begin_renewal(done.key, done.features, now)
            if done.key is not None and not done.peer_key:
                used = self._intro.passwords[done.old_password]
                self._proofs = (self._proof(used, of_dialer=not self.outbound),)
            self.uid = self.conn_id ^ done.features.conn_id
            yield done
        else:
            self._done.frames.feed(data)
            if self.paused and self._done.frames.pending > PAUSED_LEN_MAX:
                raise RemoteProtocolError("peer sent too much before it was admitted")
        while self.state is not ConnectionState.CLOSED and not self.paused:
            body = self._done.frames.next_body()
            if body is None:
                return
            self._read_deadline = now + READ_TIMEOUT_S
            message = self._done.opener.open(body)
            self.received_at = self.alive_at = now
            if not message:
                continue
            if message[0] == Tag.KEY_RENEWAL and self.renewal is not None and self.renewal.agreed:
                self._follow_renewal(self.renewal, self.renewal.receive(message[1:], now))
            elif message[0] == Tag.PASSWORD_PROOF and self.renews_keys and self._proofs:
                self._proofs = (self._proofs[-1], message[1 : 1 + _PROOF_LEN])
            else:
                yield Message(message[0], message[1:])

    def end_of_stream(self) -> Closure:
        """Return what an end of the stream means in the present state."""
        if self._intro.is_joining:
            return Closure(CloseReason.JOIN_ANSWERED)
        if self._done is None:
            error = self._intro.end_of_stream()
            if isinstance(error, PasswordMismatchError):
                return Closure(CloseReason.PASSWORD_MISMATCH, str(error))
            return Closure(CloseReason.END_OF_STREAM, str(error))
        if self.close_notice is not None:
            notice = self.close_notice
            reason = CloseReason.REPLACED if notice.replaced else CloseReason.CLOSED_BY_PEER
            if notice.is_timeout:  # We had hung. The peer's router goes on, so treat it as aborted.
                reason = CloseReason.END_OF_STREAM
            return Closure(reason, f"closed by the peer: {notice.reason}")
        return Closure(CloseReason.END_OF_STREAM, REFUSED if self.received_at is None else "")

    # --- writing ---------------------------------------------------------------------------------

    def respond_to_join(self, response: Hello) -> None:
        """Queue the response to a request to join."""
        self._intro.respond_to_join(response)

    def confirm(self, now: float) -> None:
        """Mark the connection as added, and start its heartbeats."""
        self.state = ConnectionState.PENDING
        self.alive_at = now
        self._heartbeat_at = last_tick(now + HEARTBEAT_S, TICK_S)
        self._read_deadline = now + READ_TIMEOUT_S
        if self.has_old_password:
            self._send_proof()

    def postpone_heartbeat(self, now: float) -> None:
        """Note that a message was sent, which keeps the connection alive as a heartbeat does."""
        if self._heartbeat_at is not None:
            self._heartbeat_at = last_tick(now + HEARTBEAT_S, TICK_S)

    def end_at(self, when: float, closure: Closure) -> None:
        """Schedule the end of the connection; :meth:`cancel_end` cancels it."""
        self._end_at = when, closure

    @property
    def end_scheduled(self) -> bool:
        """True while an end is scheduled that :meth:`cancel_end` can cancel."""
        return self._end_at is not None

    def cancel_end(self, now: float) -> None:
        """Cancel a scheduled end, since the other end is alive."""
        self._end_at = None
        self.alive_at = self.probed_at = now

    def check_time(self, now: float) -> Closure | None:
        """Queue the messages that are due; return a reason if the connection has to be closed."""
        if now >= self._read_deadline:
            return Closure(CloseReason.READ_TIMEOUT)
        if self._end_at is not None and now >= self._end_at[0]:
            return self._end_at[1]
        if self.renewal is not None:
            if now >= self.renewal.expires_at:
                return Closure(CloseReason.KEY_EXPIRED)
            self._follow_renewal(self.renewal, self.renewal.timeout(now))
        if self._heartbeat_at is not None and now >= self._heartbeat_at:
            self._heartbeat_at += HEARTBEAT_S * (1 + (now - self._heartbeat_at) // HEARTBEAT_S)
            if not self.queue.add_message(Tag.HEARTBEAT):
                return Closure(CloseReason.QUEUE_FULL)
        return None

    @property
    def wants_to_send(self) -> bool:
        """True if :meth:`bytes_to_send` may return something."""
        return bool(self.queue) or self._intro.has_bytes

    def final_bytes(self, notice: bytes = b"") -> bytes:
        """Return the last bytes to send before the connection is closed.

        These are the rest of our introduction. With a ``notice``, they also include everything that
        is queued, and then the notice. The queued gossip lets the peer see why it is refused.
        """
        if self._done is None or not notice:
            return self._intro.bytes_to_send()
        data = b""
        with suppress(CryptoError):
            data = self.bytes_to_send()
            data += frame(self._done.sealer.seal(notice))
        return data

    def bytes_to_send(self) -> bytes:
        """Return everything that is queued, sealed and framed.

        Call this when the socket can take bytes: gossip is merged until then.

        Raises:
            NonceExhaustedError: the connection has to be closed.
        """
        out = [self._intro.bytes_to_send()]
        if self._done is not None:
            limit = BODY_LEN_MAX - (TAG_LEN if self.encrypted else 0)
            # Drop an oversized message before sealing it, since the peer expects no gap in nonces.
            out.extend(
                frame(self._done.sealer.seal(message))
                for message in self.queue.next_messages()
                if len(message) <= limit
            )
        return b"".join(out)
