"""The version of the running kernel, and the oldest on which a node works."""

from __future__ import annotations

import errno
import os
import re
from typing import Final

from weftnet.linux.syscalls import pidfd_open

#: Linux 5.3 has pidfd_open. 5.5 tells postrouting the incoming interface, without which routed
#: packets pass for bridged ones and are not masqueraded. 5.6 has ranges in concatenated sets.
OLDEST: Final = (5, 6)
#: Red Hat's 4.18 has many features of later kernels, so its number says nothing.
_BACKPORTS: Final = re.compile(r"4\.18\..*\.el8")


def kernel_version(release: str) -> tuple[int, int]:
    """Return (major, minor) of a release such as ``6.1.0-28-amd64``; (0, 0) if unreadable."""
    found = re.match(r"(\d+)\.(\d+)", release)
    return (int(found[1]), int(found[2])) if found else (0, 0)


def version_problem() -> str:
    """Return why the running kernel is too old, or ""."""
    release = os.uname().release
    needed = f"Weftnet needs Linux {OLDEST[0]}.{OLDEST[1]} or newer"
    if kernel_version(release) < OLDEST and not _BACKPORTS.match(release):
        return f"the kernel {release} is too old: {needed}"
    try:
        os.close(pidfd_open(os.getpid()))
    except OSError as err:
        if err.errno == errno.ENOSYS:
            return f"the kernel {release} lacks the system call pidfd_open: {needed}"
    return ""
