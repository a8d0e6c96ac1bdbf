"""Configures the network namespaces of Docker's containers, which Docker calls sandboxes.

In each namespace, the node serves DNS, adds alternative interface names, sets the interface's
protective sysctls, and announces its addresses. It also applies the container's *layout*: the
interfaces, routes and published ports that Docker cannot configure. An endpoint's *setup* is its
share of the layout. :mod:`weftnet.docker.layouts` defines *place*, *lead* and *displace*.

Before version 28, Docker creates the namespace only after its last call to the driver. A task
therefore polls for the namespace. That task works in parallel with Docker, which sets up its
resolver and the interfaces, and with the runtime, which prepares the container's program.

Ref: docs/protocol/docker.md#names, #routes.
"""

from __future__ import annotations

import errno
import logging
import socket
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Final

import anyio
import msgspec
from anyio.abc import TaskGroup
from msgspec.structs import replace

from weftnet.base.address_plan import AddressPlan
from weftnet.base.ip import Address, Family
from weftnet.base.log import kv
from weftnet.containers.host_access import HostAccess
from weftnet.containers.interfaces import logged
from weftnet.containers.records import Attachment
from weftnet.containers.runtimes.description import Description
from weftnet.containers.runtimes.events import Connected, Event, Notice
from weftnet.docker.endpoint_table import Endpoint, EndpointTable, Setup
from weftnet.docker.engine import Engine
from weftnet.docker.host_routes import HostRoutes
from weftnet.docker.layouts import Layout, described_setups, desired_layout
from weftnet.docker.messages import EndpointRequest, PortBinding
from weftnet.docker.placement import Inbound, apply_layout, has_gateway, is_up, retire, set_altnames
from weftnet.docker.ports import fixed_ports, is_fixed
from weftnet.linux.errors import NetnsError, NetnsGoneError
from weftnet.linux.netns import Netns
from weftnet.linux.policy_routing import replace_next_hops
from weftnet.linux.settings import forwarding, sysctl
from weftnet.nameserver.namespaces import NamespaceServers
from weftnet.networks.service import NetworkService

log = logging.getLogger(__name__)

#: Intervals between two checks whether an interface is up. The urgent interval applies if routes
#: or an alternative name must be added as soon as the interface is up.
_POLL_S, _URGENT_POLL_S = 0.025, 0.004
_WAIT_S: Final = 120.0
#: Maximum time for which the node delays a container's start while it waits for Docker's API.
_EARLY_S: Final = 2.0


class _Sandbox(msgspec.Struct):
    """A container's network namespace.

    - ``joined``: its endpoints, with their attachments.
    - ``routed``: the layout for which the routes were last set.
    """

    path: str
    joined: dict[Endpoint, Attachment] = {}
    routed: Layout = Layout()
    inbound: Inbound | None = None
    routing: anyio.Lock = msgspec.field(default_factory=anyio.Lock)


