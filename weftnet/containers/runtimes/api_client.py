"""The client through which all of Weftnet calls Docker's API. podman serves the same API.

A request path without a version selects the newest API version that the server knows.

A node must not start a Docker that was stopped. After ``systemctl stop docker``, ``docker.socket``
still listens, and a new connection starts the daemon again. The same happens if the connection is
made while the daemon is stopping its containers: the daemon no longer accepts the connection, and
systemd then finds it in the socket's queue and starts the daemon. The client therefore asks
systemd about the daemon's state before each new connection. A stop may still begin right after
systemd's response, so the client also reuses its connections. A request on an open connection never
starts the daemon.

Requests to podman are exempt. Its API service is meant to start on demand, and to end when it has
no connection.

Ref: systemd.socket(5); systemd links ``/run/systemd/units/invocation:UNIT`` while a unit runs.
"""

from __future__ import annotations

import functools
import os
import subprocess
import time
from collections import deque
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import Final, get_origin

import msgspec

from weftnet.base import http_request
from weftnet.base.errors import WeftError
from weftnet.base.http_request import HttpConnection, HttpResponse, RequestError, ServerDownError
from weftnet.base.node_container import in_container

TIMEOUT_S: Final = 10.0
_MESSAGE_LEN_MAX: Final = 300
#: Time in which systemd notices that a daemon has ended.
SETTLE_S: Final = 1.0
_ASK_S: Final = 5.0
_UNIT_DIRECTORIES: Final = ("etc/systemd/system", "usr/lib/systemd/system", "lib/systemd/system")
_IDLE_MAX: Final = 4

#: For each daemon, the time until which it counts as stopping, so that systemd is not asked again.
#: The cache avoids a burst of queries, because all containers end at once when their daemon stops.
_stopping_until: dict[str, float] = {}


class EngineError(WeftError):
    """A runtime refused a request, or sent an unreadable response. A refusal quotes the runtime."""


class NoResponseError(WeftError):
    """A runtime does not respond. The message is a phrase to be used within a longer message."""


class DownError(NoResponseError):
    """A runtime whose socket is missing, closed, or ``denied`` to this user."""


class StoppedError(DownError):
    """A runtime that systemd has stopped, or is stopping."""


class Activation:
    """The systemd units of the runtime at ``socket``, such as ``/run/docker.sock``.

    ``paths`` are the files that appear when the daemon starts.
    """

    def __init__(self, socket: Path) -> None:
        socket = Path(os.path.realpath(socket))
        self.name = name = socket.stem
        run = socket.parent.parent if socket.parent.name == name else socket.parent
        self._root = run.parent
        self._units = run / "systemd/units"
        # The PID file exists even if the daemon was started by hand, or is a snap.
        pid_files = (run / f"{name}.pid", run / f"snap.{name}/{name}.pid")
        self.paths = (self._units / f"invocation:{name}.service", *pid_files)

    def is_dormant(self) -> bool:
        """Return whether the daemon has a socket unit, and does not run."""
        return self.has_socket_unit() and not any(map(os.path.lexists, self.paths))

    def require_running(self) -> None:
        """Raise StoppedError if a connection would start the daemon. This blocks."""
        # Check twice, because the daemon may finish stopping while systemd is being queried.
        if self.is_dormant() or self._is_deactivating() or self.is_dormant():
            raise StoppedError("Docker is stopped")

    def _is_deactivating(self) -> bool:
        """Return whether systemd is stopping the daemon, which no file shows.

        A node in a pod cannot query systemd, and gets False.
        """
        if not (self._root == Path("/") or in_container()) or not self.has_socket_unit():
            return False
        if time.monotonic() < _stopping_until.get(self.name, 0.0):
            return True
        argv = ["systemctl", "is-active", f"{self.name}.service"]
        # Pass only PATH, or systemctl would use the node's NOTIFY_SOCKET.
        environ = {"PATH": os.environ.get("PATH", os.defpath)}
        try:
            done = subprocess.run(
                argv, capture_output=True, check=False, env=environ, timeout=_ASK_S
            )
        except OSError, subprocess.TimeoutExpired:
            return False
        if is_stopping := done.stdout.strip() == b"deactivating":
            _stopping_until[self.name] = time.monotonic() + SETTLE_S / 2
        return is_stopping

    def has_socket_unit(self) -> bool:
        """Return whether systemd runs, and has a socket unit for the daemon."""
        unit = f"{self.name}.socket"
        return self._units.is_dir() and any(
            os.path.lexists(self._root / directory / unit) for directory in _UNIT_DIRECTORIES
        )


