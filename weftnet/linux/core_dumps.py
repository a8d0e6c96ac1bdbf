"""Prevention of core dumps, which would hold the password and the session keys."""

from __future__ import annotations

import ctypes
import os
import resource

from weftnet.linux import uapi


def disable() -> None:
    """Keep the kernel from dumping this process, wherever ``core_pattern`` points.

    Ref: Linux fs/coredump.c. A pipe ignores every limit but 1, which is too small for a file, too.
    Child processes inherit the limit. The flag also holds where the hard limit is 0, as under the
    units, but only until the next exec.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (1 if hard else 0, hard))
    if os.geteuid() == 0:  # the flag gives /proc/self to root, which would lock another user out
        ctypes.CDLL(None).prctl(uapi.PR_SET_DUMPABLE, *[ctypes.c_ulong(0)] * 4)
