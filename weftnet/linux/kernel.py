"""This module checks whether the running kernel is new enough for a node."""

from __future__ import annotations

import errno
import os
import re
from typing import Final

from weftnet.linux.syscalls import pidfd_open

#: The oldest supported kernel. Linux 5.3 added pidfd_open. Since 5.5, the postrouting hook knows
#: the incoming interface; without it, our rules mistake routed packets for bridged ones and do not
#: masquerade them. Linux 5.6 added ranges in concatenated nftables sets.
OLDEST: Final = (5, 6)
#: Red Hat has backported many features to its kernel 4.18, so its version number is not checked.
_BACKPORTS: Final = re.compile(r"4\.18\..*\.el8")


def kernel_version(release: str) -> tuple[int, int]:
    """Return (major, minor) of a release such as ``6.1.0-28-amd64``, or (0, 0) if malformed."""
    found = re.match(r"(\d+)\.(\d+)", release)
    return (int(found[1]), int(found[2])) if found else (0, 0)


def version_problem() -> str:
    """Return a message that says why the running kernel is too old, or "" if it is not."""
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
