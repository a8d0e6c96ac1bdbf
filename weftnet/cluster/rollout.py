"""The gate of a rolling update: a new pod stands by only while the updated ones serve pods.

With maxSurge, the DaemonSet controller moves on to the next node as soon as a new pod is ready, and
does not check that pod again. But a pod is ready while it stands by, and may still fail when it
takes over. Without this gate one wrong setting would reach every node.

A kubelet needs several probes to notice that. So the latest pods also have to confirm that they
serve, by the heartbeat of their Node's condition (:mod:`weftnet.cluster.service`).

A new pod also checks that its account has the rights that a node needs.

Source of truth: Kubernetes, pkg/controller/daemon/update.go, Kubernetes, "Authorization",
SelfSubjectAccessReview.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

import msgspec

from weftnet.cluster.api import Api
from weftnet.cluster.errors import NOT_FOUND, ApiError
from weftnet.cluster.nodes import PATH, UNAVAILABLE
from weftnet.cluster.peer_list import NAME

_QUERY: Final = {"labelSelector": "name=weave-net", "resourceVersion": "0"}
#: How many of the latest pods have to confirm. For earlier ones the kubelet has had its time.
_LATEST: Final = 3

_REVIEWS: Final = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
#: API group and resource of the objects that network policy needs.
_POLICY: Final = (
    ("", "pods"),
    ("", "namespaces"),
    ("networking.k8s.io", "networkpolicies"),
    ("policy.networking.k8s.io", "clusternetworkpolicies"),
)


class Hold(NamedTuple):
    """The reason why a new pod waits. ``is_fault`` if the wait may not end by itself."""

    reason: str
    is_fault: bool = True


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


class _Condition(msgspec.Struct, rename="camel"):
    type: str = ""
    last_heartbeat_time: datetime | None = None


class _Status(msgspec.Struct, rename="camel"):
    """The status of a pod or of a Node."""

    container_statuses: list[_Container] = []
    conditions: list[_Condition] = []
    start_time: datetime | None = None


class _Pod(msgspec.Struct):
    metadata: _Metadata
    spec: _Spec
    status: _Status

    @property
    def revision(self) -> str:
        return self.metadata.labels.get("controller-revision-hash", "")

    @property
    def is_ready(self) -> bool:
        """By the containers: the pod's own condition also turns false when its host is down."""
        containers = self.status.container_statuses
        return bool(containers) and all(each.ready for each in containers)

    @property
    def has_crashed(self) -> bool:
        return any(
            not each.ready and (each.restart_count > 0 or "terminated" in each.state)
            for each in self.status.container_statuses
        )

    @property
    def has_started(self) -> bool:
        return any("running" in each.state for each in self.status.container_statuses)


class _Pods(msgspec.Struct):
    items: list[_Pod]


class _Node(msgspec.Struct):
    status: _Status


async def find_hold(api: Api, node: str) -> Hold | None:
    """Return why the new pod of ``node`` has to wait; None if it need not.

    Raises:
        ApiError: the API server does not say, which is no consent.
    """
    path = f"/api/v1/namespaces/{api.server.namespace()}/pods"
    try:
        listed = await api.request("GET", path, query=_QUERY)
        return await _find_hold(api, msgspec.json.decode(listed, type=_Pods).items, node)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as err:
        raise ApiError(f"the API server's response cannot be parsed: {err}") from err


async def _find_hold(api: Api, pods: list[_Pod], node: str) -> Hold | None:
    pods.sort(key=lambda pod: pod.metadata.creation_timestamp, reverse=True)
    here = [pod for pod in pods if pod.spec.node_name == node]
    if not any(pod.is_ready for pod in here[1:]):
        return None  # this is no update, or there is nothing to lose and it may be the cure
    counts, now = Counter(pod.spec.node_name for pod in pods), datetime.now(UTC)
    serving = []
    for pod in pods:
        there, ends_at = pod.spec.node_name, pod.metadata.deletion_timestamp
        if there == node:
            continue
        if ends_at is not None and now < ends_at and counts[there] > 1:
            return Hold(f"the new pod on {there} is taking over", is_fault=False)
        if ends_at is not None or pod.revision != here[0].revision:
            continue
        is_alone = counts[there] == 1  # else it waits, as this one does
        if pod.has_crashed or (is_alone and pod.has_started and not pod.is_ready):
            return Hold(
                f"the updated pod {pod.metadata.name} on {there} is not ready; see 'kubectl "
                "describe' for it, and correct the change or revert it with 'kubectl rollout undo'"
            )
        if is_alone and pod.is_ready:
            serving.append(pod)
    for pod in serving[:_LATEST]:
        if not await _has_confirmed(api, pod):
            text = f"the updated pod on {pod.spec.node_name} does not serve pods yet"
            return Hold(text, is_fault=False)
    return None


async def _has_confirmed(api: Api, pod: _Pod) -> bool:
    """Return whether the Node's condition was renewed since the pod's start, by the same clock."""
    try:
        body = await api.request("GET", f"{PATH}/{pod.spec.node_name}")
    except ApiError as err:
        if err.status != NOT_FOUND:
            raise
        return True  # the pod is about to be deleted too
    started = pod.status.start_time or pod.metadata.creation_timestamp
    conditions = msgspec.json.decode(body, type=_Node).status.conditions
    renewed = {each.type: each.last_heartbeat_time for each in conditions}.get(UNAVAILABLE)
    return renewed is not None and renewed >= started


class _Right(msgspec.Struct, frozen=True, omit_defaults=True):
    verb: str
    resource: str
    group: str = ""
    subresource: str = ""
    namespace: str = ""
    name: str = ""

    def __str__(self) -> str:
        return f"{self.verb} {self.resource}/{self.subresource}".removesuffix("/")


class _Decision(msgspec.Struct):
    allowed: bool = False


class _Review(msgspec.Struct):
    status: _Decision


def _needed(namespace: str, *, policy: bool) -> Iterator[_Right]:
    yield from (_Right(verb, "nodes") for verb in ("get", "list", "watch"))
    yield _Right("patch", "nodes", subresource="status")
    yield _Right("create", "events", namespace="default")
    for verb in ("get", "patch"):
        yield _Right(verb, "configmaps", namespace=namespace, name=NAME)
    for group, resource in _POLICY if policy else ():
        yield from (_Right(verb, resource, group) for verb in ("list", "watch"))


async def check_rights(api: Api, *, policy: bool) -> None:
    """Check the account's rights; with ``policy`` also those for network policy.

    Raises:
        ApiError: a right is missing, or the API server does not say.
    """
    missing = []
    for right in _needed(api.server.namespace(), policy=policy):
        body = {"spec": {"resourceAttributes": msgspec.to_builtins(right)}}
        try:
            review = msgspec.json.decode(
                await api.request("POST", _REVIEWS, body=body), type=_Review
            )
        except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as err:
            raise ApiError(f"the API server's access review cannot be parsed: {err}") from err
        if not review.status.allowed:
            missing.append(str(right))
    if missing:
        raise ApiError(f"the pod's account may not {', '.join(missing)}", 403)
