"""The route ``POST /doctor``, which runs the node's own checks for ``weft doctor``.

The checks send packets and test writes. The method is therefore POST, which restricts the route to
callers who may change the node.

Ref: docs/reference/http-api.md.
"""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable

import anyio
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from weftnet.api.routing import JSON, route
from weftnet.api.views.printable import json_bytes

Prove = Callable[[], Awaitable[list[dict[str, object]]]]


def routes(prove: Prove | None) -> list[Route]:
    """Return the route, or no route without ``prove``.

    Requests that arrive while the checks are running share the result of that run.
    """
    if prove is None:
        return []
    running, body, ended_at = anyio.Lock(), b"", -math.inf

    async def handle(_: Request) -> Response:
        nonlocal body, ended_at
        asked_at = time.monotonic()
        async with running:
            if ended_at < asked_at:
                body = json_bytes(await prove(), indent=4)
                ended_at = time.monotonic()
            return Response(body, media_type=JSON)

    return [route("/doctor", handle, "POST")]
