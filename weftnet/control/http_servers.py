"""Control's HTTP servers: the API, and the status and metrics endpoints.

Their sockets listen from the start. The first connection loads the server and its application, as
in socket activation, so that forwarding does not wait for them.
"""

from __future__ import annotations

import contextlib
import logging
import socket
from typing import TYPE_CHECKING, Final, Literal

import anyio
from msgspec.structs import replace

from weftnet.api.http_addr import listen_all, parse_group
from weftnet.api.metrics_port import MetricsPorts
from weftnet.api.node_view import NodeView
from weftnet.api.shares import api_shares, monitoring_shares
from weftnet.base.log import kv
from weftnet.control.control import Control

if TYPE_CHECKING:
    from starlette.types import ASGIApp

    from weftnet.api.server import ApiServer

_Kind = Literal["api", "status", "metrics"]
_STOP_S: Final = 3
_RETRY_S: Final = 1.0

log = logging.getLogger(__name__)


class HttpServers:
    """The servers of one node. Their sockets are put on ``resources``."""

    def __init__(self, control: Control, resources: contextlib.ExitStack) -> None:
        options = control.options
        self._control = control
        self._group = parse_group(options.http_group)
        self._api = listen_all(options.http_addr, resources, group=self._group)
        self._status = listen_all(options.status_addr, resources, "--status-addr", anywhere=True)
        self._metrics = MetricsPorts(options, resources)
        self._api_shares, self._monitoring_shares = api_shares(), monitoring_shares()
        self._metrics_app: ASGIApp | None = None
        self._servers: list[ApiServer] = []
        self._waiting = anyio.CancelScope()
        self._done = anyio.Event()

    async def run(self) -> None:
        """Serve until :meth:`stop`."""

        async def activate(kind: _Kind, sockets: list[socket.socket]) -> None:
            if sockets:
                await _until_connected(sockets)
                server = await self._load(kind)
                self._servers.append(server)
                serving.start_soon(server.serve, sockets)

        try:
            async with anyio.create_task_group() as serving:
                with self._waiting:
                    async with anyio.create_task_group() as waiting:
                        waiting.start_soon(activate, "api", self._api)
                        waiting.start_soon(activate, "status", self._status)
                        waiting.start_soon(activate, "metrics", [*self._metrics.sockets])
                        while self._metrics.taken:
                            waiting.start_soon(activate, "metrics", await self._metrics.wait_free())
                        await anyio.sleep_forever()
                for server in self._servers:
                    server.stop()
        finally:
            self._done.set()

    async def stop(self) -> None:
        """Accept no more requests, and wait briefly for those in progress."""
        self._waiting.cancel()
        with anyio.move_on_after(_STOP_S):
            await self._done.wait()

    async def _load(self, kind: _Kind) -> ApiServer:
        while True:
            try:
                return self._make(kind)
            except (OSError, ImportError) as err:  # the process may be out of descriptors
                log.warning("cannot load the HTTP server", extra=kv(err=err))
            await anyio.sleep(_RETRY_S)

    def _make(self, kind: _Kind) -> ApiServer:
        from weftnet.api.app import build_app, build_metrics_app, build_status_app
        from weftnet.api.server import ApiServer

        if kind == "api":
            app = build_app(self._observe, self._control.services(), self._group)
            return ApiServer(app, self._api_shares)
        if kind == "status":
            return ApiServer(build_status_app(self._observe), self._monitoring_shares)
        # one application for all ports, since it paces its responses
        self._metrics_app = self._metrics_app or build_metrics_app(self._observe)
        return ApiServer(self._metrics_app, self._monitoring_shares)

    async def _observe(self, macs_max: int) -> NodeView:
        view = await self._control.observe(macs_max)
        limited = (*self._api_shares.warnings(), *self._monitoring_shares.warnings())
        return replace(view, http_warnings=(*limited, *self._metrics.warnings()))


async def _until_connected(sockets: list[socket.socket]) -> None:
    """Wait until one of the listening sockets has a connection to accept."""

    async def watch(listener: socket.socket) -> None:
        await anyio.wait_readable(listener.fileno())
        tasks.cancel_scope.cancel()

    async with anyio.create_task_group() as tasks:
        for each in sockets:
            tasks.start_soon(watch, each)
