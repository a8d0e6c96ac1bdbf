"""The framing of messages on a mesh connection. Sans-IO.

    +----------------+---------------------------+
    | length (4, BE) | body (length bytes)       |   body = tag and payload, or the box around them
    +----------------+---------------------------+

The length limit applies in both directions, to the body as it is sent: after encryption (sealing).

Ref: docs/protocol/mesh.md#messages, vectors ``tcp_framing.json``, ``handshake.json``.
"""

from __future__ import annotations

import struct
from typing import Final

from weftnet.base.errors import LocalProtocolError, RemoteProtocolError

BODY_LEN_MAX: Final = 10 * 1024 * 1024
HEADER_LEN: Final = 4
_HEADER: Final = struct.Struct("!I")


def frame(body: bytes) -> bytes:
    """Put the length header before a body.

    Raises:
        LocalProtocolError: the body is longer than BODY_LEN_MAX.
    """
    if len(body) > BODY_LEN_MAX:
        raise LocalProtocolError(
            f"outgoing message exceeds maximum size: {len(body)} > {BODY_LEN_MAX}"
        )
    return _HEADER.pack(len(body)) + body


class FrameReader:
    """A reader that splits a byte stream into bodies.

    It holds at most one unfinished body and the bytes that were fed with it. ``limit`` may be lower
    until the other end has introduced itself.
    """

    def __init__(self, limit: int = BODY_LEN_MAX) -> None:
        self.limit = limit
        self._buffer = bytearray()
        self._pos = 0

    def feed(self, data: bytes) -> None:
        """Add received bytes."""
        if self._pos:
            del self._buffer[: self._pos]
            self._pos = 0
        self._buffer += data

    @property
    def pending(self) -> int:
        """The number of bytes that were fed and not yet returned."""
        return len(self._buffer) - self._pos

    def next_body(self) -> bytes | None:
        """Return the next complete body; None when more bytes are needed.

        Raises:
            RemoteProtocolError: the header announces more than ``limit``.
        """
        if self.pending < HEADER_LEN:
            return None
        (length,) = _HEADER.unpack_from(self._buffer, self._pos)
        if length > self.limit:
            raise RemoteProtocolError(
                f"incoming message exceeds maximum size: {length} > {self.limit}"
            )
        if self.pending < HEADER_LEN + length:
            return None
        start = self._pos + HEADER_LEN
        self._pos = start + length
        return bytes(self._buffer[start : self._pos])


class PlainSealer:
    """The sealer of an unencrypted connection; it leaves messages as they are."""

    def seal(self, message: bytes) -> bytes:
        """Return the message unchanged."""
        return message


class PlainOpener:
    """The opener of an unencrypted connection; it leaves messages as they are."""

    def open(self, box: bytes) -> bytes:
        """Return the message unchanged."""
        return box
