"""This module lets a child process ask the kernel to kill it when its parent dies.

The child makes the request itself after exec, because a parent with threads must not run any code
between fork and exec.
"""

from __future__ import annotations

import ctypes
import os
import signal
from typing import Final

from weftnet.linux import uapi

#: The environment variable in which a parent passes its process ID.
PARENT: Final = "WEFT_PARENT"


def die_with_parent() -> None:
    """Have this process killed when its parent dies, if the parent has set :data:`PARENT`."""
    if parent := os.environ.pop(PARENT, ""):
        ctypes.CDLL(None).prctl(uapi.PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
        if str(os.getppid()) != parent:  # The parent died before the call above.
            os._exit(1)
