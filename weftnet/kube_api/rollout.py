"""This module gates a rolling update, so that one pod of a new revision must succeed first.

With maxSurge, the DaemonSet controller stops an old pod as soon as the new pod is ready. But a new
pod already counts as ready while it waits to replace the old one, and may still fail when it takes
over. Without this gate, one wrong setting would reach every node.

The first pod that passes all other checks writes its Node's name into a Lease. That Node is called
the *first Node*. The other new pods wait until the first Node shows the new revision in an
annotation, which its new pod writes once it has taken over and works.

A new pod also checks that its account has the rights that a node needs.

Ref: Kubernetes, pkg/controller/daemon/update.go; "Authorization" (SelfSubjectAccessReview).
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import datetime
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from weftnet.kube_api import leases
from weftnet.kube_api.api import Api
from weftnet.kube_api.errors import ApiError, decode
from weftnet.kube_api.leases import Lease, Leases
from weftnet.kube_api.node_cache import request_node
from weftnet.kube_api.nodes import REVISION, ClusterNode
from weftnet.kube_api.peer_list import NAME

LEASE: Final = "weft-update"
#: The Lease's annotation that names an earlier first Node of this revision, which never succeeded.
_GIVEN_UP: Final = "weft/given-up"
#: How long other pods wait for a first Node that is down, or whose new pod never takes over.
PATIENCE_S: Final = 120.0
#: The pause between two checks is this fraction of the time waited so far, since hundreds of pods
#: may wait for hours.
_PAUSE_SHARE: Final = 0.2
_PAUSE_MAX_S: Final = 60.0
_UNDO: Final = "correct the change, or revert it with 'helm rollback' or 'kubectl rollout undo'"

_REVIEWS: Final = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
#: API group and resource of the objects that network policy needs.
_POLICY: Final = (
    ("", "pods"),
    ("", "namespaces"),
    ("networking.k8s.io", "networkpolicies"),
    ("policy.networking.k8s.io", "clusternetworkpolicies"),
)


class Hold(NamedTuple):
    """The reason why a new pod waits. ``is_fault`` is true if the wait may need an operator."""

    reason: str
    is_fault: bool = True


class _Metadata(msgspec.Struct, rename="camel"):
    name: str
    creation_timestamp: datetime
    labels: dict[str, str] = {}
    deletion_grace_period_seconds: int | None = None


class _Container(msgspec.Struct, rename="camel"):
    ready: bool = False
    restart_count: int = 0
    state: dict[str, Any] = {}


class _Status(msgspec.Struct, rename="camel"):
    container_statuses: list[_Container] = []


class Pod(msgspec.Struct):
    """A pod of the DaemonSet."""

    metadata: _Metadata
    status: _Status

    @property
    def is_deleted(self) -> bool:
        """Whether the pod is terminating."""
        return self.metadata.deletion_grace_period_seconds is not None

    @property
    def revision(self) -> str:
        """The hash of the pod's template."""
        return self.metadata.labels.get("controller-revision-hash", "")

    @property
    def is_ready(self) -> bool:
        """Whether all containers are ready.

        The pod's own Ready condition is not used, because it also turns false if the host is down.
        """
        containers = self.status.container_statuses
        return bool(containers) and all(each.ready for each in containers)

    @property
    def has_crashed(self) -> bool:
        """Whether a container has been restarted."""
        return any(each.restart_count for each in self.status.container_statuses)

    @property
    def has_started(self) -> bool:
        """Whether a container runs or has run."""
        return any(
            each.restart_count or each.state.keys() - {"waiting"}
            for each in self.status.container_statuses
        )


class _Pods(msgspec.Struct):
    items: list[Pod]


async def daemon_pods(api: Api, node: str) -> list[Pod]:
    """List the DaemonSet's pods on a Node, the latest first. Raises ApiError."""
    path = f"/api/v1/namespaces/{api.server.namespace()}/pods"
    query = {
        "labelSelector": "name=weave-net",
        "fieldSelector": f"spec.nodeName={node}",
        "resourceVersion": "0",
    }
    listed = decode(await api.request("GET", path, query=query), _Pods)
    return sorted(listed.items, key=lambda pod: pod.metadata.creation_timestamp, reverse=True)


