"""The response of a node with a peers file to requests about containers: it has none."""

from __future__ import annotations

from typing import Final

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from weftnet.api.routing import route

_NO_CONTAINERS: Final = (
    "this node has a peers file (--static), so it has no containers and no addresses for the host; "
    "remove --static from its options for those\n"
)
_CHANGES: Final = ("/attach/{id}", "/expose", "/expose/{ip}/{length}")


def routes() -> list[Route]:
    """Return the routes that a node without a peers file has, each with this response."""
    return [
        *(route(path, _absent, method) for path in _CHANGES for method in ("POST", "DELETE")),
        *(route(path, _absent) for path in ("/attach", "/audit", "/expose")),
    ]


async def _absent(_: Request) -> Response:
    return PlainTextResponse(_NO_CONTAINERS, status_code=404)
