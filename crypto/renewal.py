"""The renewal of a key by a fresh X25519 exchange, inside the channel that it protects. Sans-IO.

    initiator                               responder
                    ──── request ────▶      accepts the new key too
    sends with it   ◀─── response ────
                    ──── confirm ────▶      sends with it
                    ◀───── done ──────
                both wipe the old key after GRACE_S

No end sends with a key before the other accepts it, so nothing is lost. Only the end that dialled
initiates, so exchanges never cross, and only that end repeats messages.

The TCP stream of a connection, its datagrams, and a direct path each have a :class:`Renewal`. Its
owner passes in authenticated messages and the time, installs the keys, and only then sends the
returned message. Source of truth: docs/protocol/members.md#key-renewal.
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

INTERVAL_S: Final = scaled(3600.0, power=3)
#: The handshake's key goes early: it has passed through memory that Python cannot wipe.
FIRST_S: Final = min(60.0, INTERVAL_S)
#: The age at which a key must be gone, or else its channel ends.
LIFETIME_S: Final = 12 * INTERVAL_S
#: The time for which the old key still opens what was delayed.
GRACE_S: Final = scaled(20.0)
EXPIRED: Final = "the key has expired: its renewal did not complete"
_RETRY_FIRST_S: Final = 0.5
_RETRY_MAX_S: Final = scaled(30.0)
#: Kind, the initiator's public key, and the responder's.
_MESSAGE: Final = struct.Struct("!B32s32s")
_LABEL: Final = b"weftnet key renewal 1"


class Kind(enum.IntEnum):
    """The kinds of messages; lower numbers are those of direct paths."""

    REQUEST = lib.WN_RENEWAL_KIND_MIN
    RESPONSE = enum.auto()
    CONFIRM = enum.auto()
    DONE = enum.auto()


class Phase(enum.Enum):
    """The progress of an exchange at one end."""

    IDLE = "idle"
    REQUESTED = "requested"
    RESPONDED = "responded"
    CONFIRMED = "confirmed"
    RETIRING = "retiring"


@dataclass(slots=True, eq=False)
class Key:
    """A secret that is wiped with its last reference. The handshake's key has ``number`` 0."""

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
        """The secret for a call into C, without a copy."""
        return ffi.from_buffer("uint8_t[32]", self.secret)

    def wipe(self) -> None:
        """Overwrite the secret with random bytes, since zeros would be a key that all know."""
        lib.wn_key_random(self.c)

    def __del__(self) -> None:
        self.wipe()


def filler_key() -> bytes:
    """Return random bytes for a record that has to name a key, but must not keep the real one."""
    return bytes(Key.generate().secret)


@dataclass(slots=True)
class Renewal:
    """One end's keys of a channel. The fields are part of the format of a router's handover.

    The end sends with ``current``, and also accepts ``spare``: the next key or the previous one.
    ``agreed``: the peer is known to renew keys, so that they expire.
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
        """Begin with the key of a handshake."""
        return cls(Key(bytearray(key), 0, now), initiates, agreed, now + _jittered(FIRST_S))

    @property
    def accepted(self) -> tuple[Key, ...]:
        """The keys with which the peer may have sealed, the likelier one first."""
        return (self.current,) if self.spare is None else (self.current, self.spare)

    @property
    def expires_at(self) -> float:
        """The time at which the owner has to end the channel."""
        return min(key.made_at for key in self.accepted) + LIFETIME_S if self.agreed else math.inf

    @property
    def deadline(self) -> float:
        """The time at which :meth:`timeout` has something to do, or a key expires."""
        return min(self._acts_at, self.expires_at)

    @property
    def _acts_at(self) -> float:
        return self.due_at if self.initiates or self.phase is Phase.RETIRING else math.inf

    def timeout(self, now: float) -> bytes:
        """Begin an exchange, repeat a message or drop the old key; return a message, or b""."""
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
        """Handle a message; return the reply, or b"". A malformed or stale one changes nothing."""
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
        """Return the initiator's message, and set the time to repeat it."""
        self.due_at, self.retry_s = now + self.retry_s, min(2 * self.retry_s, _RETRY_MAX_S)
        kind = Kind.REQUEST if self.phase is Phase.REQUESTED else Kind.CONFIRM
        return _MESSAGE.pack(kind, *self.publics)

    def _derive(self, private: Key, publics: tuple[bytes, bytes], now: float) -> bool:
        """Make the next key the spare one; return False if the peer's public key has low order."""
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
    """Shorten an interval at random, since a node's connections all begin at its start."""
    return seconds * random.uniform(0.75, 1.0)
