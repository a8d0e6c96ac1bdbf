"""This module finds the process that holds a POSIX record lock on a file."""

from __future__ import annotations

import fcntl
import os
import re
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

_PROC: Final = Path("/proc")
#: The state of a thread that waits for a disk. No signal can end such a thread.
_UNINTERRUPTIBLE: Final = "D"
#: struct flock of Linux: type, whence (short), start, len (off_t), pid (int), native alignment.
_FLOCK: Final = struct.Struct("@hhqqi")
#: Matches a write lock in /proc/locks, and captures its holder's pid. Ref: proc_locks(5).
_POSIX_LOCK: Final = re.compile(r"(?m)^\d+: POSIX +ADVISORY +WRITE +(\d+) ")


def lock_holder(fd: int) -> int | None:
    """Return the pid of the process that prevents a write lock on the whole file.

    The result is None if no process does, and 0 if the process is in another pid namespace.
    """
    query = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
    kind, _, _, _, pid = _FLOCK.unpack(fcntl.fcntl(fd, fcntl.F_GETLK, query))
    return None if kind == fcntl.F_UNLCK else int(pid)


def holder_of(path: Path) -> int | None:
    """Return the result of :func:`lock_holder` for a path, or None if the file cannot be opened.

    The result is also None if the calling process holds the lock. The file is then not opened,
    because by POSIX rules closing it would release that lock.
    """
    with suppress(OSError):
        if not _is_ours(path):
            with path.open("rb") as file:
                return lock_holder(file.fileno())
    return None


def _is_ours(path: Path) -> bool:
    """Return whether this process locks a file. Ref: proc_pid_fdinfo(5)."""
    for descriptor in (_PROC / "self/fd").iterdir():
        with suppress(FileNotFoundError):  # The descriptor has just been closed.
            info = _PROC / "self/fdinfo" / descriptor.name
            if descriptor.samefile(path) and "\nlock:" in info.read_text():
                return True
    return False


def is_locked(path: Path) -> bool:
    """Return whether another process locks a file, even if this process may not open the file."""
    if os.access(path, os.R_OK):
        return holder_of(path) is not None
    with suppress(OSError):  # /proc/locks lists only the holders in this pid namespace.
        found = path.stat()
        file = f" {os.major(found.st_dev):02x}:{os.minor(found.st_dev):02x}:{found.st_ino} "
        return file in (_PROC / "locks").read_text()
    return False


def removed_lock_holder(path: Path) -> int | None:
    """Return the pid of the process that still locks a file which was removed from ``path``.

    Only processes in this network namespace are considered. Another namespace may run its own node,
    whose lock file has the same path in another mount namespace.
    """
    target = f"{os.path.realpath(path)} (deleted)"
    try:
        own = (_PROC / "self/ns/net").readlink()
        pids = set(_POSIX_LOCK.findall((_PROC / "locks").read_text()))
    except OSError:
        return None
    for pid in pids:
        with suppress(OSError):  # The process has ended, or belongs to another user.
            if (_PROC / pid / "ns/net").readlink() == own and target in _open_files(pid):
                return int(pid)
    return None


def _open_files(pid: str) -> Iterator[str]:
    for descriptor in (_PROC / pid / "fd").iterdir():
        with suppress(FileNotFoundError):  # The descriptor has just been closed.
            yield str(descriptor.readlink())


def in_use_message(path: Path) -> str:
    """Return a message that a file is locked, which names the locking process and a remedy."""
    by, remedy = "", "is another node running with it?"
    if (pid := holder_of(path)) is not None:
        threads = _threads(pid)
        by = f" by process {pid}" if pid else " by a process in another pid namespace"
        by += f" ({threads[0].name})" if threads else ""
        if any(each.waits for each in threads):
            by += ", which waits for the disk"
            remedy = "try again when it has ended"
    return f"{path} is in use{by}; {remedy}"


class _Thread(NamedTuple):
    name: str
    waits: bool


def _threads(pid: int) -> list[_Thread]:
    """List the threads of a process. After a kill, only threads that cannot end yet are left."""
    found = []
    with suppress(OSError):  # The process may end at any moment.
        for task in sorted((_PROC / str(pid) / "task").iterdir()):
            name, _, rest = (task / "stat").read_text().partition("(")[2].rpartition(")")
            found.append(_Thread(name, waits=rest.split()[0] == _UNINTERRUPTIBLE))
    return found
