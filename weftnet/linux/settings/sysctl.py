"""This module reads and writes sysctls under /proc/sys/net, in the calling thread's namespace."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import Final

from weftnet.base.log import kv

log = logging.getLogger(__name__)

#: The directory of the network sysctls. In an unprivileged container /proc/sys is read-only, so
#: WEFT_SYSCTL_ROOT can name a writable mount elsewhere. Every mount shows the network namespace of
#: the thread that opens a file.
NET: Final = Path(os.environ.get("WEFT_SYSCTL_ROOT") or "/proc/sys", "net")


def read(path: Path) -> str | None:
    """Read a setting; return None if the kernel lacks it."""
    try:
        # Some files contain interface names, which may not be UTF-8.
        return path.read_text("utf-8", "replace").strip()
    except OSError:
        return None


def ensure(path: Path, value: str) -> bool:
    """Write a setting, unless it already has this value or the kernel lacks it.

    Returns True if the setting was written. A failure is logged.
    """
    if read(path) in (None, value):
        return False
    try:
        path.write_text(value, encoding="ascii")
    except OSError as err:
        log.warning("sysctl not set", extra=kv(path=str(path), err=str(err)))
        return False
    return True
