"""This module decides when a pod that has got SIGTERM stops.

A pod that is deleted keeps running until its replacement is ready. SIGTERM does not say why a
container has to stop, so the pod asks the API; its token is valid through the grace period. The
controller creates the replacement at once if the update strategy has a maxSurge. Under any other
strategy it waits until the deleted pod is gone, so that waiting here would gain nothing.

Ref: Kubernetes, podsShouldBeOnNode in pkg/controller/daemon/daemon_controller.go.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import anyio

from weftnet.kube_api.api import Api, Server
from weftnet.kube_api.errors import ApiError, decode
from weftnet.kube_api.rollout import daemon_pods
from weftnet.options.variables import given_node_name

#: Time that a stopping pod gives the API to respond. A host that shuts down may have lost it.
_ASK_S: Final = 3.0
#: Time for a replacement to be created and scheduled. It never is if the DaemonSet no longer
#: selects the Node, or if the Node has no room until the deleted pod is gone.
_SCHEDULE_S: Final = 10.0
_POLL_S: Final = 1.0


async def await_replacement(environ: Mapping[str, str]) -> None:
    """Return when a pod that got SIGTERM should stop, as it should if a request fails."""
    api, node = Api(Server.of(environ)), given_node_name(environ)
    began = anyio.current_time()
    async with api.session():
        with suppress(ApiError), anyio.move_on_after(_ASK_S) as waiting:
            while wait_s := await _time_to_wait(api, node):
                waiting.deadline = began + wait_s
                await anyio.sleep(_POLL_S)


async def _time_to_wait(api: Api, node: str) -> float:
    """Return the seconds to wait from SIGTERM on, at most half the grace period; 0 to stop now."""
    pods = await daemon_pods(api, node)
    limit_s = max((pod.metadata.deletion_grace_period_seconds or 0 for pod in pods), default=0) / 2
    if staying := [pod for pod in pods if not pod.is_deleted]:
        # A pod may crash only because this one still runs, and would then be restarted ever later.
        return 0 if any(pod.is_ready or pod.has_crashed for pod in staying) else limit_s
    return min(limit_s, _SCHEDULE_S) if limit_s and await _surges(api) else 0


async def _surges(api: Api) -> bool:
    """Return whether the DaemonSet starts a pod next to a deleted one."""
    path = f"/apis/apps/v1/namespaces/{api.server.namespace()}/daemonsets/weave-net"
    match decode(await api.request("GET", path), dict[str, Any]):
        case {"metadata": {"deletionTimestamp": str()}}:
            return False
        case {"spec": {"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": rolling}}}:
            return rolling.get("maxSurge", 0) not in (0, "0%")
    return False
