"""Searches the host for the network namespace that holds the other end of a veth pair.

The kernel names that namespace only by a number, its nsid. The search therefore opens one namespace
after another, until it finds the one with that nsid.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from weftnet.base.errors import PlatformError, WeftError
from weftnet.host.files import HostFiles
from weftnet.linux.links import Link, nsid_of
from weftnet.linux.netns import Netns, process_netns_paths
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.options.common import PROC

#: The directories in which runtimes mount network namespaces.
_NETNS_DIRECTORIES: Final = ("/var/run/netns", "/var/run/docker/netns")


class Namespaces:
    """Finds a container's network namespace when only the host end of its veth pair is known."""

    def __init__(self, host: RouteSocket, files: HostFiles) -> None:
        self._host = host
        self._found: dict[int, Callable[[], Netns]] = {}
        self._unread = _openers(files)

    def of(self, end: Link) -> Netns:
        """Open the namespace with the other end of a link.

        Raises:
            WeftError: it was not found, or cannot be opened.
        """
        while end.peer_nsid not in self._found:
            if (opener := next(self._unread, None)) is None:
                raise PlatformError("enter", f"the namespace behind {end.name}", "it has no path")
            try:
                with opener() as netns:
                    nsid = nsid_of(self._host, netns.fileno())
            except WeftError:  # a process has ended, or a file is no namespace
                continue
            self._found.setdefault(nsid, opener)
        return self._found[end.peer_nsid or 0]()


def _openers(files: HostFiles) -> Iterator[Callable[[], Netns]]:
    """Yield a function that opens each namespace: first the mounted ones, then all processes'."""
    for directory in _NETNS_DIRECTORIES:
        for each in Path(files.path(directory)).glob("*"):
            yield partial(files.netns, f"{directory}/{each.name}")
    # A pod without the host's PID namespace finds the host's /proc below the host's root.
    for proc in dict.fromkeys((files.proc, f"{files.root}{PROC}")):
        for path in process_netns_paths(proc):
            yield partial(Netns.open, path)
