"""Runs the HTTP servers of the control process: the API, and the status and metrics endpoints.

The sockets listen from the start. As in socket activation, a server and its application are loaded
only when the first connection arrives, so that loading them does not delay forwarding.

If an address cannot be opened, the first launch of a node fails. A node that has run before only
warns, and keeps retrying the address. A pod whose metrics port is taken also warns and retries.
"""

from __future__ import annotations

import contextlib
import logging
import socket
from typing import TYPE_CHECKING, Final, Literal

import anyio
from msgspec.structs import replace

from weftnet.api.http_addr import (
    AddressInUseError,
    HttpAddr,
    TcpAddr,
    listen_all,
    parse_group,
    parse_http_addrs,
)
from weftnet.api.node_view import NodeView
from weftnet.api.shares import api_shares, monitoring_shares
from weftnet.base.errors import OptionError
from weftnet.base.log import kv
from weftnet.base.reconciler import keep_running
from weftnet.base.timer_scale import scaled
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.control.control import Control

if TYPE_CHECKING:
    from starlette.types import ASGIApp

    from weftnet.api.server import ApiServer

_Kind = Literal["api", "status", "metrics"]
_OPTIONS: Final = {"api": "--http-addr", "status": "--status-addr", "metrics": "--metrics-addr"}
_STOP_S: Final = 3
_LOAD_RETRY_S: Final = (1.0, 1.0)
_LISTEN_RETRY_S: Final = scaled(5.0)

log = logging.getLogger(__name__)


