"""The node's Docker driver: this module connects the driver's parts and opens its sockets.

The driver starts as soon as ``/run/docker`` or Docker's API socket exists. On a host without
Docker, it creates no sockets.
"""

from __future__ import annotations

import contextlib
import logging
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import anyio
from anyio.abc import TaskGroup, TaskStatus

from weftnet.base.errors import ConfigError, WeftError
from weftnet.base.log import kv
from weftnet.base.node_container import in_container
from weftnet.containers.interfaces import logged
from weftnet.containers.records import Attachment
from weftnet.containers.runtimes.names import DOCKER_SOCKET
from weftnet.containers.runtimes.path_watch import PathWatch
from weftnet.containers.service import ContainerService
from weftnet.contract.docker import DriverView
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.docker.default_pools import reserved_subnets
from weftnet.docker.endpoint_table import EndpointTable
from weftnet.docker.endpoints import Endpoints, is_endpoint
from weftnet.docker.engine import Engine
from weftnet.docker.host_routes import HostRoutes
from weftnet.docker.messages import DRIVERS
from weftnet.docker.network_ids import Networks
from weftnet.docker.pools import Pools
from weftnet.docker.sandboxes import Sandboxes
from weftnet.host.service import HostService
from weftnet.ipam.service import IpamService
from weftnet.linux.unix_sockets import listen_unix
from weftnet.nameserver.service import NameService
from weftnet.networks.service import NetworkService
from weftnet.state.store import StateStore

if TYPE_CHECKING:
    from weftnet.api.server import ApiServer
    from weftnet.docker.sync import EngineSync

log = logging.getLogger(__name__)


#: Where Docker searches for the sockets of drivers.
PLUGINS: Final = "/run/docker/plugins"
_LISTEN_AGAIN_S: Final = 2.0
_STOP_S: Final = 3


