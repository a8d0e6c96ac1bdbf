"""The base class of the control plane, which every kind of node derives from.

The control process of any node has a link to its router, a list of tasks (:class:`ControlPart`),
and a state that the HTTP API shows. The kinds of node are:

- :mod:`weftnet.control.static_control`: a node whose peers are fixed by a file.
- :mod:`weftnet.control.mesh_control`: a node in a mesh.
- :mod:`weftnet.kube_pod.control`: a node in a Kubernetes pod.
- :mod:`weftnet.kube_pod.outside`: a node that joins a cluster's mesh from a host outside it.
"""

from __future__ import annotations

import abc
import contextlib
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from weftnet.api.node_view import (
    MembershipView,
    NodeView,
    Remedies,
    SubsystemViews,
)
from weftnet.base.reconciler import failing_tasks
from weftnet.base.signals import Signal
from weftnet.base.stderr import LOG_TASK, log_problem
from weftnet.base.version import VERSION
from weftnet.contract.ipc import RouterReport, Snapshot
from weftnet.contract.warnings import NodeWarning
from weftnet.control.restarts import RestartLog, restart_warnings
from weftnet.control.router_link.link import LinkServer, RouterUnavailableError
from weftnet.control.router_link.link_core import OverlayEvent, RouterJoined
from weftnet.control.settings_check import SettingsCheck
from weftnet.options.node import ControlOptions
from weftnet.options.settings import Settings

if TYPE_CHECKING:
    from weftnet.api.app import Services


class ControlPart(NamedTuple):
    """A task of the control process, which runs until it is cancelled.

    If ``awaited`` is true, the next part starts only after ``run`` has reported its own start
    through ``task_status``. At shutdown, ``stop`` is called before the tasks are cancelled. Parts
    start and stop in the same order.
    """

    run: Callable[..., Any]
    awaited: bool = False
    stop: Callable[[], Awaitable[None]] | None = None


class Control(abc.ABC):
    """The control plane of one node. ``snapshot`` is the router's first desired state."""

    remedies = Remedies()
    #: The warnings of :func:`weftnet.control.kept_options.keep_options`.
    not_applied: Sequence[NodeWarning] = ()

    def __init__(
        self,
        options: ControlOptions,
        snapshot: Snapshot,
        on_router_message: Callable[[RouterJoined | OverlayEvent], None] | None = None,
    ) -> None:
        self.options = options
        #: Emits True when the router has become ready, and False when the router is gone.
        self.router_changed = Signal[[bool]]()
        self.link = LinkServer(snapshot, self.router_changed.emit, on_router_message)
        self.restarts = RestartLog(options.control_socket)
        self._settings = SettingsCheck(Settings.take(os.environ))

    @abc.abstractmethod
    def parts(self, api: ControlPart) -> list[ControlPart]:
        """List the parts, with ``api`` among them, in the order of start and stop."""

    @abc.abstractmethod
    def services(self) -> Services:
        """Return the services that the API offers besides the status.

        An implementation imports the API's modules inside this method, to keep the start short.
        """

    @abc.abstractmethod
    def membership(self, report: RouterReport | None) -> MembershipView:
        """Return the peers and connections."""

    @abc.abstractmethod
    def summary(self) -> str:
        """Return the short status line that systemd shows for the unit."""

    @abc.abstractmethod
    def reload(self) -> None:
        """Handle SIGHUP. Never fails."""

    @abc.abstractmethod
    def stopped(self) -> None:
        """Record a clean shutdown."""

    async def subsystem_views(self) -> SubsystemViews:
        """Return the state of the node's subsystems. A node with a peers file has none."""
        return SubsystemViews()

    async def observe(self, macs_max: int) -> NodeView:
        """Gather the node's state for the API, with at most ``macs_max`` MAC addresses."""
        of_settings = await self._settings.warnings()
        report: RouterReport | None = None
        with contextlib.suppress(RouterUnavailableError):
            report = await self.link.request_report(macs_max)
        # Read what has to agree with the router's report first, since the subsystems may take time.
        core, membership = self.link.core, self.membership(report)
        router_pid, ready = core.router_pid, core.ready
        snapshot, path_mtus = core.snapshot, core.path_mtus
        views = await self.subsystem_views()
        log_failure = {LOG_TASK: problem} if (problem := log_problem()) else {}
        now_s = time.time()
        exits = self.restarts.recent(now_s)
        return NodeView(
            version=VERSION,
            port=self.options.port,
            control_pid=os.getpid(),
            router_pid=router_pid,
            membership=membership,
            snapshot=snapshot,
            ready=ready,
            path_mtus=path_mtus,
            report=report,
            now_s=now_s,
            remedies=self.remedies,
            service_warnings=(*self.not_applied, *of_settings, *restart_warnings(exits, now_s)),
            restarts=tuple(each.record() for each in exits),
            failing_tasks=failing_tasks() | log_failure | (report.failing_tasks if report else {}),
            plan=views.plan,
            members=views.members,
            ipam=views.ipam,
            networks=views.networks,
            host=views.host,
            containers=views.containers,
            docker=views.docker,
            names=views.names,
            limits_floods=views.limits_floods,
            policy=views.policy,
        )
