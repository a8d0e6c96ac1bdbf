"""The Starlette applications of a node's HTTP API, status port and metrics port.

This module assembles the routes of the other modules in this package. It also has the handlers for
status, report, metrics, ``/connect`` and ``/forget``.

An error response is one line of plain text, and no input from a client may cause a traceback.
:mod:`weftnet.api.guard` checks what each caller is allowed to do.

Ref: docs/reference/http-api.md#rules, and the test vectors in tests/vectors.
"""

from __future__ import annotations

import math
import posixpath
import re
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import cache, partial
from html import escape
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol
from urllib.parse import quote

import anyio
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from weftnet.api import attach as attach_routes
from weftnet.api import doctor as doctor_routes
from weftnet.api import host as host_routes
from weftnet.api import ipam as ipam_routes
from weftnet.api import members as member_routes
from weftnet.api import names as names_routes
from weftnet.api import networks as network_routes
from weftnet.api import ping as ping_routes
from weftnet.api import policy as policy_routes
from weftnet.api.guard import Guard, read_body
from weftnet.api.http_addr import TcpAddr
from weftnet.api.node_view import Observe
from weftnet.api.policy import DenialAccess
from weftnet.api.routing import (
    ERROR_HANDLERS,
    JSON,
    Endpoint,
    PeersForm,
    parse_peers,
    route,
    text_response,
)
from weftnet.api.views import report, status
from weftnet.api.views.printable import json_bytes, printable
from weftnet.api.views.template import RenderError, Template
from weftnet.base.threads import run_in_thread
from weftnet.contract.report import Report
from weftnet.host.address_spec import AddressSpec
from weftnet.host.service import HostService
from weftnet.ipam.service import IpamService
from weftnet.options.pod_refusals import refusal

MACS_MAX: Final = 100_000
METRICS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
_FIXED: Final = "peers are fixed by the peers file (--static); change it and send SIGHUP"
#: Paths of Docker's API. Weave Net's proxy served them on the socket that is now this API's.
_DOCKER_PATH: Final = re.compile(r"/(_ping|version|info|v1\.[0-9]+/.*)")
_NOT_DOCKER: Final = (
    "this is not Docker; unset DOCKER_HOST. Weftnet has no Docker proxy: run containers with "
    "--net=weave"
)

Text = Callable[[Report], str | None]
Records = Callable[[Report], Any]

#: The pause after a :class:`PacedResponse` is built, as a multiple of the CPU time for building it.
_PAUSE_FACTOR: Final = 9
_PAUSE_MAX_S: Final = 3.0


class Commands(Protocol):
    """Changes to a node's configured peers. Each change is on disk before its method returns."""

    async def connect(self, peers: list[str], *, replace: bool) -> list[str]:
        """Add ``peers`` (``host[:port]``) to the configured peers, or with ``replace`` set them.

        Returns an error message for each peer that was refused. The other peers are accepted.

        Raises:
            ConfigError: the change could not be stored; nothing was changed.
        """

    async def forget(self, peers: list[str]) -> None:
        """Stop connecting to these peers; existing connections stay.

        Raises:
            ConfigError: the change could not be stored.
        """


if TYPE_CHECKING:
    from weftnet.api.ui import WebUi
    from weftnet.members.commands import MemberCommands
    from weftnet.nameserver.service import NameService
    from weftnet.policy.queries.live import LiveQueries
    from weftnet.policy.service import PolicyService


class Services(NamedTuple):
    """The components of a node that the API serves besides status. Each may be None.

    None has these meanings:

    * ``commands``: the peers cannot be changed, and such requests get an error.
    * ``ipam``: the node allocates no addresses, and the IPAM paths respond with 404.
    * ``containers``: the node attaches no containers.
    * ``host``: the host cannot be given an address on the overlay (``weft expose``).
    * ``names``: DNS is switched off.
    * ``policy`` and ``denials``: the node enforces no network policy.
    * ``remove_networks``: the node is not a network driver for Docker.
    * ``networks``: the node lists no networks.
    * ``members``: the node signs no member list.

    ``of_pod`` is what a node in a pod exposes at each start. Such a node refuses some changes.
    For ``tracker``, see :func:`weftnet.api.ipam.routes`.
    """

    commands: Commands | None = None
    ipam: IpamService | None = None
    tracker: str = ""
    containers: attach_routes.ContainerHost | None = None
    host: HostService | None = None
    names: NameService | None = None
    policy: PolicyService | None = None
    denials: DenialAccess | None = None
    policy_queries: LiveQueries | None = None
    remove_networks: Callable[[], Awaitable[None]] | None = None
    ping: ping_routes.Ping | None = None
    prove: doctor_routes.Prove | None = None
    networks: network_routes.NetworkHost | None = None
    members: MemberCommands | None = None
    of_pod: Sequence[AddressSpec] = ()