class Docker:
    """The Docker or podman at ``socket``. The methods block, and any thread may call them.

    Set ``may_start`` if a user's command makes the request. systemd may then start a stopped
    Docker, as it does for the command ``docker``. ``timeout_s`` limits each step of a request.

    Methods raise:
        NoResponseError: the connection failed, or the response is late or not HTTP.
        EngineError: the runtime refused, or its response cannot be decoded.
    """

    def __init__(
        self, socket: Path, *, may_start: bool = False, timeout_s: float = TIMEOUT_S
    ) -> None:
        self.socket = socket
        self._may_start = may_start
        self._timeout_s = timeout_s

    def get[T](self, path: str, kind: type[T]) -> T | None:
        """Request an object of this type; return None if the runtime does not have it."""
        response = self._request("GET", path, {}, "")
        if response.status == HTTPStatus.NOT_FOUND:
            return None
        if _checked(response).strip() == b"null" and get_origin(kind) is list:
            return None  # Go encodes an empty list as null
        try:
            return msgspec.json.decode(response.text, type=kind)
        except (msgspec.DecodeError, RecursionError) as err:
            raise EngineError(f"cannot read the response to {response.path}: {err}") from err

    def send(self, method: str, path: str, body: object = None) -> None:
        """Request a change. A ``body`` of bytes is a tar archive, and any other is sent as JSON."""
        if isinstance(body, bytes):
            content, kind = body, "x-tar"
        else:
            content, kind = b"" if body is None else msgspec.json.encode(body), "json"
        _checked(self._request(method, path, {"Content-Type": f"application/{kind}"}, content))

    def _request(
        self, method: str, path: str, headers: dict[str, str], content: str | bytes
    ) -> HttpResponse:
        socket, timeout_s = self.socket, self._timeout_s
        activation = Activation(socket)
        try:
            if self._may_start or activation.name == "podman" or not activation.has_socket_unit():
                return http_request.request(
                    socket, method, path, headers=headers, content=content, timeout_s=timeout_s
                )
            idle = _idle_connections(socket)
            if (connection := _take(idle)) is None:
                activation.require_running()
                connection = HttpConnection(socket)
            response = connection.request(method, path, headers, content, timeout_s)
        except ServerDownError as err:
            error = DownError("permission denied" if err.denied else "not responding")
            error.denied = err.denied
            raise error from err
        except RequestError as err:
            raise NoResponseError(str(err)) from err
        if len(idle) < _IDLE_MAX:
            idle.append(connection)
        else:
            connection.close()
        return response


def _checked(response: HttpResponse) -> bytes:
    """Return the content of a successful response; otherwise raise the runtime's error."""
    # 304 means that the change was not needed, as for the start of a running container
    if response.is_success or response.status == HTTPStatus.NOT_MODIFIED:
        return response.content
    message: object = response.text
    with suppress(msgspec.DecodeError, RecursionError, KeyError):
        message = msgspec.json.decode(response.text, type=dict[str, object])["message"]
    raise EngineError(one_line(str(message)) or f"HTTP status {response.status}")


def one_line(text: str) -> str:
    """Return a runtime's message as one short line."""
    return " ".join(text.split())[:_MESSAGE_LEN_MAX]


@functools.cache
def _idle_connections(_socket: Path) -> deque[HttpConnection]:
    """Return the pool of a socket, which all callers in this process share."""
    return deque()


def _take(idle: deque[HttpConnection]) -> HttpConnection | None:
    with suppress(IndexError):
        while not (connection := idle.pop()).is_reusable():
            connection.close()
        return connection
    return None
