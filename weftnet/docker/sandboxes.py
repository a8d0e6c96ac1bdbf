"""The work inside a container's network namespace, which Docker calls its sandbox.

Before version 28, Docker creates the namespace only after its last call of the driver. So a task
waits for it, while Docker sets up its own resolver and the interfaces, and the runtime prepares the
program. This adds names, guards and announcements, and applies the container's layout
(:mod:`weftnet.docker.layouts`).

Source of truth: docs/protocol/docker.md#names, #routes.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

import anyio
import msgspec
from anyio.abc import TaskGroup

from weftnet.base.errors import WeftError
from weftnet.base.log import kv
from weftnet.containers.host_access import HostAccess
from weftnet.containers.interfaces import logged
from weftnet.containers.records import Attachment
from weftnet.containers.runtimes.events import Connected, Event, Notice
from weftnet.docker.duties import Duty
from weftnet.docker.layouts import Layouts
from weftnet.docker.messages import EndpointRequest
from weftnet.docker.placement import is_up
from weftnet.docker.routes import Layout
from weftnet.linux.errors import NetnsError, NetnsGoneError
from weftnet.linux.netns import Netns
from weftnet.nameserver.namespaces import NamespaceServers

log = logging.getLogger(__name__)

#: Time between two checks for an interface: usually, and if routes wait for it.
_POLL_S, _URGENT_POLL_S = 0.025, 0.004
_WAIT_S: Final = 120.0


class _Sandbox(msgspec.Struct):
    """A namespace, its endpoints by their host ends, and the layouts of its routes and table."""

    path: str
    records: dict[str, Attachment] = {}
    container: str = ""
    settled: set[str] = set()
    routed: Layout = Layout()
    redirected: Layout = Layout()
    routing: anyio.Lock = msgspec.field(default_factory=anyio.Lock)
    redirecting: anyio.Lock = msgspec.field(default_factory=anyio.Lock)
    inspecting: anyio.Lock = msgspec.field(default_factory=anyio.Lock)


class Sandboxes:
    """The namespaces with endpoints of the driver, by their paths. ``dns`` is None without DNS."""

    def __init__(
        self, host: HostAccess, dns: NamespaceServers | None, layouts: Layouts, tasks: TaskGroup
    ) -> None:
        self.layouts = layouts
        #: Set once the endpoints from before the node's start have joined; until then, a layout
        #: would lack routes that are in use.
        self.restored = anyio.Event()
        self._duties = layouts.duties
        self._host = host
        self._dns = dns
        self._tasks = tasks
        self._by_path: dict[str, _Sandbox] = {}
        self._by_port: dict[str, _Sandbox] = {}
        self._is_connected = False

    def records(self, path: str) -> Mapping[str, Attachment]:
        """Return the endpoints in a namespace, by their host ends."""
        return self._by_path[path].records if path in self._by_path else {}

    def exists(self, path: str) -> bool:
        """Return whether Docker has created a namespace yet."""
        if (netns := self._open(path)) is not None:
            netns.close()
        return netns is not None

    async def join(self, path: str, record: Attachment) -> None:
        """Serve an endpoint in a namespace. If that exists, its names work when this returns."""
        port = record.host_ifname
        is_new = port not in self.records(path)
        if is_new and port in self._by_port:
            self.leave(port)
        sandbox = self._by_port[port] = self._by_path.setdefault(path, _Sandbox(path))
        sandbox.records[port] = record
        if record.netns:  # until then the record has the endpoint's ID
            sandbox.container = record.container
            self._inspect_soon(sandbox)
        if is_new:
            self._soon(self._finish, sandbox, port)
            if self._dns is not None:
                await self._dns.join(path, record)

    async def place(self, port: str) -> None:
        """Configure an interface now, if that is up to the node and its namespace exists.

        Raises:
            WeftError: the kernel refused.
        """
        if port in self.layouts.unplaced and port in self._by_port:
            await self._route(self._by_port[port])

    async def settle(self, port: str, request: EndpointRequest) -> None:
        """Apply an endpoint's duty now, as far as its namespace exists; a failure is logged."""
        if (sandbox := self._by_port.get(port)) is None or port not in self._duties:
            return
        with logged("cannot configure a container's interface before its start"):
            if (duty := self._duties.get(port)).leads is None and port not in sandbox.settled:
                sandbox.settled.add(port)
                self.layouts.forward_early(port, sandbox.records)
                if duty.has_hop and self._is_connected and self.exists(sandbox.path):
                    await self.layouts.rank_early(port, request)
            await self._route(sandbox)
            await self._redirect(sandbox)
            if self._duties.get(port).is_forwarded:
                await self.layouts.host_routes.apply_rules()

    def leave(self, port: str) -> None:
        """Stop serving the endpoint with this host end, and its namespace with the last one."""
        had_duty = port in self._duties
        self._duties.put(port, Duty())
        self.layouts.unplaced.pop(port, None)
        if (sandbox := self._by_port.pop(port, None)) is None:
            return
        del sandbox.records[port]
        sandbox.settled.discard(port)
        if not sandbox.records:
            del self._by_path[sandbox.path]
        if self._dns is not None:
            self._dns.leave(port)
        if had_duty or sandbox.routed.legs:
            self._soon(self._reconcile, sandbox)

    def keep_only(self, ports: Mapping[str, object]) -> None:
        """Leave for all endpoints but those with these host ends."""
        for port in {*self._by_port, *self._duties.ports()} - ports.keys():
            self.leave(port)

    def notify(self, notice: Notice) -> None:
        """Handle an event of Docker: a network of any driver may take over a container's ports."""
        if not isinstance(notice, Event):
            self._is_connected = isinstance(notice, Connected)
        elif notice.type == "network" and (container := notice.attributes.get("container")):
            for sandbox in self._by_path.values():
                if sandbox.container == container:
                    self._inspect_soon(sandbox)

    def networks_changed(self) -> None:
        """Follow a change of gateways or outsiders."""
        for sandbox in self._by_path.values():
            if sandbox.routed.legs and sandbox.routed != self.layouts.desired(sandbox.records):
                self._soon(self._reconcile, sandbox)

    def _soon(self, step: Callable[..., Awaitable[None]], sandbox: _Sandbox, *args: str) -> None:
        ports = set(sandbox.records)

        async def attempt() -> None:
            await self.restored.wait()
            try:
                await step(sandbox, *args)
            except (WeftError, TimeoutError) as err:
                if ports and ports <= sandbox.records.keys():  # not overtaken by a Leave
                    fields = kv(netns=sandbox.path, err=str(err) or "Docker has not set it up")
                    log.warning("cannot configure a container's interface", extra=fields)

        self._tasks.start_soon(attempt)

    def _inspect_soon(self, sandbox: _Sandbox) -> None:
        if self._is_connected and any(self._duties.get(port).has_hop for port in sandbox.records):
            self._soon(self._inspect, sandbox)

    async def _inspect(self, sandbox: _Sandbox) -> None:
        async with sandbox.inspecting:
            await self.layouts.inspect(sandbox.container)
        await self._reconcile(sandbox)

    async def _finish(self, sandbox: _Sandbox, port: str) -> None:
        """Route, guard and announce an interface once it is up."""
        host = self._host
        with anyio.fail_after(_WAIT_S):
            if not self.exists(sandbox.path):
                while port in sandbox.records and not self.exists(sandbox.path):
                    await self._pause(sandbox)
                # such a Docker has reserved the ports by now, and may not call the driver again
                self.layouts.forward_early(port, sandbox.records)
            if port in self._duties:
                self._soon(self._redirect, sandbox)
            await self.place(port)
            while port in sandbox.records and not await host.run(is_up, host.netlink, port):
                await self._pause(sandbox)
            try:
                await self._route(sandbox)
                while port in self.layouts.unplaced:  # until Docker's own interfaces are up
                    await self._pause(sandbox)
            finally:
                if port in sandbox.records and (netns := self._open(sandbox.path)) is not None:
                    with netns:
                        await host.run(host.attacher.finish, netns, port)
        await self._redirect(sandbox)
        await self._duties.save()

    async def _pause(self, sandbox: _Sandbox) -> None:
        is_urgent = any(port in self._duties for port in sandbox.records)
        await anyio.sleep(_URGENT_POLL_S if is_urgent else _POLL_S)

    async def _reconcile(self, sandbox: _Sandbox) -> None:
        await self.layouts.host_routes.reconcile()
        await self._route(sandbox)
        await self._redirect(sandbox)
        await self._duties.save()

    async def _route(self, sandbox: _Sandbox) -> None:
        async with sandbox.routing:
            layout = self.layouts.desired(self.records(sandbox.path))
            if (layout.legs or sandbox.routed.legs) and (netns := self._open(sandbox.path)):
                with netns:
                    await self.layouts.apply(netns, layout)
                sandbox.routed = layout

    async def _redirect(self, sandbox: _Sandbox) -> None:
        async with sandbox.redirecting:
            whole = self.layouts.desired(self.records(sandbox.path))
            layout = Layout((), whole.ports, whole.targets if whole.ports else ())
            if layout != sandbox.redirected and (netns := self._open(sandbox.path)):
                with netns:
                    netns.refuse_own()
                    await self.layouts.redirect(netns, layout)
                sandbox.redirected = layout

    def _open(self, path: str) -> Netns | None:
        """Open a namespace; None while its path is missing, or a file without the mount."""
        try:
            return self._host.files.netns(path)
        except (NetnsGoneError, NetnsError):
            return None
