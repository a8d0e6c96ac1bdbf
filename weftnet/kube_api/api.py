"""This module is the HTTP client for the Kubernetes API server.

It authenticates with the pod's service account or with a kubeconfig. In a pod, the environment has
the server's address. The token and the server's certificate authority are files that the kubelet
renews, so the client reads the token for each request and the authority for each connection.

The client uses httpcore2 directly. A Kubernetes client library would keep every object whole in
memory, and 1,000 Nodes are 15 MB of JSON.

Ref: Kubernetes, "Accessing the Kubernetes API from a Pod".
"""

from __future__ import annotations

import json
import math
import os
import random
import socket
import ssl
import zlib
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final, Self
from urllib.parse import urlencode

import anyio
import anyio.lowlevel
import httpcore2
import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.ip import join_host_port
from weftnet.base.tls import client_context
from weftnet.kube_api.backoff import ClientBackoff
from weftnet.kube_api.errors import ApiError, SilentWatchError, is_outage
from weftnet.kube_api.reflector import Reflector
from weftnet.kube_api.store import ApiSource, ApiStore
from weftnet.linux.syscalls import memfd_create

ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_NAMESPACE: Final = "kube-system"
TIMEOUT_S: Final = 15.0
#: Maximum silence on a watch. The server sends a bookmark event each minute. TCP keep-alives do not
#: prove that the server is alive, because a load balancer's kernel responds to them.
SILENCE_S: Final = 75.0
_CONNECT_S: Final = 5.0
#: A connection that was idle for longer is not reused, as in client-go.
_IDLE_S: Final = 90.0
_IDLE_MAX: Final = 2
#: Largest piece of a compressed response that is processed without a pause for other tasks.
_PIECE_LEN: Final = 256 << 10
#: Largest response that is read whole, and largest watch event.
_BODY_LEN_MAX: Final = 64 << 20
_REASON_LEN_MAX: Final = 300
#: Keep-alive settings that detect a dead server within 30 s, even on an idle watch.
_SOCKET_OPTIONS: Final = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 10),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 5),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 4),
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 30_000),
)
_DISCONNECTS: Final = (httpcore2.NetworkError, httpcore2.RemoteProtocolError)
_FAILURES: Final = (
    httpcore2.NetworkError,
    httpcore2.ProtocolError,
    httpcore2.TimeoutException,
    zlib.error,
    OSError,  # includes TLS errors and unreadable service account files
)


class Credentials(msgspec.Struct, frozen=True):
    """The credentials of a kubeconfig. Certificates and keys are in PEM.

    ``client`` has the client's certificate and its key. If ``authorities`` is empty, the system's
    authorities are trusted. ``token_file`` takes precedence over ``token``.
    """

    authorities: str
    token: str
    token_file: Path | None
    client: bytes
    server_name: str

    def __repr__(self) -> str:
        return "Credentials()"


class Server(msgspec.Struct, frozen=True):
    """The API server's address, with the ``prefix`` of its paths.

    ``account`` is the directory of the pod's service account. If the credentials ``given`` are set,
    they are used instead of that account.
    """

    host: str
    port: int
    account: Path = ACCOUNT
    prefix: str = ""
    given: Credentials | None = None

    def token(self) -> str:
        """Return the bearer token; "" if there is none. Raises OSError."""
        if self.given is not None and self.given.token_file is None:
            return self.given.token
        path = (self.given and self.given.token_file) or self.account / "token"
        return path.read_text(encoding="ascii").strip()

    def tls_context(self) -> ssl.SSLContext:
        """Return a context with the cluster's certificate authorities and the client's key.

        Raises:
            OSError: a file cannot be read, or a certificate is not valid.
        """
        if (given := self.given) is None:
            return client_context(file=self.account / "ca.crt")
        context = client_context(pem=given.authorities)
        if given.client:  # the ssl module can read a key only from a file
            with os.fdopen(memfd_create("client"), "wb", buffering=0) as file:
                file.write(given.client)
                context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password="")
        return context

    @property
    def authority(self) -> str:
        """The host and port as in a URL."""
        return join_host_port(self.host, self.port)

    def namespace(self) -> str:
        """Return the pod's namespace, in which the nodes keep their shared ConfigMap."""
        try:
            return (self.account / "namespace").read_text(encoding="ascii").strip() or _NAMESPACE
        except OSError:
            return _NAMESPACE

    @classmethod
    def of(cls, environ: Mapping[str, str]) -> Self:
        """Read the server's address from the environment that the kubelet gives to each container.

        Raises:
            ConfigError: the environment lacks the address, or its port is not valid.
        """
        host = environ.get("KUBERNETES_SERVICE_HOST", "").strip("[] ")
        port = environ.get("KUBERNETES_SERVICE_PORT", "").strip() or "443"
        if not host:
            raise ConfigError(
                "KUBERNETES_SERVICE_HOST: not set, so this is not a Kubernetes pod; use "
                "weft launch, or set it to the API server's address"
            )
        if not port.isdecimal() or not 0 < int(port) < 65536:
            raise ConfigError(f"KUBERNETES_SERVICE_PORT: {port!r} is not a port")
        return cls(host, int(port), Path(environ.get("KUBERNETES_SERVICE_ACCOUNT") or ACCOUNT))


