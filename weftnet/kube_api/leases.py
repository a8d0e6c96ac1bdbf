"""This module reads and writes the Kubernetes Leases that the nodes use as cluster-wide locks.

Each write names the resourceVersion that it is based on, so only one of two competing writes
succeeds.

The Leases are in the namespace ``kube-public``. Every cluster has that namespace, it cannot be
deleted, and Kubernetes keeps no Leases in it. The alternatives are worse:

- ``kube-system`` has the Leases of the control plane, and RBAC cannot limit our rights to names
  with a prefix.
- A namespace of our own could not finish terminating while the pod network is down, and would
  block the next installation.

Ref: Kubernetes API reference, "Lease" (coordination.k8s.io/v1).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from weftnet.kube_api.api import Api
from weftnet.kube_api.errors import CONFLICT, NOT_FOUND, ApiError, decode

NAMESPACE: Final = "kube-public"
PATH: Final = f"/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases"
#: The label of all our Leases, by which an operator lists or deletes them.
_APP, _OURS = "app.kubernetes.io/name", "weftnet"
_PAGE_ITEMS: Final = 2000


class Lease(msgspec.Struct, frozen=True):
    """A Lease. ``renewed`` is Unix time on its writer's clock; 0 and "" mean unset.

    ``uid`` and ``version`` come from the API server. Change a Lease with ``structs.replace``.
    """

    name: str
    holder: str = ""
    renewed: float = 0.0
    duration_s: int = 0
    labels: Mapping[str, str] = {}
    annotations: Mapping[str, str] = {}
    uid: str = ""
    version: str = ""


class _Meta(msgspec.Struct, rename="camel"):
    name: str = ""
    uid: str = ""
    resource_version: str = ""
    labels: dict[str, str] | None = None
    annotations: dict[str, str] | None = None
    token: str = msgspec.field(name="continue", default="")


class _Spec(msgspec.Struct, rename="camel"):
    holder_identity: str | None = None
    renew_time: datetime | None = None
    lease_duration_seconds: int | None = None


class _Object(msgspec.Struct):
    metadata: _Meta
    spec: _Spec = msgspec.field(default_factory=_Spec)

    def lease(self) -> Lease:
        meta, spec = self.metadata, self.spec
        return Lease(
            meta.name,
            spec.holder_identity or "",
            spec.renew_time.timestamp() if spec.renew_time else 0.0,
            spec.lease_duration_seconds or 0,
            {key: value for key, value in (meta.labels or {}).items() if key != _APP},
            meta.annotations or {},
            meta.uid,
            meta.resource_version,
        )


class _List(msgspec.Struct):
    metadata: _Meta
    items: list[_Object] | None = None


def read_lease(raw: msgspec.Raw | bytes) -> Lease:
    """Read a Lease's JSON. Raises msgspec.DecodeError."""
    return msgspec.json.decode(raw, type=_Object).lease()


def _body(lease: Lease) -> dict[str, Any]:
    renewed = f"{datetime.fromtimestamp(lease.renewed, UTC):%Y-%m-%dT%H:%M:%S.%fZ}"
    return {
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {
            "name": lease.name,
            "labels": {**lease.labels, _APP: _OURS},
            "annotations": dict(lease.annotations),
            **(_preconditions(lease) if lease.version else {}),
        },
        "spec": {
            "holderIdentity": lease.holder or None,
            "renewTime": renewed if lease.renewed else None,
            "leaseDurationSeconds": lease.duration_s or None,
        },
    }


def _preconditions(lease: Lease) -> dict[str, str]:
    # without the UID, the update of a deleted Lease would create it again
    return {"uid": lease.uid, "resourceVersion": lease.version}


class Leases:
    """The API requests for Leases.

    Each method may raise ApiError. A write that raises may nevertheless have succeeded.
    """

    def __init__(self, api: Api) -> None:
        self._api = api

    async def get(self, name: str) -> Lease | None:
        """Return the Lease of a name; None if there is none."""
        body = await self._request("GET", f"{PATH}/{name}", None, NOT_FOUND)
        return None if body is None else decode(body, _Object).lease()

    async def pages(self, labels: str) -> AsyncIterator[list[Lease]]:
        """Yield the Leases that match a label selector, as they are now."""
        query = {"labelSelector": labels, "limit": str(_PAGE_ITEMS)}
        while True:
            body = await self._api.request("GET", PATH, query=query)
            page = decode(body, _List)
            yield [each.lease() for each in page.items or ()]
            if not page.metadata.token:
                return
            query["continue"] = page.metadata.token

    async def write(self, lease: Lease) -> Lease | None:
        """Create the Lease if it has no version, or else update it; return the stored Lease.

        The result is None if another client has created, changed or deleted the Lease meanwhile.
        """
        if lease.version:
            path = f"{PATH}/{lease.name}"
            body = await self._request("PUT", path, _body(lease), CONFLICT, NOT_FOUND)
        else:
            body = await self._request("POST", PATH, _body(lease), CONFLICT)
        return None if body is None else decode(body, _Object).lease()

    async def delete(self, lease: Lease) -> bool:
        """Delete this version of a Lease; return False if it has been changed or deleted."""
        path, options = f"{PATH}/{lease.name}", {"preconditions": _preconditions(lease)}
        return await self._request("DELETE", path, options, CONFLICT, NOT_FOUND) is not None

    async def _request(self, method: str, path: str, body: Any, *expected: int) -> bytes | None:
        """Send a request; return None if it fails with one of the ``expected`` statuses."""
        try:
            return await self._api.request(method, path, body=body)
        except ApiError as err:
            if err.status in expected:
                return None
            raise