class Gate:
    """The gate for the new pod of ``node``. ``revision`` is what such a pod writes on its Node."""

    def __init__(self, api: Api, node: str, revision: str) -> None:
        self._api = api
        self._leases = Leases(api)
        self._node = node
        self._revision = revision
        #: The first Node, and since when this pod has waited for it.
        self._first, self._since = "", 0.0
        self._hold: Hold | None = None
        self._check_at = 0.0

    async def find_hold(self, now: float) -> Hold | None:
        """Return why the pod has to wait; None if it need not. Call this after all other checks.

        Raises:
            ApiError: a request has failed. The pod has to wait in that case too.
        """
        if self._hold is None or now >= self._check_at:
            self._hold = await self._check(now)
            waited_s = now - self._since if self._first else 0.0
            self._check_at = now + min(_PAUSE_MAX_S, _PAUSE_SHARE * waited_s)
        return self._hold

    async def _check(self, now: float) -> Hold | None:
        here = await daemon_pods(self._api, self._node)
        if len(here) == 1 and self._revision not in ("", here[0].revision):
            return Hold("the API server's cache does not show this pod yet", is_fault=False)
        if not any(pod.is_ready for pod in here[1:]):
            return None  # there is no old pod that works, and this one may be the fix
        own, lease = here[0], await self._leases.get(LEASE) or Lease(LEASE)
        if lease.holder != self._first:
            self._first, self._since = lease.holder, now
        is_ours = lease.annotations.get(REVISION) == own.revision
        given_up = lease.annotations.get(_GIVEN_UP, "") if is_ours else ""
        is_held = lease.holder not in ("", self._node)
        first = await request_node(self._api, lease.holder) if is_held else None
        if first is not None and (there := await daemon_pods(self._api, first.name)):
            pod = there[0]
            is_overdue = now - self._since >= PATIENCE_S
            if pod.revision != own.revision:
                is_later = pod.metadata.creation_timestamp > own.metadata.creation_timestamp
                if is_later and not is_overdue:
                    return Hold(f"a later update has begun on {first.name}", is_fault=False)
            elif is_ours:
                has_taken_over = len(there) == 1 and pod.has_started
                if has_taken_over and pod.is_ready and first.revision == self._revision:
                    return None
                if hold := _wait_for(first, pod, given_up, has_taken_over, is_overdue):
                    return hold
                given_up = first.name
        noted = {REVISION: own.revision, _GIVEN_UP: given_up}
        lease = replace(lease, holder=self._node, renewed=time.time(), annotations=noted)
        if await self._leases.write(lease) is None:
            return Hold("another node is updated first", is_fault=False)
        return None


def _wait_for(
    first: ClusterNode, pod: Pod, given_up: str, has_taken_over: bool, is_overdue: bool
) -> Hold | None:
    """Return why to keep waiting for the first Node; None if this Node may go first instead."""
    is_tried = has_taken_over and not first.is_down
    if is_tried and not pod.is_ready:
        text = f"the updated pod {pod.metadata.name} on {first.name} is not ready"
        return Hold(f"{text}; see 'kubectl describe' for it, and {_UNDO}")
    if is_tried or not is_overdue:
        return Hold(f"the updated pod on {first.name} does not serve pods yet", is_fault=is_overdue)
    if given_up:  # two Nodes have failed, so the new revision itself may be taking hosts down
        return Hold(
            f"the update has not succeeded on {given_up} and {first.name}; {_UNDO}, or try a third "
            f"node with 'kubectl -n {leases.NAMESPACE} delete lease {LEASE}'"
        )
    return None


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
    for verb in ("get", "list", "watch", "create", "update", "delete"):
        yield _Right(verb, "leases", "coordination.k8s.io", namespace=leases.NAMESPACE)
    for group, resource in _POLICY if policy else ():
        yield from (_Right(verb, resource, group) for verb in ("list", "watch"))


async def check_rights(api: Api, *, policy: bool) -> None:
    """Check the account's rights; with ``policy`` also those for network policy.

    Raises:
        ApiError: a right is missing, or a request has failed.
    """
    missing = []
    for right in _needed(api.server.namespace(), policy=policy):
        body = {"spec": {"resourceAttributes": msgspec.to_builtins(right)}}
        review = decode(await api.request("POST", _REVIEWS, body=body), _Review)
        if not review.status.allowed:
            missing.append(str(right))
    if missing:
        raise ApiError(f"the pod's account may not {', '.join(missing)}", 403)
