"""Blocking HTTP requests to a node's API and to container runtimes, over TCP or a Unix socket.

``http.client`` speaks the protocol. It is imported at the first request, because it loads the TLS
library and the parser of e-mail, which a process without requests does not need.
"""

from __future__ import annotations

import json
import math
import re
import socket
import struct
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from weftnet.base.errors import WeftError

if TYPE_CHECKING:
    import http.client

#: Maximum length of path and query together that our own server, and most others, accept.
TARGET_LEN_MAX: Final = 60_000
#: Maximum length of a line in a stream. A runtime's event includes all labels of its container.
LINE_LEN_MAX: Final = 1 << 20
_TIMEVAL: Final = struct.Struct("ll")

#: A callback that receives each line of a response with status 200 as the line arrives.
OnLine = Callable[[bytes], None] | None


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
    on_line: OnLine = None,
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
        return connection.request(method, target, fields, content, timeout_s, on_line)


class HttpConnection:
    """A persistent connection to ``server``. Its first request opens it, and an error closes it."""

    def __init__(self, server: Path | str) -> None:
        self._server = server
        self._socket: socket.socket | None = None
        self._response: http.client.HTTPResponse | None = None

    def request(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str],
        content: str | bytes,
        timeout_s: float | None,
        on_line: OnLine = None,
    ) -> HttpResponse:
        """Send a request and return the response. Raises the same errors as :func:`request`."""
        response = self.send(method, target, headers, content, timeout_s)
        if on_line is not None and response.status == 200:
            while line := self.read_line(response):
                on_line(line)
        with self._translating_errors():
            return HttpResponse(response.status, response.read(), target.partition("?")[0])

    def send(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str],
        content: str | bytes,
        timeout_s: float | None,
    ) -> http.client.HTTPResponse:
        """Send a request as :meth:`request` does, but leave the response's body unread."""
        import http.client

        if not re.fullmatch("[!-~]+", target):
            raise RequestError(f"invalid request target {target!r}")
        body = content.encode() if isinstance(content, str) else content
        host = "localhost" if isinstance(self._server, Path) else self._server
        with self._translating_errors():
            client = http.client.HTTPConnection(host)
            client.sock = self._socket = self._socket or _connect(self._server, timeout_s)
            client.sock.settimeout(timeout_s)
            # A server that refuses a request may respond and close before it has read all of it.
            with suppress(BrokenPipeError, ConnectionResetError):
                client.request(method, target, body, headers)
            self._response = client.getresponse()
            return self._response

    def read_line(self, response: http.client.HTTPResponse) -> bytes:
        """Wait for the next line of a body; return b"" at its end. Raises RequestError."""
        with self._translating_errors():
            line = response.readline(LINE_LEN_MAX)
        if len(line) >= LINE_LEN_MAX:
            raise RequestError("a line of the response is too long")
        return line if line.endswith(b"\n") else b""

    def is_reusable(self) -> bool:
        """Return whether the connection is open, with no unread data or EOF from the server."""
        if self._socket is None:
            return False
        try:
            self._socket.setblocking(False)
            self._socket.recv(1, socket.MSG_PEEK)
        except OSError as err:
            return isinstance(err, BlockingIOError)
        return False

    def close(self) -> None:
        """Close the connection, if it is open. A read that waits in another thread then ends."""
        sock, self._socket = self._socket, None
        if sock is not None:
            with sock, suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        if self._response is not None:
            self._response.close()

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        """Turn a failure in the block into a RequestError, and close the connection."""
        import http.client

        try:
            yield
        except (OSError, ValueError, http.client.HTTPException) as err:
            self.close()
            if isinstance(err, TimeoutError):
                raise RequestTimeoutError("timed out") from err
            if isinstance(err, OSError | http.client.IncompleteRead):
                raise ConnectionLostError(str(err)) from err
            raise RequestError("the response is not HTTP") from err


def _connect(server: Path | str, timeout_s: float | None) -> socket.socket:
    try:
        if isinstance(server, str):
            host, _, port = server.rpartition(":")
            sock = socket.create_connection((host.strip("[]"), int(port)), timeout_s)
            # Head and body are sent separately, and the body must not wait for an acknowledgement.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return sock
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
