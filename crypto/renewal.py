"""Periodic replacement of an encryption key by a new X25519 exchange (rekeying). Sans-IO.

A *channel* is the traffic that one key protects. There are three kinds: the TCP stream of a mesh
connection, the datagrams of a mesh connection, and a direct path (UDP between two peers that have
no connection). Each end of a channel has one :class:`Renewal`. The four messages of an exchange
travel inside the channel, so the current key authenticates them.

    initiator                                       responder
                              ──── request ────▶    accepts the old and the new key
    sends with the new key    ◀─── response ────
                              ──── confirm ────▶    sends with the new key
                              ◀───── done ──────
                     both ends wipe the old key after GRACE_S

Neither end sends with the new key before its peer accepts that key, so no packet is lost. Only the
end that dialled is the initiator, so two exchanges never run at the same time. The initiator alone
retransmits messages.

The caller passes in the authenticated messages that it receives, and the current time. After each
call, it must first install the keys of the :class:`Renewal`, and then send the returned message.

Ref: docs/protocol/members.md#key-renewal.
"""

from __future__ import annotations

import enum
import math
import random
import struct
from dataclasses import dataclass, field
from typing import Any, Final, Self

from weftnet.base.timer_scale import scaled
from weftnet.native import ffi, lib

#: Maximum interval between two renewals.
INTERVAL_S: Final = scaled(3600.0, power=3)
#: Maximum delay of the first renewal. The key from the handshake is replaced early, because copies
#: of it remain in memory that Python cannot wipe.
FIRST_S: Final = min(60.0, INTERVAL_S)
#: Maximum age of a key. If a key of this age is still in use, its channel is closed.
LIFETIME_S: Final = 12 * INTERVAL_S
#: How long the old key is still accepted after an exchange, so that delayed packets are not lost.
GRACE_S: Final = scaled(20.0)
EXPIRED: Final = "the key has expired: its renewal did not complete"
_RETRY_FIRST_S: Final = 0.5
_RETRY_MAX_S: Final = scaled(30.0)
#: The layout of all four messages: kind, the initiator's public key, the responder's public key.
_MESSAGE: Final = struct.Struct("!B32s32s")
_LABEL: Final = b"weftnet key renewal 1"


class Kind(enum.IntEnum):
    """The first byte of a renewal message. Lower values belong to the messages of direct paths."""

    REQUEST = lib.WN_RENEWAL_KIND_MIN
    RESPONSE = enum.auto()
    CONFIRM = enum.auto()
    DONE = enum.auto()


class Phase(enum.Enum):
    """The state of an exchange at one end."""

    IDLE = "idle"
    #: The initiator has sent the request, and waits for the response.
    REQUESTED = "requested"
    #: The responder has sent the response, and waits for the confirm message.
    RESPONDED = "responded"
    #: The initiator has sent the confirm message, and waits for the done message.
    CONFIRMED = "confirmed"
    #: The exchange is complete. The old key is still accepted until GRACE_S has passed.
    RETIRING = "retiring"


@dataclass(slots=True, eq=False)
class Key:
    """A secret key, which is wiped when the last reference to this object is dropped.

    ``number`` counts the renewals of a channel. The key from the handshake has the number 0.
    """

    secret: bytearray = field(repr=False)
    number: int = 0
    made_at: float = 0.0

    @classmethod
    def generate(cls, number: int = 0, made_at: float = 0.0) -> Self:
        """Make a random key."""
        key = cls(bytearray(lib.WN_KEY_LEN), number, made_at)
        key.wipe()
        return key

    @property
    def c(self) -> Any:
        """The secret as a C array that shares its memory, so that no copy is left behind."""
        return ffi.from_buffer("uint8_t[32]", self.secret)

    def wipe(self) -> None:
        """Overwrite the secret with random bytes. Zeros would be a key that everybody knows."""
        lib.wn_key_random(self.c)

    def __del__(self) -> None:
        self.wipe()


def filler_key() -> bytes:
    """Return a random placeholder for a field that needs a key but must not keep the real one."""
    return bytes(Key.generate().secret)


