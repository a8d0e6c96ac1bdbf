"""The framing of messages on a mesh connection. Sans-IO.

In version 2 and later:

    +----------------+---------------------------+
    | length (4, BE) | body (length bytes)       |   body = tag and payload, or the box around them
    +----------------+---------------------------+

The length limit applies in both directions, to the body as it is sent: after encryption (sealing).

Version 1 has one gob stream in each direction for the whole life of the connection. The stream has
the feature map first, and then one byte slice for each body. Weave Net has no length limit there;
this node applies the limit of version 2.

Ref: docs/protocol/mesh.md#version-1-introduction, docs/protocol/mesh.md#messages,
vectors ``tcp_framing.json``, ``handshake.json``.
"""

from __future__ import annotations

import struct
from typing import Any, Final

from weftnet.base.errors import LocalProtocolError, RemoteProtocolError
from weftnet.base.go import gob

BODY_LEN_MAX: Final = 10 * 1024 * 1024
HEADER_LEN: Final = 4
#: Longest head of a gob message around a body: type, delta, and a length of up to 9 bytes.
GOB_HEAD_MAX: Final = 11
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
        return self._slice(HEADER_LEN, length, self.limit)

    def _slice(self, header_len: int, length: int, limit: int) -> bytes | None:
        if length > limit:
            raise RemoteProtocolError(f"incoming message exceeds maximum size: {length} > {limit}")
        if self.pending < header_len + length:
            return None
        start = self._pos + header_len
        self._pos = start + length
        return bytes(self._buffer[start : self._pos])


class GobFrameReader(FrameReader):
    """A reader for version 1, whose stream begins with the value that :meth:`opening` returns."""

    def __init__(self, limit: int = BODY_LEN_MAX) -> None:
        super().__init__(limit)
        self._opening = bytearray()

    def opening(self) -> Any:
        """Return the first value of the stream; None when more bytes are needed.

        Raises:
            RemoteProtocolError: the bytes are not a gob stream, or the value exceeds ``limit``.
        """
        while (message := self._message()) is not None:
            self._opening += gob.encode_bytes(message)
            if len(self._opening) > self.limit + GOB_HEAD_MAX:
                raise RemoteProtocolError(f"introduction of more than {self.limit} bytes")
            try:
                return gob.Decoder(bytes(self._opening)).next()
            except gob.GobEndError:
                continue  # Only a type definition has arrived so far; the value follows.
        return None

    def next_body(self) -> bytes | None:
        """Return the next complete body; None when more bytes are needed.

        Raises:
            RemoteProtocolError: the next value is not a byte slice, or exceeds ``limit``.
        """
        message = self._message()
        return None if message is None else gob.Decoder(gob.encode_bytes(message)).next_bytes()

    def _message(self) -> bytes | None:
        if not self.pending:
            return None
        first = self._buffer[self._pos]
        if first <= gob.SHORT_MAX:
            return self._slice(1, first, self.limit + GOB_HEAD_MAX)
        header_len = 1 + 256 - first
        if header_len > gob.UINT_LEN_MAX:
            raise RemoteProtocolError("gob: encoded unsigned integer out of range")
        if self.pending < header_len:
            return None
        start = self._pos + 1
        length = int.from_bytes(self._buffer[start : start + header_len - 1], "big")
        return self._slice(header_len, length, self.limit + GOB_HEAD_MAX)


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
