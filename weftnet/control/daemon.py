"""The control process: it serves the node's membership to one router and over the HTTP API.

Order of the start: signals are caught → options, password and state are read → sockets are bound →
the API serves → membership begins → READY. Every mistake in what the user gave is found before
READY and ends the process with one line. Membership is the mesh
(:mod:`control.membership.mesh_service`) or a peers file
(:mod:`control.membership.static_service`); the other parts of a node are in :mod:`control.wiring`.

SIGHUP rereads the peers file, SIGTERM and SIGINT stop. Next to the usual notifications the variable
X_WEFT_ROUTER says "ready" or "gone", by which the supervisor learns of the router.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

import anyio
import anyio.to_thread
from anyio.abc import SocketListener, TaskGroup
from msgspec.structs import replace

from weftnet.base.errors import WeftError
from weftnet.base.ipc import RouterReport
from weftnet.base.sdnotify import Notifier
from weftnet.base.version import VERSION
from weftnet.cni.codes import Code
from weftnet.cni.request import Problem
from weftnet.cni.service import CNI_SOCKET, CniService, CniSettings
from weftnet.control.adopt.clean_up import clean_up
from weftnet.control.api.app import Tenants, build_app, build_metrics_app, build_status_app
from weftnet.control.api.attach import ContainerHost
from weftnet.control.api.server import ApiServer
from weftnet.control.cni_readiness import cni_problem
from weftnet.control.http_addr import listen_all, parse_group
from weftnet.control.membership.mesh_service import MeshService
from weftnet.control.node import NodeView
from weftnet.control.options.node import ControlOptions
from weftnet.control.router_link.link import LinkServer, RouterUnavailableError
from weftnet.control.run_lock import RunLock
from weftnet.control.wiring import Parts, enforces, filters
from weftnet.host.status import HostView
from weftnet.ipam.node_addresses import owned_by
from weftnet.linux.packet_filter.conntrack import forget_flows
from weftnet.linux.unix_sockets import listen_unix

if TYPE_CHECKING:
    from weftnet.control.kube.policy import PolicyPart
    from weftnet.control.kube.service import KubeService

ROUTER_VARIABLE: Final = "X_WEFT_ROUTER"
_STOP_S: Final = 3


async def run(options: ControlOptions) -> None:
    """Serve until SIGTERM or SIGINT.

    Raises:
        ConfigError: an option, the state or the peers file is wrong, or a socket is taken.
    """
    try:
        await _run(options)
    except BaseExceptionGroup as group:
        ours, others = group.split(WeftError)
        if ours is None or others is not None:
            raise
        raise _first(ours) from None


async def _run(options: ControlOptions) -> None:
    with (
        anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals,
        contextlib.ExitStack() as held,
    ):
        parts = Parts.of(options, held)
        daemon = _Daemon(options, parts)
        link_socket = _link_socket(options, held)
        servers = _servers(options, daemon, held)
        listener = await SocketListener.from_socket(link_socket)
        async with anyio.create_task_group() as tasks:
            await tasks.start(daemon.link.serve, listener)
            await parts.start(tasks)
            if daemon.policy is not None:
                await tasks.start(daemon.policy.run)
            tasks.start_soon(daemon.replace_weave_net)
            if parts.containers is not None:
                tasks.start_soon(parts.containers.mtus.run, daemon.container_mtu)
            await _start_cni(options, daemon, held, tasks)
            api_done = anyio.Event()
            tasks.start_soon(_serve_api, servers, api_done)
            await tasks.start(daemon.service.run)
            if daemon.kube is not None:
                tasks.start_soon(daemon.kube.run)
            daemon.announce()
            async for signum in signals:
                if signum != signal.SIGHUP:
                    break
                daemon.reload()
            daemon.notifier.stopping()
            if daemon.ipam is not None:
                daemon.ipam.end()
            for server, _ in servers:
                server.stop()
            with anyio.move_on_after(_STOP_S):
                await api_done.wait()
            tasks.cancel_scope.cancel()
        if daemon.link.core.ready is None:  # weft launch stops the router first
            await anyio.to_thread.run_sync(forget_flows, options.port)
        daemon.service.stopped()


async def _start_cni(
    options: ControlOptions, daemon: _Daemon, held: contextlib.ExitStack, tasks: TaskGroup
) -> None:
    """Serve the socket for container runtimes' plugins; with a peers file there is none."""
    parts = daemon.parts
    if parts.containers is None or parts.exposure is None or parts.records is None:
        return
    settings = CniSettings(
        options.control_socket.with_name(CNI_SOCKET), Path(options.db_prefix).parent
    )
    await tasks.start(parts.exposure.run)
    cni = CniService(
        settings,
        parts.containers.attachments,
        parts.records,
        parts.exposure,
        daemon.cni_problem,
        None if daemon.kube is None else daemon.kube.pod_mtu,
        None if daemon.names is None else daemon.names.cni_settings,
        None if daemon.policy is None else daemon.policy.admit,
    )
    held.callback(cni.close)
    await tasks.start(cni.run)


