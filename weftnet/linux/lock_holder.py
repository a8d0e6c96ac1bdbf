"""The process that holds a POSIX record lock on a file."""

from __future__ import annotations

import fcntl
import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

_PROC: Final = Path("/proc")
#: State of a thread that waits for a disk; no signal ends such a thread.
_UNINTERRUPTIBLE: Final = "D"
#: struct flock of Linux: type, whence (short), start, len (off_t), pid (int), native alignment.
_FLOCK: Final = struct.Struct("@hhqqi")


def lock_holder(fd: int) -> int | None:
    """Return the pid of the process that prevents a write lock on the whole file.

    None: no process does. 0: the process is in another pid namespace.
    """
    query = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
    kind, _, _, _, pid = _FLOCK.unpack(fcntl.fcntl(fd, fcntl.F_GETLK, query))
    return None if kind == fcntl.F_UNLCK else int(pid)


def in_use_message(path: Path) -> str:
    """Return a message that a file is locked, with the process that holds the lock and a remedy.

    This closes a descriptor of the file, which drops all locks that the calling process has on it.
    """
    pid = None
    with suppress(OSError), path.open("rb") as file:
        pid = lock_holder(file.fileno())
    by, remedy = "", "is another node running with it?"
    if pid is not None:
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
    """List the threads of a process; a killed process has only those that cannot end yet."""
    found = []
    with suppress(OSError):  # the process may end at this moment
        for task in sorted((_PROC / str(pid) / "task").iterdir()):
            name, _, rest = (task / "stat").read_text().partition("(")[2].rpartition(")")
            found.append(_Thread(name, waits=rest.split()[0] == _UNINTERRUPTIBLE))
    return found
