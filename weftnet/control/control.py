"""What every control process has: the link to its router, a state to show, and a list of parts.

The kinds of node are subclasses: :mod:`weftnet.control.static_control` with a peers file,
:mod:`weftnet.control.mesh_control` in a mesh, :mod:`weftnet.kube_pod.control` in a pod, and
:mod:`weftnet.kube_pod.outside` on a host that joins a cluster's mesh but is no Node.
"""

from __future__ import annotations

import abc
import contextlib
import os
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from weftnet.api.node_view import Membership, NodeView, Remedies
from weftnet.base.reconciler import failing_tasks
from weftnet.base.signals import Signal
from weftnet.base.stderr import LOG_TASK, log_problem
from weftnet.base.version import VERSION
from weftnet.contract.ipc import RouterReport, Snapshot
from weftnet.control.restarts import RestartLog, restart_warnings
from weftnet.control.router_link.link import LinkServer, RouterUnavailableError
from weftnet.control.router_link.link_core import OverlayEvent, RouterJoined
from weftnet.control.settings_check import SettingsCheck
from weftnet.options.node import ControlOptions
from weftnet.options.settings import Settings

if TYPE_CHECKING:
    from weftnet.api.app import Services


class Part(NamedTuple):
    """A task of the control process, which runs until it is cancelled.

    ``awaited``: the next part starts only when ``run`` has reported its start by ``task_status``.
    ``stop`` is called before the tasks are cancelled. Parts start and stop in the same order.
    """

    run: Callable[..., Any]
    awaited: bool = False
    stop: Callable[[], Awaitable[None]] | None = None


class Control(abc.ABC):
    """The control plane of one node. ``snapshot`` is the router's first desired state."""

    remedies = Remedies()

    def __init__(
        self,
        options: ControlOptions,
        snapshot: Snapshot,
        on_router_message: Callable[[RouterJoined | OverlayEvent], None] | None = None,
    ) -> None:
        self.options = options
        #: The router has become ready (True), or is gone (False).
        self.router_changed = Signal[[bool]]()
        self.link = LinkServer(snapshot, self.router_changed.emit, on_router_message)
        self.restarts = RestartLog(options.control_socket)
        self._settings = SettingsCheck(Settings.take(os.environ))

    @abc.abstractmethod
    def parts(self, api: Part) -> list[Part]:
        """List the parts, with ``api`` among them, in the order of start and stop."""

    @abc.abstractmethod
    def services(self) -> Services:
        """Return the services that the API offers besides the status; import them only now."""

    @abc.abstractmethod
    def membership(self, report: RouterReport | None) -> Membership:
        """Return the peers and connections."""

    @abc.abstractmethod
    def summary(self) -> str:
        """Return a few words for the service manager."""

    @abc.abstractmethod
    def reload(self) -> None:
        """Handle SIGHUP. Never fails."""

    @abc.abstractmethod
    def stopped(self) -> None:
        """Record a clean shutdown."""

    async def observe(self, macs_max: int) -> NodeView:
        """Gather the node's state for the API, with at most ``macs_max`` MAC addresses."""
        of_settings = await self._settings.warnings()
        report: RouterReport | None = None
        with contextlib.suppress(RouterUnavailableError):
            report = await self.link.request_report(macs_max)
        core = self.link.core
        log_failure = {LOG_TASK: problem} if (problem := log_problem()) else {}
        now_s = time.time()
        exits = self.restarts.recent(now_s)
        return NodeView(
            version=VERSION,
            port=self.options.port,
            control_pid=os.getpid(),
            router_pid=core.router_pid,
            membership=self.membership(report),
            snapshot=core.snapshot,
            ready=core.ready,
            path_mtus=core.path_mtus,
            report=report,
            now_s=now_s,
            remedies=self.remedies,
            service_warnings=(*of_settings, *restart_warnings(exits, now_s)),
            restarts=tuple(each.record() for each in exits),
            failing_tasks=failing_tasks() | log_failure | (report.failing_tasks if report else {}),
        )