def build_app(observe: Observe, services: Services, named: Sequence[TcpAddr] = ()) -> Starlette:
    """Build the application for ``--http-addr``.

    ``observe`` gathers the state of the node for each request. ``named`` are the TCP addresses
    that take changes.
    """
    commands, in_pod = services.commands, bool(services.of_pod)
    bridge = None if services.host is None else services.host.addresses
    references = None if services.containers is None else services.containers.networks
    return _application(
        [
            *ipam_routes.routes(services.ipam, services.tracker, bridge),
            *attach_routes.routes(services.containers),
            *host_routes.routes(bridge, references, services.of_pod),
            *names_routes.routes(services.names),
            *network_routes.routes(observe, services.networks),
            *member_routes.routes(observe, services.members),
            *ping_routes.routes(services.ping),
            *doctor_routes.routes(services.prove),
            *policy_routes.routes(services.policy, services.denials, services.policy_queries),
            *_status_routes(observe),
            *_ui_routes(observe, services),
            route("/metrics", _metrics_handler(observe)),
            route("/connect", _refuse("connect") if in_pod else _connect(commands), "POST"),
            route("/forget", _refuse("forget") if in_pod else _forget(commands), "POST"),
            route("/docker/networks", _remove_networks(services), "DELETE"),
        ],
        [Middleware(Guard, named=named)],
    )


def build_status_app(observe: Observe) -> Starlette:
    """Build the application for ``--status-addr``, where nothing can be changed."""
    routes = [*_status_routes(observe), route("/metrics", _metrics_handler(observe))]
    return _application(routes, [Middleware(Guard)])


def build_metrics_app(observe: Observe) -> Starlette:
    """Build the application for ``--metrics-addr``, which every pod of a cluster can reach."""
    paced = PacedResponse(partial(_exposition, observe))

    async def handle(_: Request) -> Response:
        return Response(await paced.get(), headers={"Content-Type": METRICS_TYPE})

    return _application([route("/metrics", handle)])


def _remove_networks(services: Services) -> Endpoint:
    async def handle(_: Request) -> Response:
        if services.remove_networks is not None:
            await services.remove_networks()
        return Response(status_code=204)

    return handle


def _status_routes(observe: Observe) -> list[Route]:
    endpoints: dict[str, tuple[Text, Records]] = {
        "/status": (status.summary, report.summary),
        "/status/connections": (status.connections, lambda found: list(found.router.connections)),
        "/status/paths": (status.paths, lambda found: found.paths),
        "/status/peers": (status.peers, report.peers),
        "/status/targets": (status.targets, lambda found: list(found.router.targets)),
        "/status/ipam": (status.ipam, report.ipam_shares),
        "/status/dns": (status.dns, status.dns_entries),
    }
    routes = [route(path, _status_handler(observe, *each)) for path, each in endpoints.items()]
    return [*routes, route("/report", _report_handler(observe))]


def _ui_routes(observe: Observe, services: Services) -> list[Route]:
    """Return the routes of the web UI. The UI's code is imported on the first request."""

    @cache
    def ui() -> WebUi:
        from weftnet.api.ui import WebUi

        return WebUi(observe, services.containers, services.denials, services.networks)

    async def redirect(_: Request) -> Response:
        return RedirectResponse("/ui", 302)

    async def page(request: Request) -> Response:
        return await ui().page(request)

    async def file(request: Request) -> Response:
        name = request.path_params["name"]
        return await ui().picture() if name == "picture.svg" else ui().asset(name)

    paths = {"/": redirect, "/ui/": redirect, "/ui": page, "/ui/{name}": file}
    return [route(path, endpoint) for path, endpoint in paths.items()]


def _application(routes: list[Route], middleware: Sequence[Middleware] = ()) -> Starlette:
    app = Starlette(
        routes=routes,
        middleware=middleware,
        exception_handlers={
            404: _not_found,
            405: _not_allowed,
            **ERROR_HANDLERS,
        },
    )
    app.router.redirect_slashes = False  # "/status/" is not an endpoint, as in Weave Net
    return app


# Queries ----------------------------------------------------------------------------------------


def _status_handler(observe: Observe, text: Text, records: Records) -> Endpoint:
    """Make a handler that responds with text or JSON, or with 404 if ``text`` returns None."""

    async def handle(request: Request) -> Response:
        found = report.build(await observe(0), dns_entries=text is status.dns)
        code = 200 if found.ready else 503
        if _wants_json(request) and (selected := records(found)) is not None:
            return Response(json_bytes(selected, indent=4), code, media_type=JSON)
        body = text(found)
        return await _not_found(request, None) if body is None else text_response(body, code)

    return handle


