"""The work inside a container's network namespace, which Docker calls its sandbox.

Before version 28, Docker creates the namespace only after its last call of the driver. So a task
waits for it, while Docker sets up its own resolver and the interfaces, and the runtime prepares the
program. Docker's work alone guarantees the network; this adds names, guards and announcements.

Source of truth: docs/protocol/docker.md#names.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final

import anyio
import anyio.to_thread
from anyio.abc import TaskGroup

from weftnet.base.errors import WeftError
from weftnet.base.log import kv
from weftnet.containers.host_access import HostAccess
from weftnet.containers.records import Attachment
from weftnet.linux.errors import NetnsError, NetnsGoneError
from weftnet.linux.netns import Netns
from weftnet.nameserver.namespaces import NamespaceServers

log = logging.getLogger(__name__)

#: Time between two checks for the interface, and for how long they are made.
_FINISH_POLL_S: Final = 0.025
_WAIT_S: Final = 120.0


class Sandboxes:
    """The namespaces with endpoints of the driver, by their paths. ``dns`` is None without DNS."""

    def __init__(self, host: HostAccess, dns: NamespaceServers | None, tasks: TaskGroup) -> None:
        self._host = host
        self._dns = dns
        self._tasks = tasks
        self._by_path: dict[str, set[str]] = {}
        self._path_of: dict[str, str] = {}

    def __contains__(self, path: str) -> bool:
        return path in self._by_path

    async def join(self, path: str, record: Attachment) -> None:
        """Serve an endpoint in a namespace. If that exists, its names work when this returns."""
        port = record.host_ifname
        if self._path_of.get(port) == path:
            return
        self.leave(port)
        self._path_of[port] = path
        self._by_path.setdefault(path, set()).add(port)
        self._tasks.start_soon(self._finish, path, port)
        if self._dns is not None:
            await self._dns.join(path, record)

    def exists(self, path: str) -> bool:
        """Return whether Docker has created a namespace yet."""
        if (netns := self._open(path)) is not None:
            netns.close()
        return netns is not None

    def leave(self, port: str) -> None:
        """Stop serving the endpoint with this host end, and its namespace with the last one."""
        if (path := self._path_of.pop(port, None)) is not None:
            self._by_path[path].remove(port)
            if not self._by_path[path]:
                del self._by_path[path]
            if self._dns is not None:
                self._dns.leave(port)

    def keep_only(self, ports: Mapping[str, object]) -> None:
        """Leave for all endpoints but those with these host ends."""
        for port in self._path_of.keys() - ports.keys():
            self.leave(port)

    async def _finish(self, path: str, port: str) -> None:
        """Guard and announce an interface once Docker has set it up."""
        try:
            with anyio.fail_after(_WAIT_S):
                while self._path_of.get(port) == path:
                    if await self._try_finish(path, port):
                        return
                    await anyio.sleep(_FINISH_POLL_S)
        except (WeftError, TimeoutError) as err:
            if self._path_of.get(port) == path:
                fields = kv(ifname=port, err=str(err) or "Docker has not set it up")
                log.warning("cannot announce a container's interface", extra=fields)

    async def _try_finish(self, path: str, port: str) -> bool:
        if (netns := self._open(path)) is None:
            return False
        with netns:
            return await self._host.run(self._host.attacher.finish, netns, port)

    def _open(self, path: str) -> Netns | None:
        """Open a namespace; None while its path is missing, or a file without the mount."""
        try:
            return self._host.files.netns(path)
        except (NetnsGoneError, NetnsError):
            return None
