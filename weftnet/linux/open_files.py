"""The limit of open files of the control process, and its division among all that take files."""

from __future__ import annotations

import resource
from pathlib import Path
from typing import Final, NamedTuple

#: Enough for any node. Some programs that we start close every possible descriptor one by one.
_WANTED: Final = 65536
#: A process with no more free descriptors than these cannot serve a request.
_SPARE: Final = 2
#: What to do when a part of the budget is too small.
REMEDY: Final = "raise the hard limit of open files (ulimit -Hn, LimitNOFILE), and restart the node"


class Budget(NamedTuple):
    """The number of files that each part of control may hold; together less than the limit.

    What is left is the reserve for the node's own work: listening sockets, the state, netlink,
    programs that it runs, and requests to runtimes.
    """

    #: DNS queries that wait for a resolver, and DNS clients over TCP.
    dns: int
    #: Connections to peers, inbound ones that are not admitted yet, and dials in progress.
    peers: int
    handshakes: int
    dials: int
    #: Connections to the API: of root and the node's own user, and of all others.
    api_root: int
    api_others: int
    #: Connections to ``--status-addr`` and ``--metrics-addr``.
    monitoring: int
    #: Files that are held for attached containers, and for the runtimes' calls about them.
    attachments: int

    @classmethod
    def of(cls, files: int) -> Budget:
        """Divide a limit. Parts that strangers can fill have a ceiling, which bounds memory too."""
        unit = max(files // 64, 1)
        parts = cls(
            dns=min(files // 4, 4096),
            peers=13 * unit,
            handshakes=min(2 * unit, 64),
            dials=2 * unit,
            api_root=6 * unit,
            api_others=min(3 * unit, 1024),
            monitoring=min(2 * unit, 512),
            attachments=0,
        )
        reserve = 8 * unit
        return parts._replace(attachments=max(files - reserve - sum(parts), 0))


def raise_limit() -> None:
    """Raise the soft limit, which login shells keep at 1024 for the sake of select(2)."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, _WANTED)), hard))


def limit() -> int:
    """Return how many files this process may have open."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def budget() -> Budget:
    """Return the division of this process's limit."""
    return Budget.of(limit())


def is_exhausted(pid: int) -> bool:
    """Return whether a process can open no further file; False if that cannot be read."""
    try:
        limit, _ = resource.prlimit(pid, resource.RLIMIT_NOFILE)
        used = [int(each.name) for each in Path(f"/proc/{pid}/fd").iterdir()]
    except OSError:
        return False
    return sum(each < limit for each in used) >= limit - _SPARE
