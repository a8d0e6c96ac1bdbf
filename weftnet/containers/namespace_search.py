"""Searches the host for the network namespace that holds the other end of a veth pair.

The kernel names that namespace only by a number, its nsid. The search therefore opens one namespace
after another, until it finds the one with that nsid.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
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
        self._paths: dict[int, str] = {}
        self._unread = _namespace_paths(files)

    def of(self, end: Link) -> Netns:
        """Open the namespace with the other end of a link.

        Raises:
            WeftError: it was not found, or cannot be opened.
        """
        while end.peer_nsid not in self._paths:
            if (path := next(self._unread, None)) is None:
                raise PlatformError("enter", f"the namespace behind {end.name}", "it has no path")
            try:
                with Netns.open(path) as netns:
                    nsid = nsid_of(self._host, netns.fileno())
            except WeftError:  # a process has ended, or a file is no namespace
                continue
            self._paths.setdefault(nsid, path)
        return Netns.open(self._paths[end.peer_nsid or 0])


def _namespace_paths(files: HostFiles) -> Iterator[str]:
    """Yield the paths of the namespaces that runtimes have mounted, then those of all processes."""

    def places(directory: str) -> Iterable[str]:
        # A pod without the host's PID namespace finds the host's /proc below the host's root.
        return dict.fromkeys((files.path(directory), f"{files.root}{directory}"))

    for directory in _NETNS_DIRECTORIES:
        for place in places(directory):
            yield from map(str, Path(place).glob("*"))
    for place in places(PROC):
        yield from process_netns_paths(place)