def _report_handler(observe: Observe) -> Endpoint:
    async def handle(request: Request) -> Response:
        if _wants_json(request):
            macs_max = 0 if request.query_params.get("macs") == "false" else MACS_MAX
            body = json_bytes(report.build(await observe(macs_max)), indent=4)
            return Response(body, media_type=JSON)
        formats = request.query_params.getlist("format")
        if len(formats) != 1:
            return text_response("error: must supply one format parameter\n", 400)
        template = Template(formats[0])
        data = report.build(await observe(MACS_MAX))
        try:
            return text_response(await run_in_thread(template.render, data))
        except RenderError as err:  # Weave Net gives the client no more detail
            raise RenderError("error during template execution") from err

    return handle


async def _exposition(observe: Observe) -> bytes:
    from weftnet.api.views.metrics import exposition

    return exposition(report.build(await observe(0), dns_entries=False))


def _metrics_handler(observe: Observe) -> Endpoint:
    async def handle(_: Request) -> Response:
        body = await _exposition(observe)
        return Response(body, headers={"Content-Type": METRICS_TYPE})

    return handle


# Changes ----------------------------------------------------------------------------------------


def _refuse(command: str) -> Endpoint:
    async def handle(_: Request) -> Response:
        raise refusal(command)

    return handle


def _connect(commands: Commands | None) -> Endpoint:
    async def change(request: Request) -> Response:
        form = await _form(request)
        errors = [_FIXED]
        if commands is not None:
            errors = await commands.connect(form.peers, replace=form.replace)
        return text_response(
            "".join(f"{printable(error)}\n" for error in errors), 400 if errors else 200
        )

    return change


def _forget(commands: Commands | None) -> Endpoint:
    async def change(request: Request) -> Response:
        form = await _form(request)
        if commands is None:
            return text_response(f"{_FIXED}\n", 400)
        await commands.forget(form.peers)
        return Response()

    return change


async def _form(request: Request) -> PeersForm:
    return parse_peers(await read_body(request), request.url.query)


# Responses --------------------------------------------------------------------------------------


def _wants_json(request: Request) -> bool:
    return any(JSON in each for each in request.headers.getlist("accept"))


async def _not_found(request: Request, _: Exception | None) -> Response:
    path = request.scope["path"]
    if _DOCKER_PATH.fullmatch(path):  # A Docker client would read 404 as "no such container".
        return Response(json_bytes({"message": _NOT_DOCKER}), 400, media_type=JSON)
    # Like Weave Net, redirect to the normalised path even if that path has no endpoint.
    if path.startswith("/") and (clean := _cleaned(path)) != path:
        query = request.url.query
        where = quote(clean) + (f"?{query}" if query else "")
        body = f'<a href="{escape(where)}">Moved Permanently</a>.\n\n'
        return Response(
            body if request.method == "GET" else None,
            301,
            headers={"Location": where},
            media_type="text/html" if request.method in ("GET", "HEAD") else None,
        )
    return text_response("404 page not found\n", 404)


def _cleaned(path: str) -> str:
    """Return ``path`` without doubled slashes, ``.`` and ``..``. A trailing slash is kept."""
    clean = posixpath.normpath(f"/{path.lstrip('/')}")
    return f"{clean}/" if path.endswith("/") and clean != "/" else clean


async def _not_allowed(_: Request, __: Exception) -> Response:
    # The 405 response has no Allow header, because each route knows only its own method.
    return Response(status_code=405)


class PacedResponse:
    """A response body whose rebuilding is rate-limited to about a tenth of the CPU time.

    Each build is followed by a pause. Requests that arrive during the pause wait and share the next
    build, so a body is never older than the request that gets it.
    """

    def __init__(self, make: Callable[[], Awaitable[bytes]]) -> None:
        self._make = make
        self._lock = anyio.Lock()
        self._body = b""
        self._begun_at = self._next_at = -math.inf

    async def get(self) -> bytes:
        """Return a body whose build began after this call."""
        asked_at = time.monotonic()
        async with self._lock:
            if self._begun_at <= asked_at:
                await anyio.sleep(max(0.0, self._next_at - time.monotonic()))
                begun_at, cpu_s = time.monotonic(), time.thread_time()
                self._body = await self._make()
                pause_s = min(_PAUSE_FACTOR * (time.thread_time() - cpu_s), _PAUSE_MAX_S)
                self._begun_at, self._next_at = begun_at, time.monotonic() + pause_s
            return self._body