class HttpServers:
    """The HTTP servers of one node. Their sockets are closed when ``resources`` is closed.

    Raises:
        ConfigError: an address is malformed, or a first launch cannot open it.
    """

    def __init__(
        self, control: Control, resources: contextlib.ExitStack, *, is_first_launch: bool
    ) -> None:
        options = control.options
        self._control = control
        self._resources = resources
        self._is_first_launch = is_first_launch
        try:
            self._group = parse_group(options.http_group)
        except OptionError as err:
            if is_first_launch:
                raise
            self._group = None
            log.warning("only root can use the API's socket", extra=kv(err=err))
        #: The addresses that could not be opened, with the last error of each.
        self._closed: dict[tuple[_Kind, HttpAddr], OptionError] = {}
        self._sockets: dict[_Kind, list[socket.socket]] = {}
        status = parse_http_addrs(options.status_addr, "--status-addr")
        self._status_ports = {each.port for each in status if isinstance(each, TcpAddr)}
        api = parse_http_addrs(options.http_addr)
        self._named = [each for each in api if isinstance(each, TcpAddr) and each.takes_changes]
        self._open("api", options.http_addr)
        self._open("status", options.status_addr)
        self._open("metrics", options.metrics_addr)
        self._api_shares, self._monitoring_shares = api_shares(), monitoring_shares()
        self._metrics_app: ASGIApp | None = None
        self._servers: list[ApiServer] = []
        self._waiting = anyio.CancelScope()
        self._done = anyio.Event()

    async def run(self) -> None:
        """Serve until :meth:`drain`."""

        async def activate(kind: _Kind, sockets: list[socket.socket]) -> None:
            async def load() -> None:
                server = self._make(kind)
                self._servers.append(server)
                serving.start_soon(server.serve, sockets)

            await _until_connected(sockets)
            await keep_running(f"load the {kind} server", load, retry_s=_LOAD_RETRY_S)

        try:
            async with anyio.create_task_group() as serving:
                with self._waiting:
                    async with anyio.create_task_group() as waiting:
                        for kind, sockets in self._sockets.items():
                            waiting.start_soon(activate, kind, sockets)
                        while self._closed:
                            await anyio.sleep(_LISTEN_RETRY_S)
                            for kind, address in [*self._closed]:
                                with contextlib.suppress(OptionError, OSError):
                                    waiting.start_soon(activate, kind, self._listen(kind, address))
                                    del self._closed[kind, address]
                        await anyio.sleep_forever()
                for server in self._servers:
                    server.stop()
        finally:
            self._done.set()

    async def drain(self) -> None:
        """Accept no more requests, and wait briefly for those in progress."""
        self._waiting.cancel()
        with anyio.move_on_after(_STOP_S):
            await self._done.wait()

    def _open(self, kind: _Kind, text: str) -> None:
        for address in parse_http_addrs(text, _OPTIONS[kind]):
            try:
                sockets = self._listen(kind, address)
            except OptionError as err:
                tcp = address if isinstance(address, TcpAddr) else None
                is_metrics_taken = kind == "metrics" and isinstance(err, AddressInUseError)
                is_excused = is_metrics_taken and self._control.options.kubernetes
                is_mistake = kind == "api" and tcp and tcp.ip.is_unspecified
                if is_mistake or (self._is_first_launch and not is_excused):
                    raise
                if is_metrics_taken and tcp and tcp.port in self._status_ports:
                    continue  # The status server on that port serves the metrics too.
                self._closed[kind, address] = err
                log.warning("cannot listen; retrying", extra=kv(err=err))
            else:
                self._sockets.setdefault(kind, []).extend(sockets)

    def _listen(self, kind: _Kind, address: HttpAddr) -> list[socket.socket]:
        group = self._group if kind == "api" else None
        with contextlib.ExitStack() as attempt:
            sockets = listen_all(
                str(address), attempt, _OPTIONS[kind], anywhere=kind != "api", group=group
            )
            self._resources.enter_context(attempt.pop_all())
        return sockets

    def _make(self, kind: _Kind) -> ApiServer:
        from weftnet.api.app import build_app, build_metrics_app, build_status_app
        from weftnet.api.server import ApiServer

        if kind == "api":
            app = build_app(self._observe, self._control.services(), self._named)
            return ApiServer(app, self._api_shares)
        if kind == "status":
            return ApiServer(build_status_app(self._observe), self._monitoring_shares)
        # All metrics ports share one application, because the application limits its response rate.
        self._metrics_app = self._metrics_app or build_metrics_app(self._observe)
        return ApiServer(self._metrics_app, self._monitoring_shares)

    async def _observe(self, macs_max: int) -> NodeView:
        view = await self._control.observe(macs_max)
        warnings = [*self._api_shares.warnings(), *self._monitoring_shares.warnings()]
        warnings += (*map(_api_open, self._named), *view.service_warnings)
        failing = dict(view.failing_tasks)
        for (kind, address), err in self._closed.items():
            if kind == "metrics" and isinstance(err, AddressInUseError):
                warnings.append(_metrics_port_taken(address, self._control.options.kubernetes))
            else:
                failing[f"serve HTTP on {address}"] = str(err)
        return replace(view, service_warnings=tuple(warnings), failing_tasks=failing)


def _api_open(address: TcpAddr) -> NodeWarning:
    return NodeWarning(
        WarningCode.API_OPEN,
        f"everybody who can connect to {address} may change this node",
        f"unless programs need that, write {address}:ro in --http-addr or WEAVE_HTTP_ADDR",
        str(address),
    )


def _metrics_port_taken(address: HttpAddr, in_pod: bool) -> NodeWarning:
    pod_remedy = "set WEAVE_METRICS_ADDR to another address or to off"
    return NodeWarning(
        WarningCode.METRICS_PORT_TAKEN,
        f"metrics are not served on {address}, since another program listens there",
        f"stop it, or {pod_remedy if in_pod else 'give --metrics-addr another address'}",
        str(address),
    )


async def _until_connected(sockets: list[socket.socket]) -> None:
    """Wait until one of the listening sockets has a connection to accept."""

    async def watch(listener: socket.socket) -> None:
        await anyio.wait_readable(listener.fileno())
        tasks.cancel_scope.cancel()

    async with anyio.create_task_group() as tasks:
        for listener in sockets:
            tasks.start_soon(watch, listener)
