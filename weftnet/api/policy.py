"""The HTTP routes under ``/policy``: network policies, queries about them, and denied connections.

    GET  /policy                  the policies, with the connections that each decided on this node
    GET  /policy/explain          source=END destination=END port=PORT namespace=NAME
    GET  /policy/state            policies, pods, namespaces and Nodes, for ``weft policy matrix``
    GET  /policy/denied           after=NUMBER   this node's denials; waits if none is newer
    GET  /policy/denied/cluster   after=CURSOR   all nodes' denials, and the nodes that are missing
    POST /policy/denied/token     a token that lets a TCP client read the denials of all nodes

For END and PORT see :mod:`weftnet.policy.queries.explain`. An explanation is text, or JSON for
clients that accept it. The status is 400 if the query is invalid or this node enforces no policy.

A denial is the record of a denied connection. Denials reveal who talks to whom in every namespace,
so reading them needs a token or the Unix socket, which only the node's pod and the host can open.

Ref: docs/reference/policy.md, docs/reference/http-api.md,
docs/operate/security.md#who-sees-denied-connections.
"""

from __future__ import annotations

import hmac
import secrets
import time
from typing import TYPE_CHECKING, Final

import msgspec
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route

from weftnet.api.caller import caller_of
from weftnet.api.guard import RefusedError, may_change
from weftnet.api.routing import CLIENT_GONE, JSON, FormError, route
from weftnet.api.views.printable import json_bytes, printable
from weftnet.base.errors import ConfigError

if TYPE_CHECKING:
    from weftnet.policy.denials import Denials
    from weftnet.policy.queries.live import LiveQueries
    from weftnet.policy.service import PolicyService
    from weftnet.policy.watch.service import ClusterWatch


_ABSENT: Final = (
    "this node does not enforce network policy: it is not a pod of Kubernetes, or it was started "
    "with --expect-npc; 'weft policy explain --file FILE' needs no node"
)
_STATE_REFUSAL: Final = (
    "reading all pods and policies needs the node's Unix socket; run this in its pod"
)

TOKEN_S: Final = 8 * 3600
#: Maximum time for which a request for this node's denials waits for a new denial.
_WAIT_S: Final = 25.0
_AFTER_LEN_MAX: Final = 18
_REFUSAL: Final = "reading denied connections needs the node's Unix socket; run this in its pod"


def routes(
    policy: PolicyService | None, denials: DenialAccess | None, queries: LiveQueries | None
) -> list[Route]:
    """Return the routes. On a node that enforces no policy, each responds with an error."""

    async def policies(_: Request) -> Response:
        view = await _enforcing(policy).view()
        records = [
            {
                "Policy": str(each.policy),
                "Accepted": each.accepted,
                "Denied": each.denied,
                "Problem": each.policy.problem,
                "Audited": each.audited,
            }
            for each in view.policies
        ]
        return Response(msgspec.json.format(msgspec.json.encode(records)), media_type=JSON)

    return [route("/policy", policies), *_denial_routes(denials), *_query_routes(queries)]


def _enforcing[Part](policy: Part | None) -> Part:
    """Return ``policy``. Raises ConfigError if it is None, since the node then enforces none."""
    if policy is None:
        raise ConfigError(_ABSENT)
    return policy


def _query_routes(queries: LiveQueries | None) -> list[Route]:
    async def explain(request: Request) -> Response:
        query = request.query_params
        if not query.get("source"):
            raise FormError("source: it is missing; name a pod, as in source=shop/web")
        names = ("source", "destination", "port", "namespace")
        result = await _enforcing(queries).explain(*(query.get(name, "") for name in names))
        if JSON in request.headers.get("accept", ""):
            return Response(json_bytes(result, indent=2), media_type=JSON)
        return PlainTextResponse("".join(f"{printable(line)}\n" for line in result.lines()))

    async def state(request: Request) -> Response:
        if not may_change(request):
            raise RefusedError(403, _STATE_REFUSAL)
        return StreamingResponse(await _enforcing(queries).state(), media_type="application/jsonl")

    return [route("/policy/explain", explain), route("/policy/state", state)]


class DenialAccess:
    """Access to this node's denials and to the cluster's, and the tokens that grant it.

    A token consists of its expiry time and an HMAC of that time, so no token needs to be stored.
    The HMAC key is kept only in memory, so all tokens become invalid when the process ends.
    """

    def __init__(self, own: Denials, cluster: ClusterWatch) -> None:
        self.own = own
        self.cluster = cluster
        self._secret = secrets.token_bytes(32)

    def token(self) -> str:
        """Return a new token that is valid for :data:`TOKEN_S` seconds."""
        return self._signed(str(int(time.time()) + TOKEN_S))

    def admits(self, request: Request) -> bool:
        """Return whether the client may see denials."""
        if caller_of(request).trusted:
            return True
        token = request.headers.get("authorization", "").removeprefix("Bearer ")
        expiry = token.partition(".")[0]
        is_ours = hmac.compare_digest(token.encode(), self._signed(expiry).encode())
        return is_ours and time.time() < int(expiry)

    def _signed(self, expiry: str) -> str:
        return f"{expiry}.{hmac.digest(self._secret, expiry.encode(), 'sha256')[:16].hex()}"


def _denial_routes(access: DenialAccess | None) -> list[Route]:
    async def own(request: Request) -> Response:
        after = request.query_params.get("after", "0")
        if not after.isdecimal() or len(after) > _AFTER_LEN_MAX:
            raise FormError(f"after: {after[:32]!r} is not a number")
        found = _enforcing(access)
        if not found.admits(request):
            raise RefusedError(403, _REFUSAL)
        with caller_of(request).while_present():
            return _json(await found.own.after(int(after), _WAIT_S), indent=2)
        return Response(status_code=CLIENT_GONE)

    async def cluster(request: Request) -> Response:
        found = _enforcing(access)
        if not found.admits(request):
            raise RefusedError(403, _REFUSAL)
        return _json(await found.cluster.after(request.query_params.get("after", "")[:32]))

    async def token(request: Request) -> Response:
        found = _enforcing(access)
        if not caller_of(request).trusted:  # Otherwise a token could be used to renew itself.
            raise RefusedError(403, _REFUSAL)
        return _json({"Token": found.token()})

    return [
        route("/policy/denied", own),
        route("/policy/denied/cluster", cluster),
        route("/policy/denied/token", token, "POST"),
    ]


def _json(found: object, indent: int = 0) -> Response:
    headers = {"Cache-Control": "no-store"}
    return Response(json_bytes(found, indent), headers=headers, media_type=JSON)
