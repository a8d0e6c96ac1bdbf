"""This module opens and checks network namespaces, and runs functions inside them.

For each call, a new thread enters the namespace, runs one function there and ends. The thread never
returns to the host's namespace. So nothing has to be restored, and no failure can leave a shared
thread in the wrong namespace. A socket that was opened inside stays in that namespace, and any
thread may use it afterwards.

An unprivileged user may have chosen the path of a namespace. So the path is first opened with
O_PATH, which has no side effect on devices and pipes. It is opened for reading only if it turns out
to be on nsfs.

Ref: docs/operate/security.md, docs/protocol/cni.md#environment.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import threading
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Final, Self

import msgspec

from weftnet.base.errors import PlatformError
from weftnet.linux import uapi
from weftnet.linux.errors import NO_TASK, NetnsError, NetnsGoneError

#: The directory in which ``ip netns`` keeps named namespaces.
NAMED: Final = Path("/var/run/netns")
_OWN: Final = "/proc/thread-self/ns/net"
_libc: Final = ctypes.CDLL(None, use_errno=True)


class NetnsId(msgspec.Struct, frozen=True):
    """The identity of a namespace. The kernel reuses the inode number of a deleted namespace."""

    device: int
    inode: int

    @classmethod
    def of_caller(cls) -> Self:
        """Return the identity of the calling thread's namespace."""
        found = os.stat(_OWN)  # noqa: PTH116 - the link's target, not a path
        return cls(found.st_dev, found.st_ino)


class Netns:
    """An open namespace. ``path`` is the path it was opened by, for use in messages and records."""

    def __init__(self, fd: int, path: str, ident: NetnsId) -> None:
        self._fd = fd
        self.path = path
        self.ident = ident

    @classmethod
    def open(cls, path: str, *, at: str | None = None) -> Self:
        """Open the namespace at ``path``.

        If this process sees the host's files under another directory, pass the local path as
        ``at``. The namespace still reports ``path`` as its name.

        Raises:
            NetnsGoneError: the path does not exist.
            NetnsError: the path is not that of a network namespace.
            PlatformError: the path cannot be opened for another reason, such as permissions.
        """
        try:
            probe = os.open(path if at is None else at, os.O_PATH | os.O_CLOEXEC)
        except (OSError, ValueError) as err:
            raise _refusal(path, err) from err
        try:
            return cls._from_probe(probe, path)
        finally:
            os.close(probe)

    @classmethod
    def named(cls, name: str) -> Self:
        """Open a namespace by its name in ``ip netns``. The errors are those of :meth:`open`."""
        if "/" in name or name in ("", ".", ".."):
            raise NetnsError(f'"{name}" is not a valid name of a network namespace')
        return cls.open(str(NAMED / name))

    @classmethod
    def from_fd(cls, fd: int, path: str = "") -> Self:
        """Open the namespace that a descriptor refers to. The caller still has to close ``fd``.

        The errors are those of :meth:`open`.
        """
        return cls._from_probe(fd, path or f"descriptor {fd}")

    @classmethod
    def _from_probe(cls, probe: int, path: str) -> Self:
        own_device = NetnsId.of_caller().device
        found = os.fstat(probe)
        if found.st_dev != own_device:
            raise NetnsError(f"{path} is not a network namespace")
        fd = os.open(f"/proc/self/fd/{probe}", os.O_RDONLY | os.O_CLOEXEC)
        try:
            if fcntl.ioctl(fd, uapi.NS_GET_NSTYPE) != uapi.CLONE_NEWNET:
                raise NetnsError(f"{path} is a namespace of another kind, not a network namespace")
        except BaseException:
            os.close(fd)
            raise
        return cls(fd, path, NetnsId(found.st_dev, found.st_ino))

    def fileno(self) -> int:
        """Return the namespace's descriptor, which :meth:`close` closes."""
        return self._fd

    def refuse_own(self) -> None:
        """Raise NetnsError if this is the calling thread's own namespace, that is, the host's."""
        if self.ident == NetnsId.of_caller():
            raise NetnsError(f"{self.path} is the host's own network namespace")

    def run[T](self, function: Callable[[], T]) -> T:
        """Run ``function`` in a new thread inside the namespace, and pass on its result or error.

        Raises:
            PlatformError: no thread can be started, or it cannot enter the namespace.
        """
        thread = _NamespaceThread(self._fd, function)
        try:
            thread.start()
        except RuntimeError as err:
            raise PlatformError("enter", self.path, NO_TASK, errno.EAGAIN) from err
        thread.join()
        return thread.result()

    def close(self) -> None:
        """Close the namespace's descriptor."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()


class _NamespaceThread[T](threading.Thread):
    """A thread that runs one function inside a namespace."""

    def __init__(self, fd: int, function: Callable[[], T]) -> None:
        super().__init__(name="netns", daemon=True)
        self._netns_fd = fd
        self._function = function
        self._results: list[T] = []
        self._error: BaseException | None = None

    def run(self) -> None:
        """Enter the namespace and call the function. This method runs in the new thread."""
        try:
            if _libc.setns(self._netns_fd, uapi.CLONE_NEWNET) != 0:
                number = ctypes.get_errno()
                raise PlatformError("enter", "network namespace", os.strerror(number), number)
            self._results.append(self._function())
        except BaseException as err:  # noqa: BLE001 - result() raises it in the caller's thread
            self._error = err

    def result(self) -> T:
        """Return the function's result or raise its error. Call this after the thread has ended."""
        if self._error is not None:
            error, self._error = self._error, None
            raise error
        return self._results.pop()


def is_namespace(path: str) -> bool | None:
    """Return whether ``path`` leads to a namespace; None if it is missing or cannot be read."""
    try:
        return Path(path).stat().st_dev == NetnsId.of_caller().device
    except OSError, ValueError:
        return None


def process_netns_paths(proc: str) -> list[str]:
    """Return the path of the network namespace of each process in the /proc mounted at ``proc``.

    A process may end at any moment, so the caller must expect paths that cannot be opened.
    """
    return [f"{process}/ns/net" for process in Path(proc).glob("[0-9]*")]


def _refusal(path: str, err: OSError | ValueError) -> Exception:
    if isinstance(err, ValueError):
        return NetnsError(f"{path!r} is not a valid path")
    if err.errno in (errno.ENOENT, errno.ESRCH, errno.ENOTDIR):
        return NetnsGoneError("open", path, "no such network namespace", err.errno)
    if err.errno == errno.ENAMETOOLONG:
        return NetnsError("the path of the network namespace is too long")
    return PlatformError("open", path, err.strerror or str(err), err.errno or 0)
