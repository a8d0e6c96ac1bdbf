"""The state of a Docker or podman container, as the node finds it without the user's help.

Docker is asked at its socket. podman has no daemon, its API service is optional, and its command
cannot run under the node's hardened unit. So its files are read: the container's directory, which
exists until ``podman rm``, and the file to which the OCI runtime writes the process id.

Source of truth: podman-container-inspect(1), ``PidFile`` and ``StaticDir``.
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Final

import msgspec

from weftnet.base.errors import ConfigError, PlatformError
from weftnet.containers.runtimes.docker import inspect_by_socket
from weftnet.host.files import HostFiles

_PID_LEN_MAX: Final = 32
#: Attempts to read a process's parent, which changes from the OCI runtime to conmon.
_PARENT_ATTEMPTS: Final = 20
_PARENT_PAUSE_S: Final = 0.005


class ContainerState(msgspec.Struct, frozen=True):
    """An existing container: ``pid`` is 0 while it is stopped, ``name`` "" if it is not known."""

    pid: int
    name: str = ""


class Origin(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The host's paths for a container: Docker's ``socket``, or podman's two."""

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

    def state(self, files: HostFiles, ident: str) -> ContainerState | None:
        """Return the state of container ``ident``; None if it was removed. This blocks.

        Raises:
            WeftError: the runtime does not respond, or its files cannot be read.
        """
        if self.socket:
            return _docker_state(Path(files.path(self.socket)), ident)
        try:
            directory = Path(files.path(self.directory))  # CONTAINERS/ID/userdata
            if not directory.exists() and directory.parent.parent.exists():
                return None  # without CONTAINERS, the storage may just not be mounted yet
            return ContainerState(_podman_pid(files, Path(files.path(self.pid_file)), ident))
        except OSError as err:
            reason = err.strerror or str(err)
            raise PlatformError("read", str(err.filename), reason, err.errno or 0) from err


def _docker_state(socket: Path, ident: str) -> ContainerState | None:
    if (found := inspect_by_socket(socket, ident)) is None:
        return None
    state = found.get("State")
    pid = state.get("Pid") if isinstance(state, dict) else None
    name = str(found.get("Name") or "").lstrip("/")
    return ContainerState(
        max(pid, 0) if isinstance(pid, int) else 0, name if name.isprintable() else ""
    )


def _podman_pid(files: HostFiles, pid_file: Path, ident: str) -> int:
    """Return the process id of a running container, else 0.

    The file outlives the process, whose id another may have by now. But only the container's
    process has a parent of the file's owner with the container's id in its arguments.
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
            except (FileNotFoundError, ProcessLookupError):
                pass
            time.sleep(_PARENT_PAUSE_S)
    except (FileNotFoundError, ProcessLookupError):
        pass
    return 0


def _status(process: Path, field: bytes) -> int:
    """Return the first number of a line in a process's status; see proc_pid_status(5)."""
    return int((process / "status").read_bytes().partition(b"\n%s:" % field)[2].split()[0])
