"""Watches the containers of persistent attachments at their *origin*: their Docker or podman.

An attachment is persistent if the node restores it each time its container starts.

Docker is queried at its socket. podman has no daemon, its API service is optional, and its command
cannot run under the node's hardened systemd unit. The node therefore reads podman's files. One is
the container's directory, which exists until ``podman rm``. The other is the file to which the OCI
runtime writes the process id.

Ref: podman-container-inspect(1), ``PidFile`` and ``StaticDir``.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

import anyio
import msgspec

from weftnet.base.errors import ConfigError, PlatformError, WeftError
from weftnet.base.files import exists
from weftnet.base.threads import run_in_thread
from weftnet.containers.liveness.core import ContainerState, Observation, WatchRule
from weftnet.containers.liveness.service import ContainerLiveness, LivenessSource, Subscriber
from weftnet.containers.liveness.sources import inspect
from weftnet.containers.records import Key
from weftnet.containers.runtimes.api_client import NoResponseError
from weftnet.containers.runtimes.events import Connected, Event, Notice, Receiver
from weftnet.containers.runtimes.path_watch import PathWatch
from weftnet.host.files import HostFiles

_INSPECTIONS_MAX: Final = 8
_PID_LEN_MAX: Final = 32
#: Number of attempts to read a process's parent. The parent may change during the read, from the
#: OCI runtime to podman's monitor process conmon.
_PARENT_ATTEMPTS: Final = 20
_PARENT_PAUSE_S: Final = 0.005


class Origin(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A container's runtime, as host paths: Docker's socket, or podman's PID file and directory."""

    socket: str = ""
    pid_file: str = ""
    directory: str = ""

    def check(self) -> None:
        """Raise ConfigError unless the paths are those of one runtime."""
        paths = (self.socket,) if self.socket else (self.pid_file, self.directory)
        if (self.socket and (self.pid_file or self.directory)) or not all(
            path.startswith("/") and path.isprintable() for path in paths
        ):
            raise ConfigError("runtime: give socket, or pid_file and directory, as absolute paths")

    def watched(self, files: HostFiles) -> list[Path]:
        """Return the files that change when a container of podman starts or is removed."""
        return [Path(files.path(path)) for path in (self.pid_file, self.directory) if path]

    def observe(self, files: HostFiles, ident: str) -> Observation:
        """Return the state of container ``ident``. This blocks.

        Raises:
            WeftError: the runtime does not respond, or its files cannot be read.
        """
        if self.socket:
            return inspect(Path(files.path(self.socket)), ident)
        try:
            directory = Path(files.path(self.directory))  # CONTAINERS/ID/userdata
            if not exists(directory) and exists(directory.parent.parent):
                # CONTAINERS must exist. If it is missing too, the storage may be unmounted.
                return Observation(ContainerState.GONE)
            pid = _podman_pid(files, Path(files.path(self.pid_file)), ident)
            return Observation(ContainerState.RUNNING if pid else ContainerState.STOPPED, pid)
        except OSError as err:
            reason = err.strerror or str(err)
            raise PlatformError("read", str(err.filename), reason, err.errno or 0) from err


