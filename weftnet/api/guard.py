"""Middleware in front of the API, which checks the rights of callers and the size of requests.

The API has no password. On loopback, every user of this host can reach it, and so can every web
page in a browser on this host. Three rules therefore apply to requests over TCP:

1. The Host header must be an IP address or localhost. This defeats DNS rebinding, in which a web
   page makes its own domain resolve to 127.0.0.1.
2. A request that changes something must not have an Origin header, which a browser adds to a
   cross-site form.
3. A request from this host that changes something must come from root, from the node's own user, or
   from a member of ``--http-group``.

Other hosts reach the API only if ``--http-addr`` names an address other than loopback. They may
read without any check, and may change things if they meet the first two rules.

Over a Unix socket, the client must be root, the node's own user, or in the group of the socket's
file. This holds even if the file's mode has been changed to admit others.
"""

from __future__ import annotations

import ipaddress
import os
import pwd
from collections.abc import Mapping
from typing import Final

import anyio
from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect, Request
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from weftnet.api.caller import caller_in
from weftnet.api.views.printable import printable
from weftnet.base.threads import run_in_thread

BODY_LEN_MAX: Final = 64 * 1024
BODY_TIMEOUT_S: Final = 10.0
_READING: Final = ("GET", "HEAD", "OPTIONS")
_GUARD: Final = "weftnet.guard"
_FOR_ROOT: Final = (
    "only root may change this node; to let a group do so, too, start it with --http-group GROUP"
)


class RefusedError(Exception):
    """The refusal of a request: an HTTP ``status`` and a sentence for the client."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class Guard:
    """ASGI middleware that responds with 403 to requests that break this module's rules.

    Members of ``group`` may change the node over TCP.
    """

    def __init__(self, app: ASGIApp, group: int | None = None) -> None:
        self._app = app
        self._group = group

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request, or refuse it."""
        if scope["type"] == "http":
            reason = refusal(scope)
            changes = scope["method"] not in _READING
            if reason is None and changes and not await self.is_privileged(scope):
                reason = _FOR_ROOT
            if reason is not None:
                await PlainTextResponse(f"{reason}\n", 403)(scope, receive, send)
                return
            scope[_GUARD] = self
        await self._app(scope, receive, send)

    async def is_privileged(self, scope: Scope) -> bool:
        """Return whether the client's user may change the node; True for clients on other hosts."""
        caller = caller_in(scope)
        if caller is None or caller.is_unix or caller.trusted:
            return True
        if caller.user is None:
            return not _on_loopback(scope)
        if self._group is None:
            return False
        # The user database may be on a remote server, so the lookup can block.
        return self._group in await run_in_thread(_groups_of, caller.user)


async def may_change(request: Request) -> bool:
    """Return whether a GET request may have side effects or read privileged data.

    That is allowed if the client may send a POST and is not a browser.
    """
    if "origin" in request.headers or "sec-fetch-site" in request.headers:
        return False
    guard: Guard = request.scope[_GUARD]
    return await guard.is_privileged(request.scope)


def _groups_of(user: int) -> list[int]:
    """Return the groups that a user is in."""
    try:
        entry = pwd.getpwuid(user)
        return os.getgrouplist(entry.pw_name, entry.pw_gid)
    except (KeyError, OSError):
        return []


def refusal(scope: Scope) -> str | None:
    """Return the reason why a request is refused, None if it is not.

    ``scope`` is an ASGI HTTP scope. This function does not check the user of a TCP client;
    :meth:`Guard.is_privileged` does that.
    """
    caller = caller_in(scope)
    if caller is not None and caller.is_unix:
        return None if caller.trusted else "this socket is for root and its group"
    method = scope["method"]
    if method in _READING and not _on_loopback(scope):
        return None  # Monitoring systems reach --status-addr by the host's name.
    return tcp_refusal(method, Headers(scope=scope))


def _on_loopback(scope: Scope) -> bool:
    """Return True if the local end of the connection is loopback, or not known."""
    where, _ = scope.get("server") or ("", None)
    try:
        return ipaddress.ip_address(where).is_loopback
    except ValueError:
        return True


def tcp_refusal(method: str, headers: Mapping[str, str]) -> str | None:
    """Return the reason why a request over TCP is refused, None if it is not.

    Names in ``headers`` are lower-case.
    """
    reads = method in _READING
    # A health check may use HTTP/1.0 and send no Host header.
    host = headers.get("host", "127.0.0.1" if reads else "")
    if not is_local_host(host):
        return f'Host "{printable(host)}" is neither an IP address nor localhost'
    if not reads and "origin" in headers:
        return "changes are not taken from web pages (the request has an Origin header)"
    return None


def is_local_host(host: str) -> bool:
    """Return whether a Host header names an IP address or localhost, with or without port."""
    name, bracket, port = host.rpartition("]")
    if bracket:
        name, port = name.removeprefix("["), port.removeprefix(":")
    else:
        name, _, port = host.partition(":")
    if port and not (port.isascii() and port.isdigit()):
        return False
    if name.lower() == "localhost":
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


async def read_body(request: Request) -> bytes:
    """Read the request's body.

    Raises:
        RefusedError: the body exceeds BODY_LEN_MAX (413), or is incomplete after BODY_TIMEOUT_S or
            a disconnect (408).
    """
    too_large = RefusedError(413, f"the request is larger than {BODY_LEN_MAX} bytes")
    length = request.headers.get("content-length", "0")
    if len(length) > len(str(BODY_LEN_MAX)) or (length.isdecimal() and int(length) > BODY_LEN_MAX):
        raise too_large
    body = bytearray()
    try:
        with anyio.fail_after(BODY_TIMEOUT_S):
            async for chunk in request.stream():
                body += chunk
                if len(body) > BODY_LEN_MAX:
                    raise too_large
    except (TimeoutError, ClientDisconnect) as err:
        raise RefusedError(408, "the request's body did not arrive completely") from err
    return bytes(body)
