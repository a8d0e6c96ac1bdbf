"""The handshake of a *stream*: a second TCP connection to the mesh port, for sending frames.

    acceptor    "weave" min max       as on every connection
    dialer      HEADER ticket
    acceptor    ACCEPTED

The *ticket* identifies the stream to the acceptor. Each end's control process performs the
handshake, and then passes the socket to its router process. Each end waits for the other end's part
before it sends more, so neither control process reads a byte that is meant for the router.

Ref: docs/protocol/paths.md#opening-a-stream.
"""

from __future__ import annotations

import errno
import os
import socket
from typing import Final

import anyio

from weftnet.mesh.connection.intro import HEADER_LEN, MAGIC

HEADER: Final = b"WeftStream\x01"
TICKET_LEN: Final = 16
ACCEPTED: Final = b"\x01"


class TicketReader:
    """The reader that distinguishes a stream from a mesh connection by its first bytes. Sans-IO."""

    def __init__(self) -> None:
        #: The ticket, once the connection has turned out to be a stream.
        self.ticket = b""
        self._held: bytes | None = b""

    def feed(self, data: bytes) -> bytes:
        """Return the bytes to pass to the mesh; none while the connection may be a stream."""
        if self._held is None:
            return data
        held = self._held = self._held + data
        if not HEADER.startswith(held[: len(HEADER)]) or len(held) > len(HEADER) + TICKET_LEN:
            self._held = None
            return held
        if len(held) == len(HEADER) + TICKET_LEN:
            self.ticket = held[len(HEADER) :]
        return b""


async def present_ticket(raw: socket.socket, ticket: bytes) -> None:
    """Turn a new connection to a mesh port into a stream, by presenting a ticket.

    Raises:
        OSError: the other end does not accept the ticket.
    """
    if (await _receive(raw, HEADER_LEN)).startswith(MAGIC):
        raw.sendall(HEADER + ticket)
        if await _receive(raw, len(ACCEPTED)) == ACCEPTED:
            return
    raise OSError(errno.EPROTO, os.strerror(errno.EPROTO))


async def _receive(raw: socket.socket, length: int) -> bytes:
    found = b""
    while len(found) < length:
        await anyio.wait_readable(raw)
        if not (data := raw.recv(length - len(found))):
            raise OSError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
        found += data
    return found
