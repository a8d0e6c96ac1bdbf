"""This module provides the system calls that portable builds of Python lack.

Python has these functions only if the C headers on its build machine declared them, and the builds
of conda-forge and uv are made for an old glibc. So this module calls the host's C library directly,
whichever Python runs. The pidfd calls are made by number, because glibc has wrappers for them only
since 2.36.

Each function raises OSError, like the function of the same name in ``os`` or ``signal``. All new
descriptors are closed on exec.
"""

from __future__ import annotations

import ctypes
import os
from typing import Final

from weftnet.linux import uapi

_libc: Final = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    """Return a pidfd for a process. The descriptor becomes readable when the process ends."""
    return _syscall(uapi.SYS_pidfd_open, pid, 0)


def pidfd_send_signal(pidfd: int, signal_number: int) -> None:
    """Send a signal to the process that a descriptor from :func:`pidfd_open` refers to."""
    _syscall(uapi.SYS_pidfd_send_signal, pidfd, signal_number, 0, 0)


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file in memory. ``name`` is visible only in /proc."""
    return _checked(_libc.memfd_create(os.fsencode(name), uapi.MFD_CLOEXEC))


def setns(fd: int, kind: int) -> None:
    """Move this thread into the namespace ``fd``. ``kind`` is the matching ``CLONE_NEW*`` flag."""
    _checked(_libc.setns(fd, kind))


def _syscall(*words: int) -> int:
    return _checked(_libc.syscall(*map(ctypes.c_long, words)))


def _checked(result: int) -> int:
    if result < 0:
        errno = ctypes.get_errno()
        raise OSError(errno, os.strerror(errno))
    return result
