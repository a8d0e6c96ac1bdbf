"""The special frames of a direct path. Source of truth: docs/protocol/paths.md#messages."""

from __future__ import annotations

import enum
import struct
from typing import Final, NamedTuple

#: The zeros of every special frame, then UID, kind, flags and value.
_FRAME: Final = struct.Struct("!14xQBBH")
FRAME_LEN: Final = _FRAME.size


class Kind(enum.IntEnum):
    """The kinds of messages. A response repeats its request's value; an MTU ack has the MTU."""

    REQUEST = 1
    RESPONSE = 2
    MTU_TEST = 3
    MTU_ACK = 4
    CLOSE = 5


class Flag(enum.IntFlag):
    """What the sender of a message says about its end of the path."""

    #: It accepts frames from the address to which it sends the message.
    USE = 1
    #: Its kernel could forward the frames by VXLAN.
    VXLAN = 2
    #: VXLAN heartbeats arrive there.
    HEARD = 4


class Message(NamedTuple):
    """A message without its UID. Only an MTU test has another ``length``."""

    kind: int
    flags: int = 0
    value: int = 0
    length: int = FRAME_LEN

    @classmethod
    def of_body(cls, body: int, length: int) -> Message:
        """Make the message of a frame from the four bytes after its UID."""
        return cls(body >> 24, body >> 16 & 0xFF, body & 0xFFFF, length)

    def encode(self, uid: int) -> bytes:
        """Return the frame."""
        return _FRAME.pack(uid, self.kind, self.flags, self.value).ljust(self.length, b"\0")
