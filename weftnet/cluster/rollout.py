"""The gate of a rolling update: a new pod stands by only after earlier ones have taken over.

With maxSurge, the DaemonSet controller moves on to the next node as soon as a new pod is ready, and
does not check that pod again. But a pod is ready while it stands by, and may still fail when it
takes over. Without this gate one wrong setting would reach every node.

Source of truth: Kubernetes, pkg/controller/daemon/update.go.
"""

from __future__ import annotations

from collections import Counter
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from weftnet.cluster.api import Api
from weftnet.cluster.errors import ApiError

_QUERY: Final = {"labelSelector": "name=weave-net", "resourceVersion": "0"}
_TIMEOUT_S: Final = 5.0


class _Metadata(msgspec.Struct, rename="camel"):
    name: str
    creation_timestamp: datetime
    deletion_timestamp: datetime | None = None
    labels: dict[str, str] = {}


class _Spec(msgspec.Struct, rename="camel"):
    node_name: str = ""


class _Container(msgspec.Struct, rename="camel"):
    ready: bool = False
    restart_count: int = 0
    state: dict[str, Any] = {}


class _Status(msgspec.Struct, rename="camel"):
    container_statuses: list[_Container] = []


class _Pod(msgspec.Struct):
    metadata: _Metadata
    spec: _Spec
    status: _Status

    @property
    def revision(self) -> str:
        return self.metadata.labels.get("controller-revision-hash", "")

    @property
    def fails(self) -> bool:
        return any(
            not each.ready and (each.restart_count > 0 or "terminated" in each.state)
            for each in self.status.container_statuses
        )


class _Pods(msgspec.Struct):
    items: list[_Pod]


async def find_wait_reason(api: Api, node: str) -> str:
    """Return why the new pod of ``node`` has to wait; "" if it need not, or the API fails."""
    path = f"/api/v1/namespaces/{api.server.namespace()}/pods"
    try:
        listed = await api.request("GET", path, query=_QUERY, timeout_s=_TIMEOUT_S)
        return wait_reason(listed, node, datetime.now(UTC))
    except (ApiError, msgspec.DecodeError):
        return ""


def wait_reason(listed: bytes, node: str, now: datetime) -> str:
    """Return why the new pod of ``node`` has to wait, given the list of the DaemonSet's pods.

    Raises:
        msgspec.DecodeError: ``listed`` is not such a list.
    """
    pods = msgspec.json.decode(listed, type=_Pods).items
    counts = Counter(pod.spec.node_name for pod in pods)
    if counts[node] < 2:
        return ""  # this is not an update
    here = (pod for pod in pods if pod.spec.node_name == node)
    ours = max(here, key=lambda pod: pod.metadata.creation_timestamp)
    for pod in pods:
        there, ends_at = pod.spec.node_name, pod.metadata.deletion_timestamp
        if there == node:
            continue
        if ends_at is None and pod.revision == ours.revision and pod.fails:
            return (
                f"the updated pod {pod.metadata.name} on {there} fails; read its log, and correct"
                " the change or revert it with 'kubectl rollout undo'"
            )
        if ends_at is not None and now < ends_at and counts[there] > 1:
            return f"the new pod on {there} is taking over"
    return ""