@dataclass(slots=True)
class Renewal:
    """The keys of one end of a channel, and the state of their renewal.

    This end sends with ``current``. It accepts both ``current`` and ``spare``, which is the next
    key before the switch and the previous key after it. ``agreed`` is true if the peer is known to
    support renewal. Keys expire only in that case. ``due_at`` is the time of the next timed step.
    ``private`` is the initiator's X25519 key during an exchange. ``publics`` are the public keys of
    the initiator and of the responder in the latest exchange.

    During an upgrade, a router hands these fields over to its successor. They are therefore part
    of the handover format, and must stay compatible between releases.
    """

    current: Key
    initiates: bool
    agreed: bool
    due_at: float
    spare: Key | None = None
    phase: Phase = Phase.IDLE
    private: Key | None = None
    publics: tuple[bytes, bytes] = (b"", b"")
    retry_s: float = _RETRY_FIRST_S

    @classmethod
    def begin(cls, key: bytes, now: float, *, initiates: bool, agreed: bool) -> Self:
        """Return the initial state of a channel whose handshake has produced ``key``."""
        return cls(Key(bytearray(key), 0, now), initiates, agreed, now + _jittered(FIRST_S))

    @property
    def accepted(self) -> tuple[Key, ...]:
        """The keys with which the peer may have encrypted a packet, the more likely one first."""
        return (self.current,) if self.spare is None else (self.current, self.spare)

    @property
    def expires_at(self) -> float:
        """The time when the oldest accepted key expires. The caller must then close the channel."""
        return min(key.made_at for key in self.accepted) + LIFETIME_S if self.agreed else math.inf

    @property
    def deadline(self) -> float:
        """The next time at which :meth:`timeout` must be called, or at which a key expires."""
        return min(self._acts_at, self.expires_at)

    @property
    def _acts_at(self) -> float:
        return self.due_at if self.initiates or self.phase is Phase.RETIRING else math.inf

    def timeout(self, now: float) -> bytes:
        """Take the step that is due: begin an exchange, retransmit a message or drop the old key.

        Return the message to send, or b"" if there is none.
        """
        if now < self._acts_at:
            return b""
        if self.phase is Phase.RETIRING:
            self.phase, self.spare = Phase.IDLE, None
            self.due_at = self.current.made_at + _jittered(INTERVAL_S)
            return b""
        if self.phase is Phase.IDLE:
            self.private = Key.generate()
            self.publics = (_public(self.private), bytes(lib.WN_KEY_LEN))
            self.phase, self.retry_s = Phase.REQUESTED, _RETRY_FIRST_S
        return self._transmit(now)

    def receive(self, message: bytes, now: float) -> bytes:
        """Handle a message from the peer, and return the reply, or b"" if there is none.

        A message that is malformed or belongs to an earlier exchange is ignored.
        """
        if len(message) != _MESSAGE.size:
            return b""
        kind, first, second = _MESSAGE.unpack(message)
        handle = self._as_initiator if self.initiates else self._as_responder
        return handle(kind, (first, second), now)

    def _as_initiator(self, kind: int, publics: tuple[bytes, bytes], now: float) -> bytes:
        if kind == Kind.RESPONSE and self.private is not None and publics[0] == self.publics[0]:
            if self._derive(self.private, publics, now):
                self._switch()
                self.phase, self.private, self.retry_s = Phase.CONFIRMED, None, _RETRY_FIRST_S
                return self._transmit(now)
        elif kind == Kind.DONE and self.phase is Phase.CONFIRMED and publics == self.publics:
            self.phase, self.due_at = Phase.RETIRING, now + GRACE_S
        return b""

    def _as_responder(self, kind: int, publics: tuple[bytes, bytes], now: float) -> bytes:
        if kind == Kind.REQUEST:
            if self.phase is Phase.IDLE and publics[0] != self.publics[0]:
                private = Key.generate()
                if self._derive(private, (publics[0], _public(private)), now):
                    self.phase = Phase.RESPONDED
            if self.phase is Phase.RESPONDED and publics[0] == self.publics[0]:
                return _MESSAGE.pack(Kind.RESPONSE, *self.publics)
        elif kind == Kind.CONFIRM and publics == self.publics:
            if self.phase is Phase.RESPONDED:
                self._switch()
                self.phase, self.due_at = Phase.RETIRING, now + GRACE_S
            return _MESSAGE.pack(Kind.DONE, *self.publics)
        return b""

    def _transmit(self, now: float) -> bytes:
        """Return the initiator's request or confirm message, and schedule its retransmission."""
        self.due_at, self.retry_s = now + self.retry_s, min(2 * self.retry_s, _RETRY_MAX_S)
        kind = Kind.REQUEST if self.phase is Phase.REQUESTED else Kind.CONFIRM
        return _MESSAGE.pack(kind, *self.publics)

    def _derive(self, private: Key, publics: tuple[bytes, bytes], now: float) -> bool:
        """Derive the next key and store it in ``spare``.

        Return False, and change nothing, if the peer's public key is a point of low order.
        """
        key, context = Key.generate(self.current.number + 1, now), b"".join((_LABEL, *publics))
        theirs = publics[1] if self.initiates else publics[0]
        code = lib.wn_key_derive(key.c, self.current.c, private.c, theirs, context, len(context))
        if code != lib.WN_OK:
            return False
        self.spare, self.publics, self.agreed = key, publics, True
        return True

    def _switch(self) -> None:
        assert self.spare is not None
        self.current, self.spare = self.spare, self.current


def _public(private: Key) -> bytes:
    public = bytearray(lib.WN_KEY_LEN)
    lib.wn_key_public(ffi.from_buffer(public), private.c)
    return bytes(public)


def _jittered(seconds: float) -> float:
    """Shorten an interval by up to a quarter, at random.

    A node opens all its connections when it starts. Without jitter, they would all renew at once.
    """
    return seconds * random.uniform(0.75, 1.0)
