"""A small, blocking HTTP/1.1 client, over TCP or a Unix socket.

Importing httpcore2 or http.client takes longer than most ``weft`` commands run. This client talks
only to a node's API and to container runtimes, so it has no TLS, no redirects and no proxies.

Ref: RFC 9112 §6.3 (message body length), §7.1 (chunked transfer coding).
"""

from __future__ import annotations

import json
import math
import re
import socket
import struct
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

from weftnet.base.errors import WeftError

#: Maximum length of path and query together that our own server, and most others, accept.
TARGET_LEN_MAX: Final = 60_000
_READ_LEN: Final = 1 << 16
_WITHOUT_BODY: Final = (204, 304)
_TIMEVAL: Final = struct.Struct("ll")
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] ([0-9]{3})\b")

#: A callback that receives each chunk of a chunked response with status 200 as the chunk arrives.
OnChunk = Callable[[bytes], None] | None


class RequestError(WeftError):
    """A request that got no valid response."""


class ServerDownError(RequestError):
    """A connection that failed, or was closed before the response was complete."""


class ConnectionLostError(ServerDownError):
    """A connection that was closed before the response ended. The request may have taken effect."""


class RequestTimeoutError(RequestError):
    """A server that did not respond in time, or left the connection in its backlog for too long."""


class HttpResponse(NamedTuple):
    """The server's response to a request for ``path``."""

    status: int
    content: bytes
    path: str

    @property
    def is_success(self) -> bool:
        """True for a status of 2xx: neither an error nor a redirect."""
        return 200 <= self.status < 300

    @property
    def text(self) -> str:
        """The content as text, with U+FFFD in place of invalid UTF-8."""
        return self.content.decode("utf-8", "replace")

    def json(self) -> Any:
        """Decode the content. Raises ValueError if it is not valid JSON."""
        return json.loads(self.content)


def request(
    server: Path | str,
    method: str,
    target: str,
    *,
    headers: Mapping[str, str] | None = None,
    content: str | bytes = "",
    timeout_s: float | None,
    on_chunk: OnChunk = None,
) -> HttpResponse:
    """Send a request to ``server``, a Unix socket or ``IP:PORT``, and return the response.

    ``target`` is the path with its query, already percent-encoded. ``timeout_s`` limits each step
    separately: connecting, sending, and every read. None sets no limit.

    Raises:
        ServerDownError: nothing listens, access is denied, or the connection was closed early.
        RequestError: the target is invalid, a step timed out, or the response is not HTTP.
    """
    with closing(HttpConnection(server)) as connection:
        fields = {"Connection": "close", **(headers or {})}
        return connection.request(method, target, fields, content, timeout_s, on_chunk)


class HttpConnection:
    """A persistent connection to ``server``. Its first request opens it, and an error closes it."""

    def __init__(self, server: Path | str) -> None:
        self._server = server
        self._socket: socket.socket | None = None

    def request(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str],
        content: str | bytes,
        timeout_s: float | None,
        on_chunk: OnChunk = None,
    ) -> HttpResponse:
        """Send a request and return the response. Raises the same errors as :func:`request`."""
        body = content.encode() if isinstance(content, str) else content
        host = "localhost" if isinstance(self._server, Path) else self._server
        fields = {"Host": host, **headers, "Content-Length": len(body)}
        head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        try:
            if not re.fullmatch("[!-~]+", target):
                raise RequestError(f"invalid request target {target!r}")
            self._socket = self._socket or _connect(self._server, timeout_s)
            self._socket.settimeout(timeout_s)
            message = f"{method} {target} HTTP/1.1\r\n{head}\r\n".encode() + body
            return HttpResponse(
                *_exchange(self._socket, message, on_chunk), target.partition("?")[0]
            )
        except RequestError:
            self.close()
            raise

    def is_reusable(self) -> bool:
        """Return whether the connection is open, with no unread data or EOF from the server."""
        if self._socket is None:
            return False
        self._socket.setblocking(False)
        try:
            self._socket.recv(1, socket.MSG_PEEK)
        except OSError as err:
            return isinstance(err, BlockingIOError)
        return False

    def close(self) -> None:
        """Close the connection, if it is open."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None


def _exchange(sock: socket.socket, message: bytes, on_chunk: OnChunk) -> tuple[int, bytes]:
    with sock.makefile("rb") as stream:
        try:
            sock.sendall(message)
            return _read_response(stream, on_chunk)
        except TimeoutError as err:
            raise RequestTimeoutError("timed out") from err
        except OSError as err:
            raise ConnectionLostError(str(err)) from err
        except ValueError as err:
            raise RequestError("the response is not HTTP") from err


def _connect(server: Path | str, timeout_s: float | None) -> socket.socket:
    try:
        if isinstance(server, str):
            host, _, port = server.rpartition(":")
            return socket.create_connection((host.strip("[]"), int(port)), timeout_s)
        with socket.socket(socket.AF_UNIX) as sock:
            # Only a blocking connect() waits while the backlog is full, so SO_SNDTIMEO sets the
            # time limit. The value 0 means no limit.
            limit = _TIMEVAL.pack(math.ceil(timeout_s or 0), 0)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, limit)
            sock.connect(str(server))
            return sock.dup()
    except BlockingIOError as err:
        raise RequestTimeoutError("timed out") from err
    except OSError as err:
        error = ServerDownError(str(err))
        error.denied = isinstance(err, PermissionError)
        raise error from err


def _read_response(stream: BinaryIO, on_chunk: OnChunk) -> tuple[int, bytes]:
    """Return status and body. Raises ValueError if the bytes are not HTTP."""
    if (status := _STATUS_LINE.match(_read_line(stream))) is None:
        raise ValueError("invalid status line")
    fields = {}
    while line := _read_line(stream):
        name, _, value = line.lower().partition(b":")
        fields[name] = value.strip()
    if int(status[1]) in _WITHOUT_BODY:
        return int(status[1]), b""
    if fields.get(b"transfer-encoding") == b"chunked":
        chunks: list[bytes] = []
        take = on_chunk if on_chunk is not None and status[1] == b"200" else chunks.append
        while length := int(_read_line(stream).partition(b";")[0], 16):
            take(_read_exactly(stream, length))
            _read_line(stream)
        while stream.readline(_READ_LEN).strip():  # the trailer section
            pass
        return int(status[1]), b"".join(chunks)
    if b"content-length" in fields:
        return int(status[1]), _read_exactly(stream, int(fields[b"content-length"]))
    return int(status[1]), stream.read()


def _read_line(stream: BinaryIO) -> bytes:
    line = stream.readline(_READ_LEN)
    if len(line) == _READ_LEN:
        raise ValueError("line too long")
    if not line.endswith(b"\n"):
        raise ConnectionError("the server closed the connection")
    return line.rstrip(b"\r\n")


def _read_exactly(stream: BinaryIO, length: int) -> bytes:
    if length < 0:
        raise ValueError("negative length")
    data = bytearray()
    # Read in pieces, because read() would allocate any length that the server announces.
    while len(data) < length:
        if not (piece := stream.read(min(length - len(data), _READ_LEN))):
            raise ConnectionError("the server closed the connection")
        data += piece
    return bytes(data)
