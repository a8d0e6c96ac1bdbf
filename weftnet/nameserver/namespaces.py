"""The DNS servers inside containers, one for each network namespace.

Before version 28, Docker creates the namespace only after its last call of the driver, so a task
waits for it.

Source of truth: docs/protocol/docker.md#names.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

import anyio
import anyio.to_thread
import msgspec
from anyio.abc import TaskGroup

from weftnet.base.errors import ConfigError, WeftError
from weftnet.base.ip import Interface
from weftnet.base.log import kv
from weftnet.containers.host_access import HostAccess
from weftnet.containers.records import Attachment
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.linux import open_files
from weftnet.linux.errors import NetnsError, NetnsGoneError
from weftnet.linux.netns import Netns
from weftnet.nameserver.embedded import EmbeddedDns

log = logging.getLogger(__name__)

#: Opens a DNS server in a namespace, for the client with this name.
OpenDns = Callable[[Netns, str], EmbeddedDns]
#: Time between two checks for the namespace, and for how long they are made.
_POLL_S: Final = 0.004
_WAIT_S: Final = 120.0
#: Files for one namespace: itself, its table, and two sockets that are each watched by another.
_FILES: Final = 6


class _Namespace(msgspec.Struct):
    """A namespace, and the addresses of its interfaces by the names of their host ends."""

    ports: dict[str, tuple[Interface, ...]]
    scope: anyio.CancelScope
    #: Set when names are served, or never will be.
    served: anyio.Event
    dns: EmbeddedDns | None = None
    problem: str = ""


class NamespaceServers:
    """The servers, by the paths of their namespaces."""

    def __init__(self, host: HostAccess, open_dns: OpenDns, tasks: TaskGroup) -> None:
        self._host = host
        self._open_dns = open_dns
        self._tasks = tasks
        self._by_path: dict[str, _Namespace] = {}
        self._path_of: dict[str, str] = {}

    async def join(self, path: str, record: Attachment) -> None:
        """Serve an interface in a namespace. If that exists, its names work when this returns."""
        port = record.host_ifname
        if self._path_of.get(port) == path:
            return
        self.leave(port)
        if (space := self._by_path.get(path)) is None:
            space = self._by_path[path] = _Namespace({}, anyio.CancelScope(), anyio.Event())
            self._tasks.start_soon(self._serve, path, space, record.addresses[0].ip.compressed)
        self._path_of[port] = path
        space.ports[port] = record.addresses
        _set_subnets(space)
        if (netns := self._open(path)) is not None:
            netns.close()
            await space.served.wait()

    def leave(self, port: str) -> None:
        """Stop serving the interface with this host end, and its namespace with the last one."""
        if (path := self._path_of.pop(port, None)) is not None:
            space = self._by_path[path]
            del space.ports[port]
            _set_subnets(space)
            if not space.ports:
                self._by_path.pop(path).scope.cancel()

    def warnings(self) -> list[NodeWarning]:
        """Return a warning if containers cannot resolve the names of other hosts."""
        return [
            NodeWarning(
                WarningCode.DOCKER_DNS,
                f"containers of Docker do not resolve names of other hosts: {space.problem}",
                "on Linux before 5.12 or without nft_nat, run them with $(weft dns-args)",
            )
            for space in self._by_path.values()
            if space.problem
        ][:1]

    async def _serve(self, path: str, space: _Namespace, client: str) -> None:
        try:
            with space.scope:
                await self._serve_names(path, space, client)
        except (WeftError, TimeoutError) as err:
            space.problem = str(err) or f"{path} does not appear"
            log.warning("cannot serve DNS in a container", extra=kv(err=space.problem))
        finally:
            space.served.set()

    async def _serve_names(self, path: str, space: _Namespace, client: str) -> None:
        if len(self._by_path) * _FILES > open_files.budget().attachments:
            raise ConfigError(f"the node has too many files open; {open_files.REMEDY}")
        with anyio.fail_after(_WAIT_S):
            while (netns := self._open(path)) is None:  # noqa: ASYNC110 - a mount has no event
                await anyio.sleep(_POLL_S)
        with netns:
            netns.refuse_own()
            # not among the threads for attachments, since the container's program does not wait
            dns = space.dns = await anyio.to_thread.run_sync(self._open_dns, netns, client)
            try:
                _set_subnets(space)
                space.served.set()
                await dns.run()
            finally:
                with anyio.CancelScope(shield=True):
                    await self._host.run(dns.close)

    def _open(self, path: str) -> Netns | None:
        """Open a namespace; None while its path is missing, or a file without the mount."""
        try:
            return self._host.files.netns(path)
        except (NetnsGoneError, NetnsError):
            return None


def _set_subnets(space: _Namespace) -> None:
    if space.dns is not None:
        subnets = [each.network for addresses in space.ports.values() for each in addresses]
        space.dns.responder.set_subnets(subnets)
