"""Provides the file locks that allow only one ``weft launch`` per host, and serialise commands.

``weft launch`` holds a POSIX record lock on ``launch.lock``, next to the control socket, as long as
it runs. The kernel releases the lock when the process ends for any reason, and reports the holder's
pid to any process that asks. There is therefore no stale pid, and the file need not be removed.
The lock survives ``execve``, but child processes do not inherit it. Only root may open the file,
because any user who could take the lock could keep the node from starting.

One ``weft launch --standby`` may wait for that lock. While it waits, it holds ``standby.lock``. The
running node checks that lock to learn whether a standby is ready to take over.

The holder writes its pid and a *note* into the file. The note lets a second launch compare its
options with those of the running node. A node that is stopped on purpose erases the note, so a note
without a holder shows that the node has died.

A further lock in the same directory, :data:`CHANGE_NAME`, serialises commands. Its file exists only
while the lock is held.
"""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Self

import anyio

from weftnet.base.errors import AccessDeniedError, ConfigError
from weftnet.base.node_container import in_container
from weftnet.linux.lock_holder import lock_holder

LOCK_NAME: Final = "launch.lock"
STANDBY_NAME: Final = "standby.lock"
#: Held by a command while it starts or changes the node.
CHANGE_NAME: Final = "change.lock"
#: Pause between two attempts to take a lock that another process holds.
_POLL_S: Final = 0.05
_OPTION: Final = "--control-socket"


def already_running(pid: int | None) -> ConfigError:
    """Return the error for a launch while the node with this pid is already running."""
    remedy = "remove its container first" if in_container(pid) else "stop it with weft stop"
    return ConfigError(f"already running (pid {pid}); {remedy}")


def not_detached(pid: int | None) -> ConfigError:
    """Return the error for a change of a node that takes no requests, such as that of a pod."""
    if in_container(pid):
        return ConfigError("the node runs in a container; create that again with other options")
    return ConfigError("this node cannot change itself; change its options where it is started")


class RunLock:
    """The lock next to ``control_socket``, as a context manager that holds it."""

    def __init__(
        self, control_socket: Path, name: str = LOCK_NAME, note: str = "", fd: int | None = None
    ) -> None:
        self.path = control_socket.parent / name
        self._note = note
        #: The descriptor of the file while this process holds the lock.
        self.fd = fd

    def acquire(self) -> None:
        """Take the lock; create its directory and file if they are missing.

        The lock is held until :meth:`release` or the end of this process. No other code may open
        the file meanwhile: closing any descriptor of the file drops the lock.

        Raises:
            ConfigError: another process holds the lock, or the file cannot be created.
        """
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o755)
            self.fd = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as err:
            raise self._no_access(err) from err
        try:
            fcntl.lockf(self.fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as err:
            pid = lock_holder(self.fd)
            self.release()
            if not isinstance(err, BlockingIOError | PermissionError):  # EAGAIN, EACCES
                raise self._no_access(err) from err
            raise already_running(pid) from None
        self.write_note(self._note)

    async def wait(self) -> None:
        """Take the lock as soon as it is free.

        Raises:
            ConfigError: the file cannot be created.
        """
        while not self._try():  # noqa: ASYNC110 (the kernel does not report a free lock)
            await anyio.sleep(_POLL_S)

    def _try(self) -> bool:
        """Try to take the lock. Return False if another process holds it.

        Raises:
            ConfigError: the file cannot be created.
        """
        if self.holder() is not None:
            return False
        try:
            self.acquire()
        except ConfigError:
            if self.holder() is None:
                raise
            return False
        return True

    @contextmanager
    def in_turn(self, waiting: Callable[[int], None]) -> Iterator[None]:
        """Hold the lock during a ``with`` block, and remove its file afterwards.

        If another process holds the lock, call ``waiting`` with its pid, and then wait.

        Raises:
            ConfigError: the file cannot be created.
        """
        if (pid := self.holder()) is not None:
            waiting(pid)
        while not self._try():
            time.sleep(_POLL_S)
        try:
            yield
        finally:
            self.path.unlink(missing_ok=True)
            self.release()

    def release(self) -> None:
        """Release the lock; the file stays."""
        if self.fd is not None:
            os.close(self.fd)
            self.fd = None

    def write_note(self, note: str) -> None:
        """Replace the note if this process holds the lock. "" erases it."""
        if self.fd is not None:
            with suppress(OSError):  # A full disk must not keep the node from running.
                os.ftruncate(self.fd, 0)
                os.pwrite(self.fd, f"{os.getpid()} {note}".encode() if note else b"", 0)

    def has_note(self) -> bool:
        """Return whether the present or the last holder has left a note."""
        try:
            return self.path.stat().st_size > 0
        except OSError:
            return False

    def mark(self) -> None:
        """Make the lock's file without taking the lock.

        The file shows other commands that a node was started here.
        """
        with suppress(OSError):
            os.close(os.open(self.path, os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o600))

    def forget(self) -> None:
        """Remove the lock files, so that other commands no longer see that a node ran here.

        Raises:
            ConfigError: another process holds the lock, or this process cannot access the file.
        """
        with suppress(ConfigError):  # If the lock is held, its holder still needs the file.
            RunLock(self.path, STANDBY_NAME)._remove()
        self._remove()

    def _remove(self) -> None:
        if not os.path.lexists(self.path):
            return
        with self:
            self.path.unlink(missing_ok=True)

    def holder(self) -> int | None:
        """Return the pid of the process that holds the lock, None if there is none.

        The holder itself must not call this: that would drop its lock.

        Raises:
            ConfigError: this process has no access to the file.
        """
        try:
            fd = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError, NotADirectoryError:
            return None
        except OSError as err:
            raise self._no_access(err) from err
        try:
            return lock_holder(fd)
        finally:
            os.close(fd)

    def note(self) -> str:
        """Return the holder's note, or "" if it has left none.

        Raises:
            ConfigError: :meth:`holder` raises it.
        """
        try:
            pid, _, note = self.path.read_text(errors="replace").partition(" ")
        except OSError:
            return ""
        return note if pid == str(self.holder()) else ""

    def _no_access(self, err: OSError) -> ConfigError:
        if isinstance(err, PermissionError):
            return AccessDeniedError(f"permission denied for {self.path}; run as root")
        reason = err.strerror or str(err)
        return ConfigError(
            f"{_OPTION}: cannot lock {self.path} ({reason}); run as root or name another path"
        )

    def __enter__(self) -> Self:
        self.acquire()
        return self

    def __exit__(self, *_: object) -> None:
        self.release()
