"""Release of addresses of Docker and podman containers that other programs have attached.

Weave Net's script and plugin ask this node for addresses with ``check-alive=true`` and then attach
the container themselves. The node knows neither a port nor a namespace of such a container, so it
polls the runtime for the container's state. A container that has ended loses its addresses after a
while, unless it starts again. While a runtime that may have the container does not respond, the
container keeps its addresses.

Source of truth: docs/protocol/addresses.md#requests.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Final, Protocol

import anyio
import anyio.to_thread

from weftnet.base.errors import ConfigError
from weftnet.base.log import kv
from weftnet.containers.runtimes.docker import InspectError, NoResponseError, inspect_by_socket
from weftnet.containers.runtimes.names import DOCKER_SOCKET, PODMAN_SOCKET
from weftnet.host.files import HostFiles

log = logging.getLogger(__name__)

#: Time between two polls.
POLL_S: Final = 30.0
#: The form of these runtimes' container ids. Any other ident was chosen by a user.
_ID: Final = re.compile("[0-9a-f]{64}")


class _Allocation(Protocol):
    """The methods of :class:`weftnet.ipam.service.IpamService` that are used here."""

    def container_died(self, ident: str) -> None:
        """Release the addresses of a container, unless it restarts soon."""

    def container_started(self, ident: str) -> None:
        """Let a container keep its addresses."""


class UnmanagedContainers:
    """The task that polls runtimes for ended containers.

    ``list_idents`` lists the idents to check; it may block. ``is_attached`` is true for containers
    that this node has attached itself, which are left out.
    """

    def __init__(
        self,
        ipam: _Allocation,
        list_idents: Callable[[], Iterable[str]],
        is_attached: Callable[[str], bool],
        sockets: Iterable[Path],
    ) -> None:
        self._ipam = ipam
        self._list_idents = list_idents
        self._is_attached = is_attached
        self._sockets = tuple(sockets)
        self._ended: set[str] = set()

    async def run(self) -> None:
        """Poll the runtimes every :data:`POLL_S` seconds until cancelled."""
        while True:
            await anyio.sleep(POLL_S)
            try:
                await self.poll()
            except ConfigError as err:
                log.warning("cannot poll the runtimes for ended containers", extra=kv(err=err))

    async def poll(self) -> None:
        """Inspect every container, and notify the allocator of those that ended or restarted.

        Raises:
            ConfigError: the list of idents cannot be read.
        """
        listed = await anyio.to_thread.run_sync(self._list_idents)
        idents = [one for one in listed if _ID.fullmatch(one) and not self._is_attached(one)]
        self._ended &= set(idents)
        for ident in idents:
            alive = await anyio.to_thread.run_sync(partial(runs, self._sockets, ident))
            if alive is False and ident not in self._ended:
                self._ended.add(ident)
                self._ipam.container_died(ident)
            elif alive and ident in self._ended:
                self._ended.remove(ident)
                self._ipam.container_started(ident)


def sockets_of(files: HostFiles) -> list[Path]:
    """Return the paths of the sockets of this host's podman and Docker."""
    return [Path(files.path(str(each))) for each in (PODMAN_SOCKET, DOCKER_SOCKET)]


def runs(sockets: Iterable[Path], ident: str) -> bool | None:
    """Return whether a container is running; None if the runtimes' responses leave that open."""
    responded = False
    for socket in filter(Path.exists, sockets):
        try:
            found = inspect_by_socket(socket, ident)
        except (NoResponseError, InspectError):
            return None  # the container may belong to this runtime
        responded = True
        if found is not None:
            state = found.get("State")
            return isinstance(state, dict) and bool(state.get("Pid"))
    return False if responded else None