class OriginWatch:
    """Checks containers at their origins whenever Docker sends an event or podman's files change.

    ``on_state`` gets each known state, ``on_error`` the errors that a runtime reports.
    """

    def __init__(
        self,
        liveness: ContainerLiveness,
        files: HostFiles,
        on_state: Subscriber[Key],
        on_error: Callable[[Key, WeftError], None],
    ) -> None:
        source = LivenessSource(
            self._query, WatchRule(retry_s=(0.1, 10), by_events=True), one_by_one=True
        )
        self.watches = liveness.subscribe(source, on_state, on_state)
        self._events = liveness.events
        self._files = files
        self._on_error = on_error
        self._origins: dict[Key, Origin] = {}
        self._receivers: dict[str, tuple[Path, Receiver]] = {}
        #: The sockets of the Docker daemons that respond. The containers of any other daemon are
        #: watched again when the node has reconnected to it.
        self._connected: set[str] = set()
        self._waiting = anyio.CancelScope()
        #: A separate limit, so that a slow runtime cannot occupy the threads that attaches need.
        self._limiter = anyio.CapacityLimiter(_INSPECTIONS_MAX)

    def follow(self, key: Key, origin: Origin | None) -> None:
        """Watch a container afresh, beginning with a query; without ``origin``, end the watch."""
        if origin is None:
            del self._origins[key]
        else:
            self._origins[key] = origin
        self.watches.discard(key)
        self._waiting.cancel()

    async def observe(self, origin: Origin, ident: str) -> Observation:
        """Run :meth:`Origin.observe` in a thread."""
        return await run_in_thread(
            origin.observe, self._files, ident, abandon_on_cancel=True, limiter=self._limiter
        )

    async def run(self) -> None:
        """Follow the origins until cancelled."""
        seen: dict[Key, list[object]] = {}
        origins = self._origins.items()
        with closing(PathWatch()) as watch:
            while True:
                self._subscribe()
                serving = {"", *self._connected}
                self.watches.set_keys([key for key, origin in origins if origin.socket in serving])
                paths = {
                    key: origin.watched(self._files) for key, origin in origins if not origin.socket
                }
                with anyio.CancelScope() as self._waiting:
                    if not paths:
                        watch.close()
                        await anyio.sleep_forever()
                    watch.watch(path for each in paths.values() for path in each)
                    before, seen = seen, {key: [*map(_version, paths[key])] for key in paths}
                    self.watches.request_check(key for key in seen if seen[key] != before.get(key))
                    await watch.wait()

    def _subscribe(self) -> None:
        wanted = {origin.socket for origin in self._origins.values()} - {""}
        self._connected &= wanted
        for socket in self._receivers.keys() - wanted:
            self._events.unsubscribe(*self._receivers.pop(socket))
        for socket in wanted - self._receivers.keys():
            path = Path(self._files.path(socket))
            self._receivers[socket] = path, partial(self._on_notice, socket)
            self._events.subscribe(*self._receivers[socket])

    def _on_notice(self, socket: str, notice: Notice) -> None:
        if isinstance(notice, Event):
            if notice.type == "container" and notice.action in ("start", "rename", "destroy"):
                self.watches.request_check(key for key in self._origins if key[0] == notice.actor)
            return
        if isinstance(notice, Connected):
            self._connected.add(socket)
        else:
            self._connected.discard(socket)
        for key, origin in self._origins.items():
            if origin.socket == socket:
                self.follow(key, origin)  # events between two connections are lost

    async def _query(self, keys: list[Key]) -> dict[Key, Observation]:
        (key,) = keys
        try:
            if (origin := self._origins.get(key)) is not None:
                return {key: await self.observe(origin, key[0])}
        except NoResponseError:
            pass  # the daemon is ending or busy
        except WeftError as err:
            self._on_error(key, err)
        return {}


def _version(path: Path) -> object:
    """Return a value that differs after the file was written, replaced or removed."""
    try:
        status = path.stat()
    except OSError as err:
        return err.errno
    return status.st_ino, status.st_mtime_ns, status.st_size


def _podman_pid(files: HostFiles, pid_file: Path, ident: str) -> int:
    """Return the process id of a running container, else 0.

    The PID file outlives the process, and another process may have the id by now. The function
    therefore checks the parent process: it must belong to the file's owner, and must have the
    container's id in its arguments.
    """
    try:
        with os.fdopen(os.open(pid_file, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            owner = os.fstat(file.fileno()).st_uid
            text = (file.read(_PID_LEN_MAX) or b"").strip()
        if not text.isdigit():
            return 0
        process = Path(files.proc, text.decode())
        for _ in range(_PARENT_ATTEMPTS):
            parent = _status(process, b"PPid")
            try:
                if arguments := (process.with_name(str(parent)) / "cmdline").read_bytes():
                    is_owners = _status(process.with_name(str(parent)), b"Uid") == owner
                    return int(text) if is_owners and ident.encode() in arguments else 0
            except FileNotFoundError, ProcessLookupError:
                pass
            time.sleep(_PARENT_PAUSE_S)
    except FileNotFoundError, ProcessLookupError:
        pass
    return 0


def _status(process: Path, field: bytes) -> int:
    """Return the first number of a line in a process's status; see proc_pid_status(5)."""
    return int((process / "status").read_bytes().partition(b"\n%s:" % field)[2].split()[0])