class _Backend(httpcore2.AnyIOBackend):
    """httpcore2's backend, which also reports a connection that is reset at once as an error."""

    async def connect_tcp(self, *args: Any, **kwargs: Any) -> httpcore2.AsyncNetworkStream:
        try:
            return await super().connect_tcp(*args, **kwargs)
        except AttributeError as err:  # httpcore2 sets options on a socket that uvloop has dropped
            raise httpcore2.ConnectError("connection reset by peer") from err


class _Pool(httpcore2.AsyncConnectionPool):
    """The connections to a server. Each has its own TLS context, for a renewed authority."""

    def __init__(self, server: Server) -> None:
        super().__init__(max_connections=None, max_keepalive_connections=_IDLE_MAX)
        self._server = server

    def create_connection(self, origin: httpcore2.Origin) -> httpcore2.AsyncHTTPConnection:
        return httpcore2.AsyncHTTPConnection(
            origin,
            self._server.tls_context(),
            keepalive_expiry=_IDLE_S,
            network_backend=_Backend(),
            socket_options=_SOCKET_OPTIONS,
        )


class SharedWatch:
    """One list-and-watch of a collection (a *reflector*), shared by all stores of that collection.

    The subscriber that holds the lock ``turn`` sends the requests for all subscribers.
    """

    def __init__(self, reflector: Reflector) -> None:
        self.reflector = reflector
        self.subscribers: dict[ApiStore[Any], Callable[[], object]] = {}
        self.turn = anyio.Lock()
        #: The cancel scope of the request in progress.
        self.request = anyio.CancelScope()
        self.is_listing = False
        #: True if a subscriber has asked for a new list.
        self.is_behind = False
        #: True if the server has gone back to an earlier state since the last list.
        self.is_ahead = False


