"""``GET /ui``, the page to look at, and ``GET /ui/picture.svg``, the same picture as a file.

The page asks for itself again while somebody looks at it, and changes what differs. A node keeps
the last reading of its counters between two requests, and does nothing without one. Whatever other
routers and containers are called is text: the page's policy forbids every script but its own.
"""

from __future__ import annotations

import hashlib
import time
from collections import deque
from typing import Final

import anyio
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from weftnet.control.api.attach import ContainerHost
from weftnet.control.api.routing import route
from weftnet.control.api.views.overview import counts, overview
from weftnet.control.node import Observe
from weftnet.linux.traffic import read_bytes
from weftnet.ui.findings import changes
from weftnet.ui.meter import LEAST_S, Meter
from weftnet.ui.overview import Overview
from weftnet.ui.page import Question, page
from weftnet.ui.picture import asset, picture

_ASSETS: Final = {
    "page.js": "text/javascript",
    "page.css": "text/css",
    "picture.css": "text/css",
    "icon.svg": "image/svg+xml",
}
_HEADERS: Final = {
    "Cache-Control": "no-cache",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
_PAGE_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "form-action 'self'; base-uri 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)
#: The file has its style in itself, and no script.
_PICTURE_POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'"
_CHANGES_MAX: Final = 20


def routes(observe: Observe, containers: ContainerHost | None) -> list[Route]:
    """Return the routes of the page. Nothing can be changed by them."""
    pages = _Pages(observe, containers)
    return [
        route("/ui", pages.page),
        route("/ui/picture.svg", pages.picture),
        route("/ui/{name}", pages.asset),
    ]


class _Pages:
    def __init__(self, observe: Observe, containers: ContainerHost | None) -> None:
        self._observe = observe
        self._containers = containers
        self._meter = Meter()
        self._last: Overview | None = None
        self._changes: deque[tuple[str, str]] = deque(maxlen=_CHANGES_MAX)

    async def page(self, request: Request) -> Response:
        """Answer with the page, or with 304 if it is the one that the client has."""
        query = request.query_params
        question = Question(query.get("host", ""), query.get("find", ""))
        view = await self._look(question.chosen)
        body = page(view, question, tuple(self._changes)).encode()
        tag = f'"{hashlib.sha256(body).hexdigest()[:32]}"'
        headers = _HEADERS | {"Content-Security-Policy": _PAGE_POLICY, "ETag": tag}
        if request.headers.get("if-none-match") == tag:
            return Response(status_code=304, headers=headers)
        return Response(body, headers=headers, media_type="text/html")

    async def picture(self, _: Request) -> Response:
        """Answer with the picture; traffic takes a second to measure if nobody has just looked."""
        if not self._meter.is_fresh(time.monotonic()):
            await self._look()
            await anyio.sleep(LEAST_S)
        body = picture(await self._look(), time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime()))
        headers = _HEADERS | {"Content-Security-Policy": _PICTURE_POLICY}
        return Response(body, headers=headers, media_type="image/svg+xml")

    async def asset(self, request: Request) -> Response:
        """Answer with a part of the page that is always the same."""
        name = request.path_params["name"]
        if name not in _ASSETS:
            raise HTTPException(404)
        return Response(asset(name), headers=_HEADERS, media_type=_ASSETS[name])

    async def _look(self, chosen: str = "") -> Overview:
        """Return the state of now, and note what has changed since somebody looked last."""
        view = await self._observe(0)
        attached = None if self._containers is None else self._containers.attachments.records
        now = time.monotonic()
        watched = self._meter.is_fresh(now)
        traffic = self._meter.read(counts(view, attached, read_bytes()), now)
        found = overview(view, attached, traffic, chosen)
        if self._last is not None and watched:
            clock = time.strftime("%H:%M:%S", time.gmtime(view.now_s))
            self._changes.extendleft((clock, text) for text in changes(self._last, found))
        elif not watched:
            self._changes.clear()
        self._last = found
        return found
