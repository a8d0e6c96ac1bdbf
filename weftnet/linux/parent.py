"""The tie of a child process to its parent: the kernel kills the child when the parent dies.

The child makes the tie itself, since a parent with threads must run no code between fork and exec.
"""

from __future__ import annotations

import ctypes
import os
import signal
from typing import Final

from weftnet.linux import uapi

#: The variable in which a parent passes its process ID.
PARENT: Final = "WEFT_PARENT"


def die_with_parent() -> None:
    """Tie this process to its parent, if the parent has set :data:`PARENT`."""
    if parent := os.environ.pop(PARENT, ""):
        ctypes.CDLL(None).prctl(uapi.PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
        if str(os.getppid()) != parent:  # the parent died before the call above
            os._exit(1)
