"""Starts, runs and stops the control process, which serves one router and the HTTP API.

The process starts in this order:

1. It installs its signal handlers.
2. It reads the options, the password and the stored state.
3. It binds its sockets.
4. It starts its tasks (:meth:`weftnet.control.control.Control.parts`).
5. It sends READY by sd_notify.

Every error in the user's input is found before READY, and ends the process with a one-line message.
SIGHUP makes the process reread the peers file. SIGTERM and SIGINT stop the process. So does
:data:`~weftnet.base.standby.WITHDRAW`, by which the supervisor says that another control follows.

Besides the usual sd_notify variables, the supervisor gets two more: X_WEFT_ROUTER is "ready" or
"gone", and X_WEFT_ROUTER_PID is the process ID of the router concerned.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import socket
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import anyio
from anyio.abc import SocketListener

from weftnet.base.errors import WeftError, first_error
from weftnet.base.sdnotify import Notifier
from weftnet.base.standby import REPLACES, WITHDRAW
from weftnet.base.threads import run_in_thread
from weftnet.base.watchdog import keeping_alive
from weftnet.contract.warnings import NodeWarning
from weftnet.control.control import Control, ControlPart
from weftnet.control.http_servers import HttpServers
from weftnet.control.run_lock import RunLock
from weftnet.linux import open_files
from weftnet.linux.devices import index_of
from weftnet.linux.packet_filter.conntrack import delete_flows
from weftnet.linux.unix_sockets import listen_unix
from weftnet.options.node import ControlOptions
from weftnet.state.store import state_path

ROUTER_VARIABLE: Final = "X_WEFT_ROUTER"
_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, WITHDRAW)

#: Creates the :class:`Control` for one kind of node. It pushes everything that must be closed at
#: shutdown onto the exit stack.
MakeControl = Callable[[ControlOptions, contextlib.ExitStack], Control]

log = logging.getLogger(__name__)


async def run(
    options: ControlOptions, kind: MakeControl, not_applied: Sequence[NodeWarning] = ()
) -> None:
    """Serve until SIGTERM or SIGINT. ``not_applied`` warns of the options that were overridden.

    Raises:
        ConfigError: an option, the state or the peers file is wrong, or a socket is taken.
    """
    try:
        async with keeping_alive():
            await _run(options, kind, not_applied)
    except BaseExceptionGroup as group:
        ours, others = group.split(WeftError)
        if ours is None or others is not None:
            raise
        raise first_error(ours) from None


async def _run(
    options: ControlOptions, kind: MakeControl, not_applied: Sequence[NodeWarning]
) -> None:
    with (
        anyio.open_signal_receiver(*_SIGNALS) as signals,
        contextlib.ExitStack() as resources,
    ):
        open_files.raise_limit()
        has_run = os.access(state_path(options.db_prefix), os.F_OK) or index_of(options.bridge)
        control = kind(options, resources)
        control.not_applied = not_applied
        control.has_successor = REPLACES in os.environ  # the previous control returns otherwise
        for warning in not_applied:
            log.warning(warning.line)
        notifier = Notifier()
        control.router_changed.connect(partial(_notify_router_state, notifier, control))
        link_socket = _link_socket(options, resources)
        control.restarts.control_started()
        resources.callback(control.restarts.control_stops)
        api = HttpServers(control, resources, is_first_launch=not has_run)
        listener = await SocketListener.from_socket(link_socket)
        parts = [
            ControlPart(partial(control.link.serve, listener), awaited=True),
            *control.parts(ControlPart(api.run, drain=api.drain)),
        ]
        async with anyio.create_task_group() as tasks:
            for part in parts:
                if part.awaited:
                    await tasks.start(part.run)
                else:
                    tasks.start_soon(part.run)
            notifier.ready(_status(control))
            if options.adopt:
                from weftnet.doctor.weave_docker import log_dependents

                tasks.start_soon(log_dependents, options)
            async for signum in signals:
                if signum != signal.SIGHUP:
                    break
                notifier.reloading()
                control.mesh.configured.reload()
                notifier.ready(_status(control))
            notifier.stopping()
            # Record now that the stop is intended, because a slow shutdown may end with SIGKILL.
            control.restarts.control_stops()
            async with anyio.create_task_group() as draining:
                for drain in filter(None, (part.drain for part in parts)):
                    draining.start_soon(drain)
            for part in parts:
                if part.stop is not None:
                    await part.stop()
            # When the whole node stops, the router ends first. Check its link now, because the
            # cancellation closes it.
            control.has_successor = signum == WITHDRAW or control.link.core.ready is not None
            tasks.cancel_scope.cancel()
        if not control.has_successor:
            await run_in_thread(delete_flows, options.port)
        control.stopped()


def _status(control: Control) -> str:
    router = "router ready" if control.link.core.ready else "waiting for the router"
    return f"{control.mesh.summary()}, {router}"


def _notify_router_state(notifier: Notifier, control: Control, ready: bool) -> None:
    state = {ROUTER_VARIABLE: "ready" if ready else "gone", "STATUS": _status(control)}
    notifier.send(**state, X_WEFT_ROUTER_PID=control.link.core.router_pid or 0)


def _link_socket(options: ControlOptions, sockets: contextlib.ExitStack) -> socket.socket:
    listener = listen_unix(options.control_socket, 0o600, "--control-socket", "control")
    sockets.callback(listener.socket.close)
    sockets.callback(listener.remove)
    RunLock(options.control_socket).mark()
    return listener.socket
