"""Denied connections over HTTP, and who may see them.

    GET  /policy/denied           after=NUMBER   JSON list of this node's; waits for one if needed
    GET  /policy/denied/cluster   after=CURSOR   those of all nodes, and the nodes that are missing
    POST /policy/denied/token                    a token that stands for the Unix socket over TCP

Denials show who talks to whom in every namespace. Over TCP, a pod on the host's network and a
port-forward both look like root, so the cluster's denials need the Unix socket, which only this pod
and the host have. Root may read this node's own over TCP too, as it may change the node.

Source of truth: docs/operate/security.md#who-sees-denied-connections.
"""

from __future__ import annotations

import hmac
import secrets
import time
from typing import TYPE_CHECKING, Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from weftnet.api.caller import caller_of
from weftnet.api.forms import FormError
from weftnet.api.guard import RefusedError, may_change
from weftnet.api.policy import enforcing
from weftnet.api.routing import route
from weftnet.api.views.printable import json_bytes

if TYPE_CHECKING:
    from weftnet.policy.denials import Denials
    from weftnet.policy.watch.service import ClusterWatch

TOKEN_S: Final = 8 * 3600
#: How long a request for this node's denials waits for one.
_WAIT_S: Final = 25.0
_AFTER_LEN_MAX: Final = 18
_CLIENT_GONE: Final = 499
_REFUSAL: Final = (
    "the cluster's denials need the Unix socket, and this node's need root; run this in its pod"
)


class DenialAccess:
    """This node's denials and the cluster's, with the tokens for them; these end with the process.

    A token is its expiry and a MAC of that, so none is stored.
    """

    def __init__(self, own: Denials, cluster: ClusterWatch) -> None:
        self.own = own
        self.cluster = cluster
        self._secret = secrets.token_bytes(32)

    def token(self) -> str:
        """Make a token."""
        return self._signed(str(int(time.time()) + TOKEN_S))

    def admits(self, request: Request) -> bool:
        """Return whether the client may see the denials of all nodes."""
        if _is_on_socket(request):
            return True
        token = request.headers.get("authorization", "").removeprefix("Bearer ")
        expiry = token.partition(".")[0]
        is_ours = hmac.compare_digest(token.encode(), self._signed(expiry).encode())
        return is_ours and time.time() < int(expiry)

    def _signed(self, expiry: str) -> str:
        return f"{expiry}.{hmac.digest(self._secret, expiry.encode(), 'sha256')[:16].hex()}"


def _is_on_socket(request: Request) -> bool:
    caller = caller_of(request)
    return caller.is_unix and caller.trusted


def routes(access: DenialAccess | None) -> list[Route]:
    """Return the routes; without ``access`` each responds with the reason."""

    async def own(request: Request) -> Response:
        after = request.query_params.get("after", "0")
        if not after.isdecimal() or len(after) > _AFTER_LEN_MAX:
            raise FormError(f"after: {after[:32]!r} is not a number")
        found, caller = enforcing(access), caller_of(request)
        if not found.admits(request) and (caller.uid is None or not await may_change(request)):
            raise RefusedError(403, _REFUSAL)
        with caller.while_present():
            return _json(await found.own.after(int(after), _WAIT_S), indent=2)
        return Response(status_code=_CLIENT_GONE)

    async def cluster(request: Request) -> Response:
        found = enforcing(access)
        if not found.admits(request):
            raise RefusedError(403, _REFUSAL)
        return _json(await found.cluster.after(request.query_params.get("after", "")[:32]))

    async def token(request: Request) -> Response:
        found = enforcing(access)
        if not _is_on_socket(request):  # or a token could renew itself
            raise RefusedError(403, _REFUSAL)
        return _json({"Token": found.token()})

    return [
        route("/policy/denied", own),
        route("/policy/denied/cluster", cluster),
        route("/policy/denied/token", token, "POST"),
    ]


def _json(found: object, indent: int = 0) -> Response:
    headers = {"Cache-Control": "no-store"}
    return Response(json_bytes(found, indent), headers=headers, media_type="application/json")
