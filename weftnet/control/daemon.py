"""The life of the control process, which serves one router and the HTTP API.

Order of the start: signals are caught → options, password and state are read → sockets are bound →
the parts start (:meth:`weftnet.control.control.Control.parts`) → READY. Every error in the user's
input is found before READY and ends the process with one line.

SIGHUP rereads the peers file, SIGTERM and SIGINT stop. Besides the usual notifications the variable
X_WEFT_ROUTER says "ready" or "gone", which gives the supervisor the router's state.
"""

from __future__ import annotations

import contextlib
import signal
import socket
from functools import partial
from typing import Final

import anyio
import anyio.to_thread
from anyio.abc import SocketListener
from msgspec.structs import replace

from weftnet.api.app import build_app, build_metrics_app, build_status_app
from weftnet.api.http_addr import listen_all, parse_group
from weftnet.api.metrics_port import MetricsPorts
from weftnet.api.node_view import NodeView
from weftnet.api.server import ApiServer, api_shares, monitoring_shares
from weftnet.base.errors import WeftError
from weftnet.base.sdnotify import Notifier
from weftnet.control.control import Control, Part
from weftnet.control.mesh_control import MeshControl
from weftnet.control.run_lock import RunLock
from weftnet.control.static_control import StaticControl
from weftnet.doctor.weave_docker import log_dependents
from weftnet.linux import open_files
from weftnet.linux.packet_filter.conntrack import delete_flows
from weftnet.linux.unix_sockets import listen_unix
from weftnet.options.node import ControlOptions

ROUTER_VARIABLE: Final = "X_WEFT_ROUTER"
_STOP_S: Final = 3


async def run(options: ControlOptions, kind: type[MeshControl]) -> None:
    """Serve until SIGTERM or SIGINT. A node without a peers file is of the class ``kind``.

    Raises:
        ConfigError: an option, the state or the peers file is wrong, or a socket is taken.
    """
    try:
        await _run(options, kind)
    except BaseExceptionGroup as group:
        ours, others = group.split(WeftError)
        if ours is None or others is not None:
            raise
        raise _first(ours) from None


async def _run(options: ControlOptions, kind: type[MeshControl]) -> None:
    with (
        anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals,
        contextlib.ExitStack() as held,
    ):
        open_files.raise_limit()
        static = options.static
        control = kind(options, held) if static is None else StaticControl(options, static)
        notifier = Notifier()
        control.router_changed.connect(partial(_notify_router_state, notifier, control))
        link_socket = _link_socket(options, held)
        api = _HttpServers(control, held)
        listener = await SocketListener.from_socket(link_socket)
        parts = [
            Part(partial(control.link.serve, listener), awaited=True),
            *control.parts(Part(api.run, stop=api.stop)),
        ]
        async with anyio.create_task_group() as tasks:
            for part in parts:
                if part.awaited:
                    await tasks.start(part.run)
                else:
                    tasks.start_soon(part.run)
            notifier.ready(_status(control))
            if options.adopt:
                tasks.start_soon(log_dependents, options)
            async for signum in signals:
                if signum != signal.SIGHUP:
                    break
                notifier.reloading()
                control.reload()
                notifier.ready(_status(control))
            notifier.stopping()
            for part in parts:
                if part.stop is not None:
                    await part.stop()
            tasks.cancel_scope.cancel()
        if control.link.core.ready is None:  # weft launch stops the router first
            await anyio.to_thread.run_sync(delete_flows, options.port)
        control.stopped()


def _status(control: Control) -> str:
    router = "router ready" if control.link.core.ready else "waiting for the router"
    return f"{control.summary()}, {router}"


def _notify_router_state(notifier: Notifier, control: Control, ready: bool) -> None:
    notifier.send(**{ROUTER_VARIABLE: "ready" if ready else "gone", "STATUS": _status(control)})


class _HttpServers:
    """The servers of the API and of the status and metrics endpoints, each with its sockets."""

    def __init__(self, control: Control, held: contextlib.ExitStack) -> None:
        options = control.options
        group = parse_group(options.http_group)
        sockets = listen_all(options.http_addr, held, group=group)
        self._control = control
        api, monitoring = self._shares = api_shares(), monitoring_shares()
        status = listen_all(options.status_addr, held, "--status-addr", anywhere=True)
        self._metrics = MetricsPorts(options, held)
        self._metrics_app = build_metrics_app(self._observe)
        apps = [
            (build_app(self._observe, control.services(), group), api, sockets),
            (build_status_app(self._observe), monitoring, status),
            (self._metrics_app, monitoring, self._metrics.sockets),
        ]
        self._servers = [(ApiServer(app, shares), each) for app, shares, each in apps if each]
        self._waiting = anyio.CancelScope()
        self._done = anyio.Event()

    async def run(self) -> None:
        """Serve until :meth:`stop`."""
        try:
            async with anyio.create_task_group() as tasks:
                for server, sockets in self._servers:
                    tasks.start_soon(server.serve, sockets)
                with self._waiting:
                    while self._metrics.taken:
                        sockets = await self._metrics.wait_free()
                        server = ApiServer(self._metrics_app, self._shares[1])
                        self._servers.append((server, sockets))
                        tasks.start_soon(server.serve, sockets)
        finally:
            self._done.set()

    async def stop(self) -> None:
        """Accept no more requests, and wait briefly for those in progress."""
        self._waiting.cancel()
        for server, _ in self._servers:
            server.stop()
        with anyio.move_on_after(_STOP_S):
            await self._done.wait()

    async def _observe(self, macs_max: int) -> NodeView:
        view = await self._control.observe(macs_max)
        limited = tuple(warning for each in self._shares for warning in each.warnings())
        return replace(view, http_warnings=(*limited, *self._metrics.warnings()))


def _link_socket(options: ControlOptions, sockets: contextlib.ExitStack) -> socket.socket:
    listener = listen_unix(options.control_socket, 0o600, "--control-socket", "control")
    sockets.callback(listener.socket.close)
    sockets.callback(listener.remove)
    RunLock(options.control_socket).mark()
    return listener.socket


def _first(group: BaseExceptionGroup[WeftError]) -> WeftError:
    """Return the innermost first error of nested groups."""
    error: BaseException = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if not isinstance(error, WeftError):
        raise AssertionError("the group was split by this type")
    return error
