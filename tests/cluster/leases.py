"""The fake API server's handler for Leases. It checks preconditions as the real server does."""

from __future__ import annotations

import json
import uuid

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from tests.cluster.collection import Collection
from weftnet.kube_api.leases import NAMESPACE


async def serve_lease(leases: Collection, request: Request) -> Response:
    """Create, get, update or delete one Lease."""
    body = json.loads(await request.body() or b"{}")
    given = body.get("metadata") or body.get("preconditions") or {}
    key = f"{NAMESPACE}/{request.path_params.get('name') or given['name']}"
    stored = leases.objects.get(key)
    if stored is None and request.method in ("GET", "DELETE"):
        return JSONResponse({"message": "not found"}, 404)
    if request.method == "GET":
        return JSONResponse(stored)
    meta = stored["metadata"] if stored else {}
    checked = ("uid", "resourceVersion") if stored else ("uid",)  # an update may create a Lease
    if (stored and request.method == "POST") or any(
        given[field] != meta.get(field) for field in checked if field in given
    ):
        return JSONResponse({"message": "the object exists, or has been modified"}, 409)
    if request.method == "DELETE":
        leases.remove(key)
        return JSONResponse({"status": "Success"})
    if any(len(value) > 63 for value in given.get("labels", {}).values()):
        return JSONResponse({"message": "a label's value is too long"}, 422)
    given |= {"namespace": NAMESPACE, "uid": meta.get("uid") or str(uuid.uuid4())}
    leases.put(body)
    return JSONResponse(leases.objects[key], 200 if stored else 201)
