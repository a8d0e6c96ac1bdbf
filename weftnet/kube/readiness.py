"""The readiness of a node's pod, which control reports to the supervisor.

The API server and a peer have to be reached once, which proves the pod's settings. Their later
absence is not this pod's fault, and leaves it ready.

Source of truth: docs/design/cluster.md#readiness.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

import anyio

from weftnet.base.backoff import Backoff
from weftnet.base.log import kv
from weftnet.base.sdnotify import Notifier
from weftnet.base.standby import report_unready
from weftnet.base.timer_scale import scaled
from weftnet.cluster.service import ClusterService
from weftnet.kube.node_checks import list_names
from weftnet.mesh.interface import Mesh

log = logging.getLogger(__name__)

_POLL_S: Final = scaled(5.0)
_UNREADY_POLL_S: Final = (0.05, 1.0)


class PodReadiness:
    """The readiness of one control process. ``local_fault`` returns why no pod can start here."""

    def __init__(
        self,
        cluster: ClusterService,
        mesh: Mesh,
        local_fault: Callable[[], str],
    ) -> None:
        self._cluster = cluster
        self._mesh = mesh
        self._local_fault = local_fault
        self._has_joined = False
        #: Set when the pod is ready for the first time.
        self.reached = anyio.Event()

    async def run(self) -> None:
        """Report each change of the readiness until cancelled."""
        notifier, backoff = Notifier(), Backoff(*_UNREADY_POLL_S)
        reported = None
        while True:
            reason = self._local_fault() or self._cluster.access_problem() or self._isolation()
            if reason != reported and report_unready(notifier, reason):
                if reason and self.reached.is_set():
                    log.warning("the pod is not ready", extra=kv(reason=reason))
                reported = reason
            if not reason:
                self.reached.set()
            await anyio.sleep(backoff.next_delay() if reason else _POLL_S)

    def _isolation(self) -> str:
        """Return which nodes should have been reached, if none has been since the start."""
        if self._has_joined:
            return ""
        mesh = self._mesh
        # our own dials count too: in a thin mesh nobody dials a node that has never joined
        is_refused = mesh.password_mismatches > 0
        # a first or a new password splits the network until the update has reached all nodes
        self._has_joined = (is_refused and mesh.options.password is not None) or any(
            each.state == "established" for each in mesh.connections()
        )
        if self._has_joined:
            return ""
        if (others := self._cluster.other_routers()) is None:
            return self._cluster.problem() or "the list of peers has not been read yet"
        if not others:
            return ""
        remedy = "see 'weft status connections'"
        if is_refused:
            remedy = "put their password into the Secret weave-passwd, and delete this pod"
        return f"none of the other nodes is connected ({list_names(others)}); {remedy}"
