"""Middleware in front of the API, which checks the rights of callers and the size of requests.

The API has no password. On loopback, every user of this host can reach it, and so can every
container on the host's network and every web page in a browser on this host. Three rules therefore
apply to requests over TCP:

1. A request that changes something must arrive at an address that the operator has named in
   ``--http-addr``. There, whoever can connect may send it.
2. The Host header must be an IP address or localhost. This defeats DNS rebinding, in which a web
   page makes its own domain resolve to 127.0.0.1. Reading at other addresses than loopback is
   exempt, because monitoring systems use the host's name.
3. A request that changes something must not have an Origin header, which a browser adds to a
   cross-site form.

Over a Unix socket, the client must be root, the node's own user, or in the group of the socket's
file. This holds even if the file's mode has been changed to admit others.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Mapping
from typing import Final

import anyio
from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect, Request
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from weftnet.api.caller import caller_in
from weftnet.api.http_addr import TcpAddr
from weftnet.api.views.printable import printable

BODY_LEN_MAX: Final = 64 * 1024
BODY_TIMEOUT_S: Final = 10.0
_READING: Final = ("GET", "HEAD", "OPTIONS")
_TAKES_CHANGES: Final = "weftnet.takes_changes"
_READ_ONLY: Final = (
    "this address only reads; send changes to the node's Unix socket (curl --unix-socket "
    "/run/weave/weave.sock), or name the address after that socket in the node's --http-addr, "
    "which lets everybody who can connect to it change the node"
)


class RefusedError(Exception):
    """The refusal of a request: an HTTP ``status`` and a sentence for the client."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class Guard:
    """ASGI middleware that responds with 403 to requests that break this module's rules.

    ``named`` are the TCP addresses that take changes.
    """

    def __init__(self, app: ASGIApp, named: Collection[TcpAddr] = ()) -> None:
        self._app = app
        self._named = {(each.ip, each.port) for each in named}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request, or refuse it."""
        if scope["type"] == "http":
            scope[_TAKES_CHANGES] = self._takes_changes(scope)
            reason = refusal(scope, scope["method"])
            if scope["method"] not in _READING and not scope[_TAKES_CHANGES]:
                reason = _READ_ONLY
            if reason is not None:
                await PlainTextResponse(f"{reason}\n", 403)(scope, receive, send)
                return
        await self._app(scope, receive, send)

    def _takes_changes(self, scope: Scope) -> bool:
        if (caller := caller_in(scope)) is None or caller.is_unix:
            return True
        ip, port = scope.get("server") or ("", None)
        return bool(ip) and (ipaddress.ip_address(ip), port) in self._named


def may_change(request: Request) -> bool:
    """Return whether a GET request may have side effects or read privileged data.

    That is allowed if the client may send a POST and is not a browser. For an image from an address
    other than loopback, a browser sends neither Origin nor Sec-Fetch-Site, but its User-Agent.
    """
    headers = request.headers
    is_browser = "origin" in headers or "sec-fetch-site" in headers
    if is_browser or headers.get("user-agent", "").startswith("Mozilla/"):
        return False
    return bool(request.scope[_TAKES_CHANGES]) and refusal(request.scope, "POST") is None


def refusal(scope: Scope, method: str) -> str | None:
    """Return why a request with this method is refused for its user or its headers, if it is.

    ``scope`` is an ASGI HTTP scope.
    """
    caller = caller_in(scope)
    if caller is not None and caller.is_unix:
        return None if caller.trusted else "this socket is for root and its group"
    if method in _READING and not _on_loopback(scope):
        return None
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
