"""The work inside a container's network namespace, which Docker calls its sandbox.

Before version 28, Docker creates the namespace only after its last call of the driver. So a task
waits for it, while Docker sets up its own resolver and the interfaces, and the runtime prepares the
program. Docker's work alone guarantees the network; this adds names, guards and announcements.

Source of truth: docs/protocol/docker.md#names.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Mapping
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
#: Time between two checks for the namespace or the interface, and for how long they are made.
_POLL_S: Final = 0.004
_FINISH_POLL_S: Final = 0.025
_WAIT_S: Final = 120.0
#: Files for one namespace: itself, its table, and two sockets that are each watched by another.
_FILES: Final = 6


class _Sandbox(msgspec.Struct):
    """A namespace, and the addresses of its endpoints by the names of their host ends."""

    ports: dict[str, tuple[Interface, ...]]
    scope: anyio.CancelScope
    #: Set when names are served, or never will be.
    served: anyio.Event
    dns: EmbeddedDns | None = None
    problem: str = ""


class Sandboxes:
    """The namespaces with endpoints of the driver, by their paths. ``open_dns`` None: no DNS."""

    def __init__(self, host: HostAccess, open_dns: OpenDns | None, tasks: TaskGroup) -> None:
        self._host = host
        self._open_dns = open_dns
        self._tasks = tasks
        self._by_path: dict[str, _Sandbox] = {}
        self._path_of: dict[str, str] = {}

    def __contains__(self, path: str) -> bool:
        return path in self._by_path

    async def join(self, path: str, record: Attachment) -> None:
        """Serve an endpoint in a namespace. If that exists, its names work when this returns."""
        port = record.host_ifname
        if self._path_of.get(port) == path:
            return
        self.leave(port)
        if (sandbox := self._by_path.get(path)) is None:
            sandbox = self._by_path[path] = _Sandbox({}, anyio.CancelScope(), anyio.Event())
            self._tasks.start_soon(self._serve, path, sandbox, record.addresses[0].ip.compressed)
        self._path_of[port] = path
        sandbox.ports[port] = record.addresses
        _set_subnets(sandbox)
        self._tasks.start_soon(self._finish, path, port)
        if self.exists(path):
            await sandbox.served.wait()

    def exists(self, path: str) -> bool:
        """Return whether Docker has created a namespace yet."""
        if (netns := self._open(path)) is not None:
            netns.close()
        return netns is not None

    def leave(self, port: str) -> None:
        """Stop serving the endpoint with this host end, and its namespace with the last one."""
        if (path := self._path_of.pop(port, None)) is not None:
            sandbox = self._by_path[path]
            del sandbox.ports[port]
            _set_subnets(sandbox)
            if not sandbox.ports:
                self._by_path.pop(path).scope.cancel()

    def keep_only(self, ports: Mapping[str, object]) -> None:
        """Leave for all endpoints but those with these host ends."""
        for port in self._path_of.keys() - ports.keys():
            self.leave(port)

    def warnings(self) -> list[NodeWarning]:
        """Return a warning if containers cannot resolve the names of other hosts."""
        return [
            NodeWarning(
                WarningCode.DOCKER_DNS,
                f"containers of Docker do not resolve names of other hosts: {sandbox.problem}",
                "on Linux before 5.12 or without nft_nat, run them with $(weft dns-args)",
            )
            for sandbox in self._by_path.values()
            if sandbox.problem
        ][:1]

    async def _serve(self, path: str, sandbox: _Sandbox, client: str) -> None:
        try:
            with sandbox.scope:
                if self._open_dns is not None:
                    await self._serve_names(path, sandbox, self._open_dns, client)
        except (WeftError, TimeoutError) as err:
            sandbox.problem = str(err) or f"{path} does not appear"
            log.warning("cannot serve DNS in a container", extra=kv(err=sandbox.problem))
        finally:
            sandbox.served.set()

    async def _serve_names(self, path: str, sandbox: _Sandbox, open_dns: OpenDns, at: str) -> None:
        if len(self._by_path) * _FILES > open_files.budget().attachments:
            raise ConfigError(f"the node has too many files open; {open_files.REMEDY}")
        async with self._entered(path) as netns:
            # not among the threads for attachments, since the container's program does not wait
            dns = sandbox.dns = await anyio.to_thread.run_sync(open_dns, netns, at)
            try:
                _set_subnets(sandbox)
                sandbox.served.set()
                await dns.run()
            finally:
                with anyio.CancelScope(shield=True):
                    await self._host.run(dns.close)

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

    @contextlib.asynccontextmanager
    async def _entered(self, path: str) -> AsyncIterator[Netns]:
        with anyio.fail_after(_WAIT_S):
            while (netns := self._open(path)) is None:  # noqa: ASYNC110 - a mount has no event
                await anyio.sleep(_POLL_S)
        with netns:
            netns.refuse_own()
            yield netns

    def _open(self, path: str) -> Netns | None:
        """Open a namespace; None while its path is missing, or a file without the mount."""
        try:
            return self._host.files.netns(path)
        except (NetnsGoneError, NetnsError):
            return None


def _set_subnets(sandbox: _Sandbox) -> None:
    if sandbox.dns is not None:
        subnets = [each.network for addresses in sandbox.ports.values() for each in addresses]
        sandbox.dns.responder.set_subnets(subnets)