def _servers(
    options: ControlOptions, daemon: _Daemon, held: contextlib.ExitStack
) -> list[tuple[ApiServer, list[socket.socket]]]:
    """Make the servers of the API and of the status and metrics pages, each with its sockets."""
    tenants = Tenants(
        commands=daemon.service.commands,
        ipam=daemon.ipam,
        tracker="no-masq-local" if options.no_masq_local else "",
        containers=_container_host(options, daemon),
        host=daemon.host,
        names=daemon.names,
        policy=None if daemon.policy is None else daemon.policy.service,
    )
    group = parse_group(options.http_group)
    sockets = listen_all(options.http_addr, held, group=group)
    found = [(build_app(daemon.observe, tenants, group), sockets)]
    for option, text, build in (
        ("--status-addr", options.status_addr, build_status_app),
        ("--metrics-addr", options.metrics_addr, build_metrics_app),
    ):
        sockets = listen_all(text, held, option, anywhere=True)
        found.append((build(daemon.observe), sockets))
    return [(ApiServer(app), sockets) for app, sockets in found if sockets]


def _container_host(options: ControlOptions, daemon: _Daemon) -> ContainerHost | None:
    if daemon.containers is None:
        return None
    ipam = daemon.ipam
    return ContainerHost(
        daemon.containers.attachments,
        options.bridge,
        owned=None if ipam is None else lambda: owned_by(ipam),
    )


async def _serve_api(
    servers: list[tuple[ApiServer, list[socket.socket]]], done: anyio.Event
) -> None:
    try:
        async with anyio.create_task_group() as tasks:
            for server, sockets in servers:
                tasks.start_soon(server.serve, sockets)
    finally:
        done.set()


def _link_socket(options: ControlOptions, sockets: contextlib.ExitStack) -> socket.socket:
    listener = listen_unix(options.control_socket, 0o600, "--control-socket", "control")
    sockets.callback(listener.socket.close)
    sockets.callback(listener.remove)
    RunLock(options.control_socket).mark()
    return listener.socket


