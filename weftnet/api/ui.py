"""The handlers of the web UI (``GET /ui``) and of its network diagram (``GET /ui/picture.svg``).

The browser polls while its tab is visible, and updates the parts of the page that have changed.
Between two requests, the node keeps the last reading of its traffic counters. It does no work for
the UI unless a request arrives.

The names of peers and containers cannot inject code: the content security policy forbids every
script except the UI's own.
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

from weftnet.api.attach import ContainerHost
from weftnet.api.networks import NetworkHost
from weftnet.api.node_view import NodeView, Observe
from weftnet.api.policy import DenialAccess
from weftnet.api.views.overview import counts, denial_list, overview
from weftnet.linux.traffic import read_bytes
from weftnet.ui.findings import changes
from weftnet.ui.meter import LEAST_S, Meter
from weftnet.ui.overview import DenialList, Overview
from weftnet.ui.page import Query, page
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
#: The content security policy of the SVG file, which has inline styles and no script.
_PICTURE_POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'"
_CHANGES_MAX: Final = 20


class WebUi:
    """The request handlers of the web UI, which is read-only."""

    def __init__(
        self,
        observe: Observe,
        containers: ContainerHost | None,
        denials: DenialAccess | None,
        networks: NetworkHost | None,
    ) -> None:
        self._denials = denials
        self._networks = networks
        self._observe = observe
        self._containers = containers
        self._meter = Meter()
        self._last: Overview | None = None
        self._changes: deque[tuple[str, str]] = deque(maxlen=_CHANGES_MAX)

    async def page(self, request: Request) -> Response:
        """Return the HTML, or 304 if the client has it already."""
        asked = request.query_params
        query = Query(asked.get("host", ""), asked.get("find", ""), "narrow" in asked)
        node = await self._observe(0)
        view = self._sample(node, query.chosen, query.find)
        networks = None if self._networks is None else self._networks.view(node).tables(query)
        denials = self._denial_list(request, query)
        body = page(view, query, tuple(self._changes), denials, networks).encode()
        tag = f'"{hashlib.sha256(body).hexdigest()[:32]}"'
        headers = _HEADERS | {"Content-Security-Policy": _PAGE_POLICY, "ETag": tag}
        if denials is not None and not denials.locked:
            headers["Cache-Control"] = "no-store"
        if request.headers.get("if-none-match") == tag:
            return Response(status_code=304, headers=headers)
        return Response(body, headers=headers, media_type="text/html")

    async def picture(self) -> Response:
        """Return the diagram. Without a recent reading, measuring the traffic takes a second."""
        if not self._meter.is_fresh(time.monotonic()):
            self._sample(await self._observe(0))
            await anyio.sleep(LEAST_S)
        body = picture(
            self._sample(await self._observe(0)),
            time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime()),
        )
        headers = _HEADERS | {"Content-Security-Policy": _PICTURE_POLICY}
        return Response(body, headers=headers, media_type="image/svg+xml")

    def asset(self, name: str) -> Response:
        """Return a static file."""
        if name not in _ASSETS:
            raise HTTPException(404)
        return Response(asset(name), headers=_HEADERS, media_type=_ASSETS[name])

    def _denial_list(self, request: Request, query: Query) -> DenialList | None:
        if self._denials is None:
            return None
        if not self._denials.admits(request):
            return DenialList(locked=True)
        return denial_list(self._denials.cluster.recent(), query)

    def _sample(self, view: NodeView, chosen: str = "", find: str = "") -> Overview:
        """Return the current state, and note what has changed since the last request."""
        attached = None if self._containers is None else self._containers.running()
        now = time.monotonic()
        watched = self._meter.is_fresh(now)
        traffic = self._meter.read(counts(view, attached, read_bytes()), now)
        found = overview(view, attached, traffic, chosen, find)
        if self._last is not None and watched:
            clock = time.strftime("%H:%M:%S", time.gmtime(view.now_s))
            self._changes.extendleft((clock, text) for text in changes(self._last, found))
        elif not watched:
            self._changes.clear()
        self._last = found
        return found
