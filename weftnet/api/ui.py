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
from collections.abc import Iterable, Mapping
from operator import attrgetter
from typing import Final

import anyio
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from weftnet.api.attach import ContainerHost
from weftnet.api.networks import NetworkHost
from weftnet.api.node_view import Observe
from weftnet.api.policy import DenialAccess
from weftnet.api.views.report import build
from weftnet.containers.records import Attachment
from weftnet.contract.report import Report
from weftnet.linux.traffic import read_bytes
from weftnet.policy.watch.fair_log import fair_selection
from weftnet.policy.watch.records import Denial
from weftnet.ui.formatting import short_id
from weftnet.ui.markup import html
from weftnet.ui.meter import LEAST_S, Counts, Meter, Traffic
from weftnet.ui.overview import Container, DenialList, Overview
from weftnet.ui.page import page
from weftnet.ui.picture import asset, picture
from weftnet.ui.search import Query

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
_DENIALS_MAX: Final = 50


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

    async def page(self, request: Request) -> Response:
        """Return the HTML, or 304 if the client has it already."""
        asked = request.query_params
        query = Query(asked.get("host", ""), asked.get("find", ""), "narrow" in asked)
        node = await self._observe(0)
        report = build(node, dns_entries=bool(query.wanted))
        networks = None if self._networks is None else self._networks.view(node).listed()
        denials = self._denial_list(request, query)
        body = html(
            page(Overview(report, *self._measure(report), networks, denials), query)
        ).encode()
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
            self._measure(build(await self._observe(0), dns_entries=False))
            await anyio.sleep(LEAST_S)
        report = build(await self._observe(0), dns_entries=False)
        moment = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
        body = picture(Overview(report, *self._measure(report)), moment)
        headers = _HEADERS | {"Content-Security-Policy": _PICTURE_POLICY}
        return Response(body, headers=headers, media_type="image/svg+xml")

    def asset(self, name: str) -> Response:
        """Return a static file."""
        if name not in _ASSETS:
            raise HTTPException(404)
        return Response(asset(name), headers=_HEADERS, media_type=_ASSETS[name])

    def _denial_list(self, request: Request, query: Query) -> DenialList | None:
        """Return the latest denials that match the search, newest first.

        The rows are shared fairly among tenants (usually the senders' namespaces), so that one
        tenant cannot crowd out the others.
        """
        if self._denials is None:
            return None
        if not self._denials.admits(request):
            return DenialList(locked=True)
        found = self._denials.cluster.recent()
        matching = [each for each in reversed(found.denials) if query.matches(*_texts(each))]
        shown = fair_selection(matching, _DENIALS_MAX)
        rows = [
            (one.number, one.audited, (time.strftime("%T", time.gmtime(one.time_s)), *_texts(one)))
            for one in sorted(shown, key=attrgetter("time_s"), reverse=True)
        ]
        nodes = found.nodes - len(found.missing)
        return DenialList(rows, len(found.denials), nodes, tuple(found.gaps()))

    def _measure(self, report: Report) -> tuple[Mapping[str, Traffic], list[Container] | None]:
        """Read the counters. Return the traffic by peer name, and this host's containers."""
        attached = None if self._containers is None else self._containers.running()
        traffic = self._meter.read(counts(report, attached or (), read_bytes()), time.monotonic())
        return traffic, None if attached is None else [_container(one, traffic) for one in attached]


def counts(report: Report, attached: Iterable[Attachment], interfaces: Counts) -> Counts:
    """Return the bytes that each peer and container has sent and received.

    A container's key is the host end of its veth, whose counters are in ``interfaces``. That end
    receives what the container sends, so its two counters are swapped. Bytes that the flow cache
    delivers to a container bypass the host end, so they are added.
    """
    links = (*report.forwarders, *report.path_forwarders)
    found = {each.name: (each.rx_bytes, each.tx_bytes) for each in links}
    delivered = report.flow_cache["DeliveredBytes"] if report.flow_cache else {}
    for each in attached:
        if each.host_ifname in interfaces:
            sent, received = interfaces[each.host_ifname]
            found[each.host_ifname] = received, sent + delivered.get(each.host_ifname, 0)
    return found


def _container(one: Attachment, traffic: Mapping[str, Traffic]) -> Container:
    name, addresses = one.label or short_id(one.container), tuple(map(str, one.addresses))
    return Container(one.container, name, one.ifname, addresses, traffic.get(one.host_ifname))


def _texts(denial: Denial) -> tuple[str, ...]:
    return denial.node, *denial.ends, denial.service, denial.verdict, denial.reason
