"""This module prevents core dumps, because a dump would contain the password and session keys."""

from __future__ import annotations

import ctypes
import os
import resource

from weftnet.linux import uapi


def disable() -> None:
    """Keep the kernel from dumping this process, wherever ``core_pattern`` points.

    The function sets RLIMIT_CORE to 1 byte. That is the only limit that the kernel obeys if
    ``core_pattern`` is a pipe, and it is also too small for a core file. Child processes inherit
    the limit.

    If the hard limit is 0, as in our systemd unit, the limit cannot be set to 1. So the function
    also clears the "dumpable" flag, which protects the process until its next exec.

    Ref: Linux fs/coredump.c.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (1 if hard else 0, hard))
    # Clearing the flag makes root the owner of /proc/self, so a process of another user could no
    # longer read its own entries.
    if os.geteuid() == 0:
        ctypes.CDLL(None).prctl(uapi.PR_SET_DUMPABLE, *[ctypes.c_ulong(0)] * 4)
