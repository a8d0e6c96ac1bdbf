"""This module raises the control process's limit of open files, and divides it among subsystems."""

from __future__ import annotations

import resource
from pathlib import Path
from typing import Final, NamedTuple

#: The soft limit to aim for, which is enough for any node. It is not higher, because some programs
#: that we start close every possible descriptor one by one.
_WANTED: Final = 65536
#: A process that has this number of free descriptors, or fewer, cannot serve a request.
_SPARE: Final = 2
#: The advice to the user when a subsystem has used up its share of the budget.
REMEDY: Final = "raise the hard limit of open files (ulimit -Hn, LimitNOFILE), and restart the node"


class Budget(NamedTuple):
    """The number of files that each subsystem of the control process may keep open.

    The sum is less than the limit. The remainder is a reserve for the node's own work: listening
    sockets, the state file, netlink, child processes, and requests to container runtimes.
    """

    #: DNS queries that wait for a resolver, and DNS clients over TCP.
    dns: int
    #: Established peer connections, inbound connections in their handshake, and dials in progress.
    peers: int
    handshakes: int
    dials: int
    #: API connections from root and the node's own user, and API connections from all other users.
    api_root: int
    api_others: int
    #: Connections to ``--status-addr`` and ``--metrics-addr``.
    monitoring: int
    #: Files for attached containers, and for the requests of runtimes about those containers.
    attachments: int

    @classmethod
    def of(cls, files: int) -> Budget:
        """Divide a limit of open files into shares.

        The shares that untrusted clients can fill have a fixed maximum, which also limits the
        memory that those clients can make the node use.
        """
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
    """Raise the soft limit of open files, which login shells keep at 1024 for select(2)."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, _WANTED)), hard))


def limit() -> int:
    """Return how many files this process may have open."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def budget() -> Budget:
    """Return the budget for this process's current limit."""
    return Budget.of(limit())


def is_exhausted(pid: int) -> bool:
    """Return whether a process has run out of descriptors, or False if that cannot be read."""
    try:
        limit, _ = resource.prlimit(pid, resource.RLIMIT_NOFILE)
        used = [int(each.name) for each in Path(f"/proc/{pid}/fd").iterdir()]
    except OSError:
        return False
    return sum(each < limit for each in used) >= limit - _SPARE