class DockerDriver:
    """The driver that attaches Docker's endpoints to the node's own bridge."""

    def __init__(
        self,
        containers: ContainerService,
        ipam: IpamService,
        state: StateStore,
        networks: NetworkService,
        host: HostService,
        *,
        adopts: bool,
    ) -> None:
        self._host = host
        # Create the table before the host writes its first packet filter rules. Otherwise those
        # rules would lack the published ports that the table restores.
        self._table = EndpointTable(state, partial(containers.set_published, source="docker"))
        self._routes = HostRoutes(host, self._table)
        self._containers = containers
        files = containers.attachments.host.files
        self._engine = Engine(Path(files.path(str(DOCKER_SOCKET))))
        self._networks = Networks(
            state,
            ipam,
            networks,
            self._engine,
            adopts=adopts,
            reserved=partial(reserved_subnets, files),
            take_subnets=host.addresses.take_subnets,
        )
        self.pools = Pools(ipam, self._networks, self._table, self._engine)
        self._plugins = Path(files.path(PLUGINS))
        self._server: ApiServer | None = None
        self._socket_files = contextlib.ExitStack()
        self._stopped = anyio.Event()
        self._sync: EngineSync | None = None
        self._listen_failure: NodeWarning | None = None
        # The host's first accept rules must already exclude Docker's published ports. Otherwise
        # these ports would bypass the operator's rules until the driver runs.
        if self._has_docker():
            host.filter.expect_dockers_ports()

    async def run(self, names: NameService | None, *, task_status: TaskStatus[None]) -> None:
        """Serve Docker until cancelled. ``names`` is None if the node serves no DNS.

        On a host with Docker, the task reports its start when the driver is ready for calls.
        """
        if not self._has_docker():
            task_status.started()
            task_status = anyio.TASK_STATUS_IGNORED
            await self._wait_for_docker()
        self._host.filter.expect_dockers_ports()  # Docker may have appeared since the node's start
        with contextlib.ExitStack() as held:
            while (sockets := self._try_sockets(held)) is None:
                task_status.started()
                task_status = anyio.TASK_STATUS_IGNORED
                await anyio.sleep(_LISTEN_AGAIN_S)
            async with anyio.create_task_group() as tasks:
                self._server = await self._start(names, tasks)
                task_status.started()
                await self._server.serve(sockets)
                self._stopped.set()

    async def drain(self) -> None:
        """Accept no more calls, and wait briefly for those in progress."""
        if self._server is not None:
            # Remove the sockets' files first, so that no call is left in a backlog. An old Docker
            # would repeat that call without its body. Docker now waits for the next run's sockets.
            self._socket_files.close()
            self._server.stop()
            with anyio.move_on_after(_STOP_S):
                await self._stopped.wait()

    def view(self) -> DriverView | None:
        """Return the state of the driver; None on a host without Docker."""
        if self._sync is None and self._listen_failure is None:
            return None
        connected = self._sync is not None and self._sync.is_connected
        return DriverView(self._sync is not None, connected, self._networks.names())

    def network_name(self, record: Attachment) -> str:
        """Return the name of an attachment's network, whether or not Docker has created it."""
        if is_endpoint(record):
            return self._networks.get(record.network.partition(":")[2]).name
        return record.network

    def is_unique(self, record: Attachment) -> bool:
        """Return whether an attachment belongs to a Docker container that is not a replica.

        A replica is a container with a label that allows containers on other hosts to have the
        same names.
        """
        return self._table.is_unique(record)

    def warnings(self) -> Iterator[NodeWarning]:
        """Yield why the driver does not run, or what is wrong with its networks and containers."""
        if self._listen_failure is not None:
            yield self._listen_failure
        if self._sync is not None:
            yield from self._sync.warnings()
        yield from self._networks.warnings()

    async def remove_networks(self) -> None:
        """Remove the driver's networks from Docker. Raises ConfigError if Docker refuses."""
        if self._sync is not None:
            try:
                await self._sync.remove_networks()
            except WeftError as err:
                raise ConfigError(f"Docker's networks were not removed: {err}") from err

    async def remove_network(self, name: str) -> None:
        """Remove a network from Docker and this host. Do nothing if Docker has no such network.

        Raises:
            ConfigError: containers use the network, or Docker refuses or does not respond.
        """
        if self._sync is not None:
            try:
                await self._sync.remove_network(name)
            except WeftError as err:
                raise ConfigError(f'the Docker network "{name}" was not removed: {err}') from err

    def _has_docker(self) -> bool:
        return self._plugins.parent.exists() or self._engine.socket.exists()

    async def _wait_for_docker(self) -> None:
        with contextlib.closing(PathWatch()) as watch:
            while True:
                watch.watch([self._plugins.parent, self._engine.socket])
                if self._has_docker():
                    return
                await watch.wait()

    def _try_sockets(self, held: contextlib.ExitStack) -> list[socket.socket] | None:
        """Listen on all of the driver's sockets. If one fails, set a warning and return None."""
        try:
            sockets = [self._listen(name, held) for name in DRIVERS]
        except ConfigError as err:
            held.close()
            if self._listen_failure is None:
                log.warning("cannot start the Docker driver", extra=kv(err=err))
            self._listen_failure = NodeWarning(
                WarningCode.DOCKER_DRIVER,
                f"the Docker driver does not run: {err}",
                "correct that, or give the node --no-docker-plugin",
            )
            return None
        self._listen_failure = None
        return sockets

    def _listen(self, name: str, held: contextlib.ExitStack) -> socket.socket:
        listener = listen_unix(self._plugins / f"{name}.sock", 0o600, name, "another driver")
        held.callback(listener.socket.close)
        held.enter_context(self._socket_files).callback(listener.remove)
        # If the node runs in a container, dockerd starts it. A socket file that outlived the node
        # would make dockerd wait for the driver before it starts that container.
        if in_container():
            listener.tie_to_process()
        return listener.socket

    async def _start(self, names: NameService | None, tasks: TaskGroup) -> ApiServer:
        from weftnet.api.server import ApiServer
        from weftnet.docker.app import build_app
        from weftnet.docker.sync import EngineSync

        containers, pools = self._containers, self.pools
        attachments, liveness = containers.attachments, containers.liveness
        registry = attachments.registry
        dns = None if names is None else names.namespaces
        plan, networks = pools.addresses.plan, self._networks.service
        table, on_bridge = self._table, self._host.addresses
        sandboxes = Sandboxes(
            attachments.host, plan, networks, table, self._routes, self._engine, dns, tasks
        )
        endpoints = Endpoints(containers, pools, self._networks, table, sandboxes, on_bridge, tasks)
        sync = EngineSync(self._engine, registry, liveness, pools, endpoints, names, tasks)
        self._sync = sync
        pools.restore_leases(registry.has_ident)
        await endpoints.restore()
        with logged("cannot restore the routes to Docker's containers"):
            await self._routes.reconcile()
        registry.watch(endpoints.keep_only)
        on_bridge.networks.followers.append(sync.host_moved)
        networks.changed.connect(sandboxes.networks_changed)
        liveness.events.subscribe(self._engine.socket, sandboxes.notify)
        liveness.events.subscribe(self._engine.socket, sync.notify)
        tasks.start_soon(sync.run)
        return ApiServer(build_app(pools, self._networks, endpoints))
