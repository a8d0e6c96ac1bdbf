"""System calls that portable builds of Python lack.

Python has these functions only if the headers of its build machine had them. The builds of
conda-forge and uv are made for an old glibc, so every Python calls the host's C library here.
Each function raises OSError as its namesake in ``os`` or ``signal`` does, and no descriptor is
inherited by a new program.
"""

from __future__ import annotations

import ctypes
import os
from typing import Final

from weftnet.linux import uapi

_libc: Final = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    """Return a descriptor of a process, which becomes readable when the process ends."""
    return _syscall(uapi.SYS_pidfd_open, pid, 0)


def pidfd_send_signal(pidfd: int, signal_number: int) -> None:
    """Send a signal to the process of a descriptor from :func:`pidfd_open`."""
    _syscall(uapi.SYS_pidfd_send_signal, pidfd, signal_number, 0, 0)


def memfd_create(name: str) -> int:
    """Return a descriptor of a new file in memory; ``name`` shows only in /proc."""
    return _checked(_libc.memfd_create(os.fsencode(name), uapi.MFD_CLOEXEC))


def setns(fd: int, kind: int) -> None:
    """Move this thread into the namespace of a descriptor; ``kind`` is its ``CLONE_NEW*`` flag."""
    _checked(_libc.setns(fd, kind))


def _syscall(*words: int) -> int:
    return _checked(_libc.syscall(*map(ctypes.c_long, words)))


def _checked(result: int) -> int:
    if result < 0:
        errno = ctypes.get_errno()
        raise OSError(errno, os.strerror(errno))
    return result
