"""Queries about network policy over HTTP.

    GET /policy/explain   source=END destination=END port=PORT namespace=NAME   who reaches whom
    GET /policy/state     the policies, pods, namespaces and Nodes, for ``weft policy matrix``

For END and PORT see :mod:`weftnet.policy.queries.explain`. Its response is text, or JSON for
clients that accept it. 400: the query is invalid, or this node does not enforce policies.

Source of truth: docs/reference/http-api.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route

from weftnet.api.forms import FormError
from weftnet.api.guard import RefusedError, may_change
from weftnet.api.policy import enforcing
from weftnet.api.routing import route
from weftnet.api.views.printable import json_bytes, printable

if TYPE_CHECKING:
    from weftnet.policy.queries.live import LiveQueries

_JSON: Final = "application/json"
_FOR_ROOT: Final = "only root and the group of --http-group may read all pods and policies"


def routes(queries: LiveQueries | None) -> list[Route]:
    """Return the routes; without ``queries`` each responds with the reason."""

    async def explain(request: Request) -> Response:
        query = request.query_params
        if not query.get("source"):
            raise FormError("source: it is missing; name a pod, as in source=shop/web")
        names = ("source", "destination", "port", "namespace")
        result = await enforcing(queries).explain(*(query.get(name, "") for name in names))
        if _JSON in request.headers.get("accept", ""):
            return Response(json_bytes(result, indent=2), media_type=_JSON)
        return PlainTextResponse("".join(f"{printable(line)}\n" for line in result.lines()))

    async def state(request: Request) -> Response:
        if not await may_change(request):
            raise RefusedError(403, _FOR_ROOT)
        return StreamingResponse(await enforcing(queries).state(), media_type="application/jsonl")

    return [route("/policy/explain", explain), route("/policy/state", state)]
