"""The limit of open files of this process."""

from __future__ import annotations

import resource
from typing import Final

#: Enough for any node. Some programs that we start close every possible descriptor one by one.
_WANTED: Final = 65536


def raise_limit() -> None:
    """Raise the soft limit, which login shells keep at 1024 for the sake of select(2)."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, _WANTED)), hard))


def limit() -> int:
    """Return how many files this process may have open."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]
