"""The node's connections to a container runtime, which must not start a Docker that was stopped.

After ``systemctl stop docker``, ``docker.socket`` still listens, and a connection starts the daemon
again. So does one while the daemon stops its containers: it accepts none by then, and systemd finds
the connection waiting. Therefore systemd is asked before each new connection. The stop may begin
right after its response, so connections are reused: a request on an open one starts nothing.

Requests to podman are exempt, since its API service is meant to start on demand, and to end when it
has no connection.

Ref: systemd.socket(5); systemd links ``/run/systemd/units/invocation:UNIT`` while a unit runs.
"""

from __future__ import annotations

import functools
import os
import subprocess
import time
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio
from anyio.abc import SocketStream

from weftnet.base import http_request
from weftnet.base.http_request import Connection, Response, ServerDownError
from weftnet.base.node_container import in_container
from weftnet.base.threads import run_in_thread

#: Time in which systemd notices that a daemon has ended.
_SETTLE_S: Final = 1.0
_ASK_S: Final = 5.0
_UNIT_DIRECTORIES: Final = ("etc/systemd/system", "usr/lib/systemd/system", "lib/systemd/system")
_IDLE_MAX: Final = 4

#: Until when a daemon counts as stopping without a query. All its containers end at once then.
_stopping_until: dict[str, float] = {}


class StoppedError(ServerDownError):
    """A runtime that systemd has stopped, or is stopping."""


class Activation:
    """The systemd units of the runtime at ``socket``, such as ``/run/docker.sock``.

    ``paths`` are the files whose change may end the dormancy.
    """

    def __init__(self, socket: Path) -> None:
        socket = Path(os.path.realpath(socket))
        self.name = name = socket.stem
        run = socket.parent.parent if socket.parent.name == name else socket.parent
        self._root = run.parent
        self._units = run / "systemd/units"
        # a process id file is there also if the daemon was started by hand, or is a snap
        pid_files = (run / f"{name}.pid", run / f"snap.{name}/{name}.pid")
        self.paths = (self._units / f"invocation:{name}.service", *pid_files)

    def is_dormant(self) -> bool:
        """Return whether the daemon has a socket unit, and does not run."""
        return self.has_socket_unit() and not any(map(os.path.lexists, self.paths))

    def require_running(self) -> None:
        """Raise StoppedError if a connection would start the daemon. This blocks."""
        # the stop may end during the query
        if self.is_dormant() or self._is_deactivating() or self.is_dormant():
            raise StoppedError("Docker is stopped")

    async def settle(self) -> None:
        """Wait after the end of a stream, until :meth:`is_dormant` knows of a daemon's end."""
        if self.has_socket_unit():
            await anyio.sleep(_SETTLE_S)

    def _is_deactivating(self) -> bool:
        """Ask systemd, since no file shows a stop in progress; False in a pod, which cannot ask."""
        if not (self._root == Path("/") or in_container()) or not self.has_socket_unit():
            return False
        if time.monotonic() < _stopping_until.get(self.name, 0.0):
            return True
        argv = ["systemctl", "is-active", f"{self.name}.service"]
        environ = {"PATH": os.environ.get("PATH", os.defpath)}  # it would use our NOTIFY_SOCKET
        try:
            done = subprocess.run(
                argv, capture_output=True, check=False, env=environ, timeout=_ASK_S
            )
        except (OSError, subprocess.TimeoutExpired):
            return False
        if is_stopping := done.stdout.strip() == b"deactivating":
            _stopping_until[self.name] = time.monotonic() + _SETTLE_S / 2
        return is_stopping

    def has_socket_unit(self) -> bool:
        """Return whether systemd runs, and has a socket unit for the daemon."""
        unit = f"{self.name}.socket"
        return self._units.is_dir() and any(
            os.path.lexists(self._root / directory / unit) for directory in _UNIT_DIRECTORIES
        )


async def open_stream(socket: Path) -> SocketStream:
    """Open a connection for a runtime's events. Raises StoppedError or OSError."""
    await run_in_thread(Activation(socket).require_running, abandon_on_cancel=True)
    return await anyio.connect_unix(socket)


def request(
    socket: Path,
    method: str,
    target: str,
    *,
    headers: Mapping[str, str] | None = None,
    content: str = "",
    timeout_s: float,
) -> Response:
    """Send a request like :func:`weftnet.base.http_request.request`, from any thread.

    Raises StoppedError for a Docker that systemd has stopped, or is stopping.
    """
    activation = Activation(socket)
    if activation.name == "podman" or not activation.has_socket_unit():
        return http_request.request(
            socket, method, target, headers=headers, content=content, timeout_s=timeout_s
        )
    idle = _idle_connections(socket)
    if (connection := _take(idle)) is None:
        activation.require_running()
        connection = Connection(socket)
    response = connection.request(method, target, headers or {}, content, timeout_s)
    if len(idle) < _IDLE_MAX:
        idle.append(connection)
    else:
        connection.close()
    return response


@functools.cache
def _idle_connections(_socket: Path) -> deque[Connection]:
    """Return the pool of a socket, which all callers in this process share."""
    return deque()


def _take(idle: deque[Connection]) -> Connection | None:
    with suppress(IndexError):
        while not (connection := idle.pop()).is_reusable():
            connection.close()
        return connection
    return None