class Api:
    """A client of one server. It keeps idle connections only during a :meth:`session`.

    A process has one client, so that its parts share the ``backoff`` and the ``watches``; see
    :func:`weftnet.kube_api.watching.reflect`.
    """

    def __init__(self, server: Server) -> None:
        self.server = server
        self.watches: dict[ApiSource, SharedWatch] = {}
        self.backoff = ClientBackoff(random.SystemRandom())
        self._sessions = 0
        self._pool = _Pool(server)

    @asynccontextmanager
    async def session(self) -> AsyncIterator[Self]:
        """Keep connections open for the next requests of any task, until the last session ends."""
        self._sessions += 1
        try:
            yield self
        finally:
            self._sessions -= 1
            if not self._sessions:
                await self._pool.aclose()

    async def close_idle(self) -> None:
        """Close the idle connections, which may lead to a server that hangs."""
        with anyio.CancelScope(shield=True):
            for connection in self._pool.connections:
                if connection.is_idle():
                    await connection.aclose()

    @asynccontextmanager
    async def deadline(self, timeout_s: float) -> AsyncIterator[anyio.CancelScope]:
        """Limit the time of the requests in the block. Raises ApiError when the time is over."""
        with anyio.move_on_after(timeout_s) as scope:
            yield scope
        if scope.cancelled_caught:
            await self.close_idle()
            raise self._error(f"no response in {timeout_s:g} s")

    async def request(
        self,
        method: str,
        path: str,
        *,
        query: Mapping[str, str] | None = None,
        body: Any = None,
        content_type: str = "application/json",
        timeout_s: float = TIMEOUT_S,
    ) -> bytes:
        """Send a request and return the response body.

        Raises:
            ApiError: there is no response, or its status is not 2xx.
        """
        content = b"" if body is None else json.dumps(body).encode()
        async with (
            self.deadline(timeout_s),
            self._send(method, path, query, content, content_type) as response,
        ):
            return await _read(response)

    @asynccontextmanager
    async def stream(
        self, path: str, query: Mapping[str, str]
    ) -> AsyncIterator[AsyncIterator[bytes]]:
        """Send a GET, and yield its body piece by piece. Raises ApiError like :meth:`request`."""
        async with self._send("GET", path, query, b"", "") as response:
            yield _body(response)

    @asynccontextmanager
    async def watch(
        self, path: str, query: Mapping[str, str]
    ) -> AsyncIterator[AsyncIterator[bytes]]:
        """Open a watch and yield its lines as the server sends them.

        Raises:
            ApiError: as :meth:`request`.
            SilentWatchError: nothing has arrived for longer than the interval between bookmarks.
        """
        query = {**query, "watch": "true", "allowWatchBookmarks": "true"}
        async with (
            self.deadline(TIMEOUT_S) as opening,
            self._send("GET", path, query, b"", "") as response,
        ):
            opening.deadline = math.inf
            yield self._lines(response)

    async def _lines(self, response: httpcore2.Response) -> AsyncIterator[bytes]:
        """Split a stream into lines; drop an unfinished last line."""
        pending, parts = b"", _body(response)
        while True:
            with anyio.move_on_after(SILENCE_S) as silence:
                part = await anext(parts, None)
            if silence.cancelled_caught:
                await self.close_idle()
                raise SilentWatchError(
                    f"API server {self.server.authority}: a watch has fallen silent"
                )
            if part is None:
                return
            *lines, last = part.split(b"\n")
            if lines:
                lines[0] = pending + lines[0]
                pending = last
            else:
                pending += last
            for line in lines:
                if line.strip():
                    yield line
            if len(pending) > _BODY_LEN_MAX:
                raise ApiError(f"a watch event from the API server exceeds {_BODY_LEN_MAX} bytes")

    @asynccontextmanager
    async def _send(
        self,
        method: str,
        path: str,
        query: Mapping[str, str] | None,
        content: bytes,
        content_type: str,
    ) -> AsyncIterator[httpcore2.Response]:
        """Send a request and yield the response if its status is 2xx."""
        target = f"{path}?{urlencode(query)}" if query else path
        url = f"https://{self.server.authority}{self.server.prefix}{target}"
        try:
            token = self.server.token()
            headers: dict[bytes | str, bytes | str] = {
                "Host": self.server.authority,
                "Accept": "application/json",
                "Accept-Encoding": "gzip",
                **({"Authorization": f"Bearer {token}"} if token else {}),
                "User-Agent": "weft",
                **({"Content-Type": content_type} if content else {}),
                "Content-Length": str(len(content)),
            }
            async with (
                self.session(),
                aclosing(await self._open(method, url, headers, content)) as response,
            ):
                if not is_outage(response.status):
                    self.backoff.end()
                if not 200 <= response.status < 300:
                    raise self._status_error(response, await _read(response))
                yield response
        except _FAILURES as err:
            raise self._error(str(err) or type(err).__name__) from err

    async def _open(
        self, method: str, url: str, headers: dict[bytes | str, bytes | str], content: bytes
    ) -> httpcore2.Response:
        """Send a request, and return the response as soon as its head has arrived.

        The server or a load balancer may close an idle connection at the moment of its reuse. Only
        a GET is then sent again, because only a GET is safe to repeat (RFC 9112, section 9.3.1).
        """
        name = self.server.given and self.server.given.server_name
        extensions = {"timeout": {"connect": _CONNECT_S}, "sni_hostname": name}
        request = httpcore2.Request(
            method, url, headers=headers, content=content, extensions=extensions
        )
        if method == "GET" and any(each.is_idle() for each in self._pool.connections):
            with suppress(*_DISCONNECTS):
                return await self._pool.handle_async_request(request)
            await self.close_idle()
        return await self._pool.handle_async_request(request)

    def _error(self, reason: str) -> ApiError:
        return ApiError(f"API server {self.server.authority}: {reason}")

    def _status_error(self, response: httpcore2.Response, body: bytes) -> ApiError:
        try:
            reason = msgspec.json.decode(body, type=_Status).message
        except msgspec.DecodeError, RecursionError, UnicodeDecodeError:
            reason = ""
        after = dict(response.headers).get(b"Retry-After", b"")
        return ApiError(
            f"API server {self.server.authority}: {reason[:_REASON_LEN_MAX] or 'no reason given'} "
            f"({response.status})",
            response.status,
            float(after) if after.isdigit() else 0.0,
        )


class _Status(msgspec.Struct):
    """The body of an error response."""

    message: str = ""


async def _body(response: httpcore2.Response) -> AsyncIterator[bytes]:
    """Yield the pieces of a body, decompressed."""
    headers = {name.lower(): value for name, value in response.headers}
    is_gzip = headers.get(b"content-encoding") == b"gzip"
    gzip = None
    async for part in response.aiter_stream():
        if not is_gzip:
            yield part
            continue
        pending, is_full = part, False
        while pending or is_full:
            if gzip is None or gzip.eof:  # the API server may end a gzip member at each flush
                gzip = zlib.decompressobj(16 + zlib.MAX_WBITS)
            piece = gzip.decompress(pending, _PIECE_LEN)
            pending = gzip.unused_data if gzip.eof else gzip.unconsumed_tail
            yield piece
            if is_full := len(piece) == _PIECE_LEN:
                await anyio.lowlevel.checkpoint()


async def _read(response: httpcore2.Response) -> bytes:
    """Read a body to its end.

    Raises:
        ApiError: the body is longer than 64 MiB.
    """
    parts, length = [], 0
    async for part in _body(response):
        parts.append(part)
        length += len(part)
        if length > _BODY_LEN_MAX:
            raise ApiError(f"a response from the API server exceeds {_BODY_LEN_MAX} bytes")
    return b"".join(parts)
