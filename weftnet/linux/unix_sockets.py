"""This module creates the Unix sockets that a daemon listens on, and removes their files.

If a socket file already exists, the module tries to connect to it. A refused connection means that
the owner has died, so the file is removed. An accepted connection means that the owner still runs,
which is an error. When the daemon stops, it removes the socket file only if no other process has
replaced the file.
"""

from __future__ import annotations

import os
import re
import socket
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from weftnet.base.errors import ConfigError, OptionError

_PATH_LEN_MAX: Final = 107  # The size of sun_path without its final NUL.
_TIED: Final = re.compile("/proc/[0-9]+/fd/[0-9]+")


class UnixListener:
    """A listening stream socket bound to a path."""

    def __init__(self, sock: socket.socket, path: Path) -> None:
        self.socket = sock
        self.path = path
        self._identity = self._identify()

    def tie_to_process(self) -> None:
        """Replace the socket file with a symbolic link that dangles once this process has died.

        The link points to a descriptor of the socket file under /proc. To connect, a client must
        then be in this PID namespace, and have the right to trace this process.

        Raises:
            ConfigError: the link cannot be created.
        """
        link = self.path.with_name(f".{self.path.name}")
        try:
            # This descriptor stays open, because it becomes the only way to reach the socket file.
            file = os.open(self.path, os.O_PATH)
            link.unlink(missing_ok=True)
            link.symlink_to(f"/proc/{os.getpid()}/fd/{file}")
            link.replace(self.path)
            self._identity = self._identify()
        except OSError as err:
            raise ConfigError(f"cannot replace {self.path}: {err.strerror}") from err

    def remove(self) -> None:
        """Remove the socket file, unless another process has replaced it.

        This does not close the socket.
        """
        with suppress(OSError):  # If the file stays, the next start removes it.
            if self._identify() == self._identity:
                self.path.unlink()

    def _identify(self) -> tuple[int, int, int]:
        entry = self.path.lstat()
        # Include the ctime, because the kernel reuses inode numbers.
        return entry.st_dev, entry.st_ino, entry.st_ctime_ns


def listen_unix(
    path: Path, mode: int, option: str, owner: str, group: int | None = None
) -> UnixListener:
    """Listen on a Unix socket at ``path``, and give the socket file this ``mode`` and ``group``.

    Missing directories are created with mode 0755. The socket is non-blocking, and the caller has
    to close it.

    Two arguments are only for error messages. ``option`` is the command-line option that the path
    comes from. ``owner`` is the program that probably listens on the path if it is in use.

    Raises:
        ConfigError: the path is too long, in use by a running process, or a file of another kind,
            or the socket cannot be created there.
    """
    if len(os.fsencode(path)) > _PATH_LEN_MAX:
        raise OptionError(option, f"{path} is longer than {_PATH_LEN_MAX} bytes; shorten it")
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    try:
        sock.setblocking(False)
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o755)
        _remove_stale(path, option, owner)
        sock.bind(str(path))
        if group is not None:
            os.chown(path, -1, group)
        path.chmod(mode)  # Set the mode before listen(), while nobody can connect yet.
        sock.listen(socket.SOMAXCONN)  # All containers of a host may start at the same time.
        return UnixListener(sock, path)
    except OSError as err:
        sock.close()
        reason = err.strerror or str(err)
        raise OptionError(
            option, f"cannot listen on {path} ({reason}); run as root or name another path"
        ) from err
    except ConfigError:
        sock.close()
        raise


def _remove_stale(path: Path, option: str, owner: str) -> None:
    try:
        kind = path.lstat().st_mode
    except FileNotFoundError:
        return
    is_tied = stat.S_ISLNK(kind) and _TIED.fullmatch(str(path.readlink()))
    if not (stat.S_ISSOCK(kind) or is_tied):
        raise OptionError(
            option, f"{path} exists and is not a socket; remove it or name another path"
        )
    if is_listening(path):
        raise OptionError(
            option, f"{owner} is already running on {path}; stop it first or name another path"
        )
    path.unlink(missing_ok=True)


def is_listening(path: Path) -> bool:
    """Return whether a process listens on the socket at ``path``. May raise OSError."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except ConnectionRefusedError, FileNotFoundError:
            return False
        except BlockingIOError:
            pass  # The backlog is full, so the listener is alive.
    return True
