"""HTTP requests of the command line, over TCP or a Unix socket.

They use httpcore without httpx, which takes longer to import than most commands run.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import httpcore
import msgspec

#: Errors of a request that reached no server: none listens there, or access is denied.
UNREACHED: Final = (httpcore.ConnectError, httpcore.ConnectTimeout)
#: Errors of a connection that the server closed before its answer was complete.
CUT_OFF: Final = (httpcore.ReadError, httpcore.RemoteProtocolError)
#: All errors that leave a request without an answer, those above included.
NO_ANSWER: Final = (httpcore.NetworkError, httpcore.ProtocolError, httpcore.TimeoutException)
#: The longest path and query that our own server, and most others, accept.
TARGET_LEN_MAX: Final = 60_000


class Answer(msgspec.Struct, frozen=True):
    """The server's answer to a request for ``path``."""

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
    where: Path | str,
    method: str,
    target: str,
    *,
    headers: Mapping[str, str] | None = None,
    content: str | None = None,
    timeout_s: float | None,
) -> Answer:
    """Send a request to ``where``, a Unix socket or ``host:port``, and return the answer.

    ``target`` is path and query, quoted. ``timeout_s`` limits each step: connecting, sending, and
    every piece of the answer; None sets no limit. A proxy that the environment names is not used,
    since the server is on our own host or on one that the user named.

    Raises:
        One of :data:`NO_ANSWER`.
    """
    over_unix = isinstance(where, Path)
    host = "localhost" if over_unix else where
    with httpcore.ConnectionPool(uds=str(where) if over_unix else None) as pool:
        answer = pool.request(
            method,
            f"http://{host}{target}",
            headers=[(name, value) for name, value in (headers or {}).items()],
            content=None if content is None else content.encode(),
            extensions={"timeout": dict.fromkeys(("connect", "read", "write", "pool"), timeout_s)},
        )
    return Answer(answer.status, answer.content, urlsplit(target).path)


def is_denied(error: Exception) -> bool:
    """Return whether a request failed because this user may not open the socket."""
    return any(isinstance(cause, PermissionError) for cause in error.args)
