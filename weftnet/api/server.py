"""The node's HTTP server: uvicorn, without its signal handlers and its ten wake-ups a second.

Each client may hold only a limited share of the connections (see :mod:`weftnet.api.shares`). The
server closes a connection on which no request arrives in time.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

import anyio
import uvicorn
from starlette.types import ASGIApp, Receive, Scope, Send

from weftnet.api.caller import CallerProtocol
from weftnet.api.shares import Shares, api_shares

_GRACE_S: Final = 1

#: Maximum time for a client to send the headers of a request. Without this limit, connections of
#: clients that have vanished would use up those clients' shares.
HEAD_TIMEOUT_S: Final = 30.0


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

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Let running requests end, and abort those that take longer than ``_GRACE_S``.

        An aborted request gets no response, because Docker and our commands repeat a request whose
        connection was lost. They would take an error response as final.
        """
        with anyio.move_on_after(_GRACE_S):
            await super().shutdown(sockets)
        for connection in list(self.server_state.connections):
            connection.transport.abort()
        for task in self.server_state.tasks:
            task.cancel()
        await asyncio.gather(*self.server_state.tasks, return_exceptions=True)


def _ending_quietly(app: ASGIApp) -> ASGIApp:
    """Keep uvicorn from logging a traceback for each request that the shutdown cancels."""

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        with contextlib.suppress(asyncio.CancelledError):  # The request's task ends here anyway.
            await app(scope, receive, send)

    return serve


class ApiServer:
    """A server that runs an ASGI application on listening sockets. It must run on asyncio.

    ``shares`` limits the connections of each client; the default is the API's limits.
    """

    def __init__(self, app: ASGIApp, shares: Shares | None = None) -> None:
        config = uvicorn.Config(
            _ending_quietly(app),
            http=partial(CountedProtocol, shares or api_shares()),  # type: ignore[arg-type]
            ws="none",
            lifespan="off",
            log_config=None,
            log_level="warning",
            access_log=False,
            proxy_headers=False,
            server_header=False,
            date_header=False,
        )
        config.load()  # Load now, because the imports that this triggers can fail.
        self._server = _QuietServer(config)

    async def serve(self, sockets: list[socket.socket]) -> None:
        """Serve until :meth:`stop`; then let running requests end, and close ``sockets``."""
        await self._server.serve(sockets=sockets)

    def stop(self) -> None:
        """Ask :meth:`serve` to return, within about a second."""
        self._server.should_exit = True
        self._server.stop_requested.set()


class CountedProtocol(CallerProtocol):
    """An HTTP connection that counts against ``shares``. The other arguments go to uvicorn."""

    def __init__(self, shares: Shares, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._shares = shares
        self._counted: str | None = None
        self._head_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Count the connection, or refuse it."""
        super().connection_made(transport)
        known = self._caller.credentials
        address = "" if self._caller.is_unix or self.client is None else self.client[0]
        client = self._shares.client(None if known is None else known.uid, address)
        if self._shares.take(client):
            self._counted = client
            self._await_head()
        else:
            self.connections.discard(self)
            self._shares.refuse(transport)

    def data_received(self, data: bytes | memoryview) -> None:
        """Parse received bytes, and start the time-out for the headers of a new request.

        uvicorn's own idle timer is not enough, because any received byte stops it.
        """
        super().data_received(data)
        if self.cycle is None or self.cycle.response_complete:
            self._await_head()

    def on_headers_complete(self) -> None:
        """Stop the time-out for the headers, and start the request, which has no time limit."""
        self._cancel_timer()
        super().on_headers_complete()

    def shutdown(self) -> None:
        """Close the connection after its request. A new connection may still send its first one."""
        if self.cycle is not None:
            super().shutdown()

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
