"""The HTTP server, and each client's share of its connections.

The server is uvicorn without its signal handlers and its ten wake-ups a second. A connection counts
against its client's share, and ends if no request comes. A client is a user of this host, or else a
source address. On the API, root has connections of its own, so the node can be operated however
many the others hold.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import socket
import time
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

import anyio
import uvicorn
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from weftnet.api.caller import CallerProtocol
from weftnet.base.log import kv
from weftnet.base.quota import Quota
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.linux import open_files

_GRACE_S: Final = 1

#: Time for the head of a request. Without it, clients that vanish would use up their shares.
HEAD_TIMEOUT_S: Final = 30.0

log = logging.getLogger(__name__)

#: Time for which a client that was refused is named in the status.
SHOWN_S: Final = 600.0
#: Refused connections that stay open until the client has read the response, and for how long.
_LINGERING_MAX: Final = 8
_LINGER_S: Final = 1.0
_ROOT: Final = "root"
_REFUSAL: Final = b"too many connections of this client are open; close some, and try again\n"
_RESPONSE: Final = (
    b"HTTP/1.1 429 Too Many Requests\r\ncontent-type: text/plain; charset=utf-8\r\n"
    b"content-length: %d\r\nconnection: close\r\n\r\n%b" % (len(_REFUSAL), _REFUSAL)
)


class _QuietServer(uvicorn.Server):
    """A uvicorn server that leaves signals to the daemon and sleeps until it is stopped."""

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self.stop_requested = anyio.Event()

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield

    async def main_loop(self) -> None:
        await self.stop_requested.wait()


def _reject_on_shutdown(app: ASGIApp) -> ASGIApp:
    """Respond with 503 to requests that the shutdown cancels; uvicorn would send a bare 500."""

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        responded = False

        async def respond(message: Message) -> None:
            nonlocal responded
            responded = True
            await send(message)

        try:
            await app(scope, receive, respond)
        except anyio.get_cancelled_exc_class():  # the request's task ends here in any case
            if responded:
                raise
            refusal = PlainTextResponse("the node is shutting down; try again when it runs\n", 503)
            await refusal(scope, receive, send)

    return serve


class ApiServer:
    """The server of an application on listening sockets; must run on asyncio.

    Its connections count against ``shares``, by default those of the API.
    """

    def __init__(self, app: ASGIApp, shares: Shares | None = None) -> None:
        config = uvicorn.Config(
            _reject_on_shutdown(app),
            http=partial(CountedProtocol, shares or api_shares()),  # type: ignore[arg-type]
            ws="none",
            lifespan="off",
            log_config=None,
            log_level="warning",
            access_log=False,
            proxy_headers=False,
            server_header=False,
            date_header=False,
            timeout_graceful_shutdown=_GRACE_S,
        )
        self._server = _QuietServer(config)

    async def serve(self, sockets: list[socket.socket]) -> None:
        """Serve until :meth:`stop`; then let running requests end, and close ``sockets``."""
        await self._server.serve(sockets=sockets)

    def stop(self) -> None:
        """Ask :meth:`serve` to return, within about a second."""
        self._server.should_exit = True
        self._server.stop_requested.set()


class CountedProtocol(CallerProtocol):
    """One HTTP connection; the other arguments are uvicorn's."""

    def __init__(self, shares: Shares, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._shares = shares
        self._counted: str | None = None
        self._head_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Count the connection, or refuse it."""
        super().connection_made(transport)
        address = "" if self._caller.is_unix or self.client is None else self.client[0]
        client = self._shares.client(self._caller.uid, address)
        if self._shares.take(client):
            self._counted = client
            self._await_head()
        else:
            self.connections.discard(self)
            self._shares.refuse(transport)

    def data_received(self, data: bytes) -> None:
        """Parse bytes, and time the request's head, since any byte stops uvicorn's idle timer."""
        super().data_received(data)
        if self.cycle is None or self.cycle.response_complete:
            self._await_head()

    def on_headers_complete(self) -> None:
        """Start a request, which may wait for any time."""
        self._cancel_timer()
        super().on_headers_complete()

    def connection_lost(self, exc: Exception | None) -> None:
        """Give the connection back to its client's share."""
        self._cancel_timer()
        if self._counted is not None:
            self._shares.release(self._counted)
            self._counted = None
        super().connection_lost(exc)

    def _await_head(self) -> None:
        if self._head_timer is None:
            self._head_timer = self.loop.call_later(HEAD_TIMEOUT_S, self.transport.abort)

    def _cancel_timer(self) -> None:
        if self._head_timer is not None:
            self._head_timer.cancel()
            self._head_timer = None


class Shares:
    """``total`` connections to ``what`` for all clients, and ``for_root`` more for root alone."""

    def __init__(self, what: str, total: int, for_root: int = 0) -> None:
        self._what = what
        self._quota = Quota(total)
        self._for_root = for_root
        self._of_root = 0
        self._limited = ("", -math.inf)
        self._lingering: set[asyncio.BaseTransport] = set()

    def client(self, user: int | None, address: str) -> str:
        """Return the name of a client. A user counts once, whatever its source addresses."""
        if user in (0, os.geteuid()):
            return _ROOT if self._for_root else address or _ROOT
        return (address or "an unknown client") if user is None else f"user {user}"

    def take(self, client: str) -> bool:
        """Count a connection; return False if the client has its share already."""
        if client == _ROOT and self._of_root < self._for_root:
            self._of_root += 1
            return True
        if not self._has_own_part(client) and self._quota.take(client):
            return True
        now = time.monotonic()
        if now > self._limited[1] + SHOWN_S:
            log.warning("too many HTTP connections", extra=kv(client=client, to=self._what))
        self._limited = client, now
        return False

    def release(self, client: str) -> None:
        """Forget a connection that :meth:`take` has counted."""
        if self._has_own_part(client):
            self._of_root -= 1
        else:
            self._quota.release(client)

    def refuse(self, transport: asyncio.Transport) -> None:
        """Take over a connection, respond with status 429, and close it."""
        transport.set_protocol(_Refused(transport, self._lingering))
        transport.write(_RESPONSE)
        if len(self._lingering) > _LINGERING_MAX:
            transport.close()

    def warnings(self) -> Iterator[NodeWarning]:
        """Name the last client that was limited."""
        client, at = self._limited
        if at > time.monotonic() - SHOWN_S:
            yield NodeWarning(
                WarningCode.HTTP_CLIENT_LIMITED,
                f"{client} had too many connections to {self._what}, so further ones were refused",
                "find the program with 'ss -xtp', and have it close its connections",
                client,
            )

    def _has_own_part(self, client: str) -> bool:
        return client == _ROOT and self._for_root > 0


def api_shares() -> Shares:
    """Make the shares of the API."""
    budget = open_files.budget()
    return Shares("the HTTP API", budget.api_others, budget.api_root)


def monitoring_shares() -> Shares:
    """Make the shares that ``--status-addr`` and ``--metrics-addr`` have together."""
    return Shares("the status and metrics ports", open_files.budget().monitoring)


class _Refused(asyncio.Protocol):
    """A connection whose request is discarded. Closed at once, it would be reset instead."""

    def __init__(self, transport: asyncio.Transport, lingering: set[asyncio.BaseTransport]) -> None:
        self._transport = transport
        self._lingering = lingering
        self._timer = asyncio.get_running_loop().call_later(_LINGER_S, transport.abort)
        lingering.add(transport)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._timer.cancel()
        self._lingering.discard(self._transport)