class Sandboxes:
    """The namespaces that have endpoints of the driver, by path.

    ``dns`` is None if the node serves no DNS.
    """

    def __init__(
        self,
        host: HostAccess,
        plan: AddressPlan,
        networks: NetworkService,
        table: EndpointTable,
        host_routes: HostRoutes,
        engine: Engine,
        dns: NamespaceServers | None,
        tasks: TaskGroup,
    ) -> None:
        self.host_routes = host_routes
        self._host = host
        self._desired = partial(desired_layout, plan=plan, networks=networks)
        self._table = table
        self._engine = engine
        self._dns = dns
        self._tasks = tasks
        self._by_path: dict[str, _Sandbox] = {}
        #: Whether Docker's API responds.
        self.is_connected = False

    def joined(self, path: str) -> Mapping[Endpoint, Attachment]:
        """Return the endpoints in a namespace, with their attachments."""
        return self._by_path[path].joined if path in self._by_path else {}

    def exists(self, path: str) -> bool:
        """Return whether Docker has created a namespace yet."""
        if (netns := self._open(path)) is not None:
            netns.close()
        return netns is not None

    async def restore(self, records: Mapping[Endpoint, Attachment]) -> None:
        """Resume serving these endpoints after the node has restarted.

        All endpoints are registered before any task runs. A layout that was computed from only
        some of them would lack routes that are in use.
        """
        for endpoint, record in records.items():
            self._enter(endpoint, record.netns, record)
        for endpoint, record in records.items():
            if self._dns is not None and endpoint.sandbox:
                with logged("cannot serve the names of a container"):
                    await self._dns.join(record.netns, record)

    async def join(self, endpoint: Endpoint, path: str, record: Attachment) -> None:
        """Serve an endpoint in a namespace. If the namespace exists, DNS works on return."""
        if self._enter(endpoint, path, record) and self._dns is not None:
            await self._dns.join(path, record)

    def _enter(self, endpoint: Endpoint, path: str, record: Attachment) -> bool:
        """Put an endpoint into a namespace, or update its attachment; return True if it is new."""
        if (is_new := endpoint not in self.joined(path)) and endpoint.sandbox:
            self.leave(endpoint)
        sandbox = self._by_path.setdefault(path, _Sandbox(path))
        endpoint.sandbox, sandbox.joined[endpoint] = path, record
        if endpoint.problem:
            self._soon(partial(self._repair, endpoint), sandbox)
        elif is_new:
            self._soon(partial(self._finish, endpoint), sandbox)
        return is_new

    async def place(self, endpoint: Endpoint) -> None:
        """Configure an interface that the node places. For any other interface, free its name.

        The name that Docker will give the interface may be another interface's alternative name.
        Nothing happens while the namespace is missing.

        Raises:
            WeftError: the kernel refused.
        """
        if (endpoint.awaits_placement or endpoint.is_ethwe) and endpoint.sandbox:
            await self._route(self._by_path[endpoint.sandbox])

    async def settle(self, endpoint: Endpoint, request: EndpointRequest) -> None:
        """Apply as much of an endpoint's setup as is possible now. A failure is only logged."""
        if (sandbox := self._by_path.get(endpoint.sandbox)) is None:
            return
        if not (endpoint.has_setup or any(each.needs_altname for each in sandbox.joined)):
            return
        with logged("cannot configure a container's interface before its start"):
            if endpoint.has_setup and endpoint.setup.leads is None and not endpoint.is_settled:
                endpoint.is_settled = True
                self._forward_early(endpoint, sandbox)
                if endpoint.setup.has_hop and self.is_connected and self.exists(sandbox.path):
                    await self._rank_early(endpoint, request)
            await self._route(sandbox)
            if any(each.setup.is_translated for each in sandbox.joined):
                await self.host_routes.apply_rules()

    async def retire(self, endpoint: Endpoint) -> None:
        """Handle Leave: stop serving an endpoint, and prepare its interface for removal."""
        sandbox, is_placed = self._by_path.get(endpoint.sandbox), endpoint.setup.placed
        self.leave(endpoint)
        if sandbox is not None and (is_placed or endpoint.needs_altname):
            async with sandbox.routing:
                if (netns := self._open(sandbox.path)) is not None:
                    with netns, logged("cannot take an interface out of a container"):
                        call = partial(retire, is_placed=is_placed)
                        await self._host.run(call, self._host.netlink, netns, endpoint.port)

    def leave(self, endpoint: Endpoint) -> None:
        """Stop serving an endpoint. Forget its namespace if no other endpoint is left in it."""
        had_setup, sandbox = endpoint.has_setup, self._by_path.get(endpoint.sandbox)
        self._table.configure(endpoint, Setup())
        endpoint.sandbox, endpoint.awaits_placement, endpoint.is_settled = "", False, False
        endpoint.problem = ""
        if sandbox is None:
            return
        del sandbox.joined[endpoint]
        if not sandbox.joined:
            del self._by_path[sandbox.path]
        if self._dns is not None:
            self._dns.leave(endpoint.port)
        if had_setup or sandbox.routed.veths:
            self._soon(self._reconcile, sandbox)

    async def reroute(self, endpoint: Endpoint, hops: Mapping[Address | None, Address]) -> None:
        """Apply an endpoint's setup, and replace next hops in the container's other routes.

        ``hops`` maps each old next hop to the new one. Raises WeftError.
        """
        if (sandbox := self._by_path.get(endpoint.sandbox)) is not None:
            await self._reconcile(sandbox)
            # Replace the next hops only after the container has started (its record then has a
            # namespace). During the start, Docker may add its own route at any moment.
            record = sandbox.joined.get(endpoint)
            if record is not None and record.netns and (netns := self._open(sandbox.path)):
                with netns:
                    await self._host.run(replace_next_hops, netns, hops)

    def describe(self, container: Description) -> None:
        """Update a container's setups from Docker's description of the container.

        A network of any driver may have taken over the default route and the published ports.
        """
        if (sandbox := self._by_path.get(container.network_settings.sandbox_key)) is None:
            return
        for endpoint, setup in described_setups(container, sandbox.joined):
            self._table.configure(endpoint, setup)
        if any(each.setup.has_hop for each in sandbox.joined):
            self._soon(self._reconcile, sandbox)

    def notify(self, notice: Notice) -> None:
        """Record whether Docker's API responds, as shown by the state of its event stream."""
        if not isinstance(notice, Event):
            self.is_connected = isinstance(notice, Connected)

    def networks_changed(self) -> None:
        """Update the layouts after a network's gateway or foreign addresses have changed."""
        for sandbox in self._by_path.values():
            if sandbox.routed.veths and sandbox.routed != self._desired(sandbox.joined):
                self._soon(self._reconcile, sandbox)

    def _soon(self, step: Callable[[_Sandbox], Awaitable[None]], sandbox: _Sandbox) -> None:
        endpoints = set(sandbox.joined)

        async def attempt() -> None:
            try:
                await step(sandbox)
            except Exception as err:  # noqa: BLE001  the next comparison with Docker repeats it
                if endpoints and endpoints <= sandbox.joined.keys():  # no endpoint has left since
                    reason = str(err) or "Docker has not set up its interface"
                    for each in endpoints:
                        each.problem = str(err) or each.problem or reason
                    fields = kv(netns=sandbox.path, err=reason)
                    log.warning("cannot configure a container's interface", extra=fields)

        self._tasks.start_soon(attempt)

    async def _finish(self, endpoint: Endpoint, sandbox: _Sandbox) -> None:
        """Wait until an interface is up; then add its routes, set its sysctls and announce it."""
        host, port = self._host, endpoint.port
        with anyio.fail_after(_WAIT_S):
            if not self.exists(sandbox.path):
                while endpoint in sandbox.joined and not self.exists(sandbox.path):
                    await self._pause(sandbox)
                # This is Docker before 28. It has reserved the ports by now, and might not call
                # the driver again.
                self._forward_early(endpoint, sandbox)
                if endpoint.setup.hop is not None:
                    self._soon(partial(self._await_gateway, endpoint), sandbox)
            await self.place(endpoint)
            while endpoint in sandbox.joined and not await host.run(is_up, host.netlink, port):
                await self._pause(sandbox)
            try:
                await self._route(sandbox)
                while endpoint.awaits_placement:  # until Docker's own interfaces are up
                    await self._pause(sandbox)
            finally:
                if endpoint in sandbox.joined and (netns := self._open(sandbox.path)) is not None:
                    with netns:
                        await host.run(host.attacher.finish, netns, port)
        await self._table.save()

    async def _repair(self, endpoint: Endpoint, sandbox: _Sandbox) -> None:
        """Repeat all work for an endpoint after a failure."""
        await self._finish(endpoint, sandbox)
        await self._reconcile(sandbox)
        endpoint.problem = ""

    async def _await_gateway(self, endpoint: Endpoint, sandbox: _Sandbox) -> None:
        """Wait for Docker's default route, and displace it to another table at once.

        Give up if the container finishes its start without such a route.
        """
        if (netns := self._open(sandbox.path)) is None:
            return
        with netns, anyio.move_on_after(_WAIT_S):
            while not await self._host.run(has_gateway, netns):
                if endpoint not in sandbox.joined or sandbox.joined[endpoint].netns:
                    return
                await self._pause(sandbox)
        await self._route(sandbox)

    async def _pause(self, sandbox: _Sandbox) -> None:
        is_urgent = any(each.has_setup or each.needs_altname for each in sandbox.joined)
        await anyio.sleep(_URGENT_POLL_S if is_urgent else _POLL_S)

    async def _rank_early(self, endpoint: Endpoint, request: EndpointRequest) -> None:
        """Let an endpoint lead if it ranks first in its container, which is still starting.

        All other cases are decided later, from Docker's description of the container.
        """
        with anyio.move_on_after(_EARLY_S):
            priority = await self._engine.priority_if_first(request.network, request.endpoint)
            setup = endpoint.setup
            if priority is not None and setup.offers_gateway(priority):
                self._table.configure(endpoint, replace(setup, leads=True))

    async def _reconcile(self, sandbox: _Sandbox) -> None:
        await self.host_routes.reconcile()
        await self._route(sandbox)
        await self._table.save()

    async def _route(self, sandbox: _Sandbox) -> None:
        """Configure a namespace's interfaces and routes, and the host's forwarded ports."""
        async with sandbox.routing:
            host, joined = self._host, self.joined(sandbox.path)
            named = [each.port for each in joined if each.needs_altname]
            if named and (netns := self._open(sandbox.path)):
                ethwe_ports = [each.port for each in joined if each.is_ethwe]
                with netns:
                    await host.run(set_altnames, host.netlink, netns, named, ethwe_ports)
            layout = self._desired(joined)
            if (layout.veths or sandbox.routed.veths) and (netns := self._open(sandbox.path)):
                unplaced = {each.port: each.options for each in joined if each.awaits_placement}
                with netns:
                    done = await host.run(apply_layout, host.netlink, netns, layout, unplaced)
                for endpoint in (each for each in joined if each.port in done.placed):
                    endpoint.awaits_placement = False
                if done.inbound is not None:
                    sandbox.inbound = done.inbound
                    self._forward(joined, done.inbound)
                for each in joined:
                    is_routing = done.inbound is not None and done.inbound.port == each.port
                    defaults = done.defaults if is_routing else frozenset()
                    self._table.configure(each, replace(each.setup, defaults=defaults))
                sandbox.routed = layout

    def _forward_early(self, endpoint: Endpoint, sandbox: _Sandbox) -> None:
        """Forward the ports that the user has chosen. Call it once Docker has reserved them."""
        setup = endpoint.setup
        if not (setup.ipv4 or setup.ipv6) or not setup.bindings or setup.leads is not None:
            return
        # Docker may be configured to bind ports to one address by default. That setting applies to
        # all ports, so it is enough to probe one.
        sample = next(
            (each for each in setup.bindings if is_fixed(each) and not each.host_ip), None
        )
        binds_everywhere = sample is not None and _is_bound_everywhere(sample)
        listed = fixed_ports(setup.bindings, binds_everywhere=binds_everywhere)
        self._table.configure(endpoint, setup.with_ports(listed))
        for veth in self._desired(sandbox.joined).veths if sandbox.inbound is None else ():
            if veth.hops:  # assume that this endpoint leads, until Docker's routes appear
                self._forward(sandbox.joined, Inbound(veth.port, frozenset({4, 6})))

    def _forward(self, endpoints: Iterable[Endpoint], inbound: Inbound) -> None:
        """Make the host translate published ports to the endpoint of ``inbound``, and no other."""
        routes_ipv6 = sysctl.read(forwarding.path_of(forwarding.FORWARDING[Family.IPV6])) == "1"
        for each in endpoints:
            setup, versions = each.setup, inbound.versions if each.port == inbound.port else ()
            # The proxy's target is read from Docker's default route. Keep the known address if the
            # container has deleted that route.
            proxied = inbound.proxied or (None if inbound.has_loopback else setup.proxied)
            setup = replace(
                setup,
                is_forwarded=6 in versions and routes_ipv6 and bool(setup.forwards),
                is_forwarded4=4 in versions and setup.ipv4 is not None,
                has_loopback=4 in versions and inbound.has_loopback,
                proxied=proxied if 4 in versions else None,
            )
            self._table.configure(each, setup)

    def _open(self, path: str) -> Netns | None:
        """Open a namespace. Return None if its file is missing, or is not mounted yet."""
        try:
            return self._host.files.netns(path)
        except NetnsGoneError, NetnsError:
            return None


def _is_bound_everywhere(binding: PortBinding) -> bool:
    """Return whether a host port is bound on all addresses, by probing an unusual loopback one."""
    kind = socket.SOCK_STREAM if binding.proto == socket.IPPROTO_TCP else socket.SOCK_DGRAM
    try:
        with socket.socket(socket.AF_INET, kind) as probe:
            probe.bind(("127.67.83.1", binding.host_port))
    except OSError as err:
        return err.errno == errno.EADDRINUSE
    return False