class _Daemon:
    """The state that the signal handling and the API share."""

    def __init__(self, options: ControlOptions, parts: Parts) -> None:
        self._options = options
        service = self.service = parts.service
        self.ipam = parts.ipam
        self.containers = parts.containers
        self.host = parts.host
        self.parts = parts
        self.names = parts.names
        self.kube: KubeService | None = None
        self.policy: PolicyPart | None = None
        if options.kubernetes and isinstance(service, MeshService):
            self._join_kubernetes(service)
        self.notifier = Notifier()
        self._router_ready = anyio.Event()
        self.link = LinkServer(service.snapshot(), self._on_readiness, service.router_news)
        service.attach(self.link)

    def _join_kubernetes(self, mesh: MeshService) -> None:
        """Make the parts for Kubernetes. Other nodes save the memory of their modules."""
        from weftnet.control.kube.policy import PolicyPart
        from weftnet.control.kube.service import KubeService

        options = self._options
        self.kube = KubeService(
            options, mesh, self.ipam, self.host, self.cni_problem, self._mtu, self.observe
        )
        if self.containers is not None and enforces(options):
            attachments = self.containers.attachments
            self.policy = PolicyPart(options, self.kube, mesh, attachments, self.host)

    def _mtu(self) -> int:
        """Return the bridge's MTU, 0 without a router."""
        return 0 if self.link.core.ready is None else self.link.core.ready.mtu

    def container_mtu(self) -> int:
        """Return the MTU that new containers get, 0 while that is not known."""
        if self.kube is None:
            return self._mtu()
        return (self.kube.pod_mtu() or self._mtu()) if self.kube.knows_mtus else 0

    async def replace_weave_net(self) -> None:
        """Remove what a Weave Net has left, as soon as this node does its work."""
        options = self._options
        if self.host is None or not (options.adopt or self.policy is not None):
            return
        ours = [self.host.rules_applied]
        if self.policy is not None:
            ours.append(self.policy.has_taken_over)
        replaced = None if options.expect_npc else ours
        await clean_up(options.bridge, self._router_ready, replaced, filters=filters(options))

    def _status(self) -> str:
        router = "router ready" if self.link.core.ready else "waiting for the router"
        return f"{self.service.summary()}, {router}"

    def announce(self) -> None:
        """Tell the service manager that the node serves, after the start and after a reload."""
        self.notifier.ready(self._status())

    def _on_readiness(self, ready: bool) -> None:
        if ready:
            self._router_ready.set()
        if ready and self.containers is not None:
            self.containers.mend_soon()  # the router has made the bridge, or found it
        self.notifier.send(
            **{ROUTER_VARIABLE: "ready" if ready else "gone", "STATUS": self._status()}
        )

    def reload(self) -> None:
        """Reread the peers file, as SIGHUP asks."""
        self.notifier.reloading()
        self.service.reload()
        self.announce()

    def cni_problem(self) -> Problem | None:
        """Return the problem that keeps this node from serving containers, None without one."""
        if (trouble := self.parts.disk_trouble()) is not None:
            return Problem(Code.UNAVAILABLE, trouble)
        view = None if self.ipam is None else self.ipam.view()
        membership = self.service.membership(self.link.core.snapshot, None)
        return cni_problem(self.link.core.ready is not None, view, membership)

    async def observe(self, macs_max: int) -> NodeView:
        """Gather the node's state for the API, with at most ``macs_max`` MAC addresses."""
        report: RouterReport | None = None
        with contextlib.suppress(RouterUnavailableError):
            report = await self.link.request_report(macs_max)
        core = self.link.core
        membership = self.service.membership(core.snapshot, report)
        policy = None if self.policy is None else await self.policy.service.view()
        if self.kube is not None:
            more = self.kube.warnings()
            membership = replace(membership, warnings=(*membership.warnings, *more))
        return NodeView(
            version=VERSION,
            port=self._options.port,
            control_pid=os.getpid(),
            router_pid=core.router_pid,
            membership=membership,
            snapshot=core.snapshot,
            ready=core.ready,
            path_mtus=core.path_mtus,
            report=report,
            now_s=time.time(),
            ipam=None if self.ipam is None else self.ipam.view(),
            host=self._host_view(),
            containers=None if self.containers is None else self.containers.view(),
            names=None if self.names is None else self.names.view(),
            policy=policy,
            in_pod=self.kube is not None,
        )

    def _host_view(self) -> HostView | None:
        """Return the state of the host's side, with the warnings about further bridges."""
        if self.host is None or self.parts.exposure is None:
            return None
        view = self.host.view()
        return replace(view, warnings=(*view.warnings, *self.parts.exposure.warnings()))


def _first(group: BaseExceptionGroup[WeftError]) -> WeftError:
    """Return the innermost first error of nested groups."""
    error: BaseException = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if not isinstance(error, WeftError):
        raise AssertionError("the group was split by this type")
    return error
