"""The HTTP server: uvicorn without signal handlers and ten wake-ups a second, stopped by a call."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator
from functools import partial
from typing import Final

import anyio
import uvicorn
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from weftnet.api.connections import CountedProtocol
from weftnet.api.shares import Shares, api_shares

_GRACE_S: Final = 1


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
