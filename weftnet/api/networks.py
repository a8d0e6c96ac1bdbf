"""The HTTP routes ``/networks`` and ``/endpoints``: the networks and containers of all hosts.

Ref: docs/reference/http-api.md#networks.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from weftnet.api.node_view import NodeView, Observe
from weftnet.api.routing import JSON, route, text_response
from weftnet.api.views.printable import json_bytes, printable
from weftnet.base.errors import ConfigError
from weftnet.contract.networks import DEFAULT_NETWORK

if TYPE_CHECKING:
    from weftnet.api.views.network_records import NetworksView

_ABSENT: Final = (
    "this node has no networks by name, since it allocates no addresses or runs on Kubernetes"
)


class NetworkHost(msgspec.Struct, frozen=True):
    """The operations on a node's networks that the routes need.

    ``remove`` removes a network from this host, or raises ConfigError. ``forget`` also deletes, on
    all nodes, the records that unreachable hosts have of the network.
    """

    view: Callable[[NodeView], NetworksView]
    remove: Callable[[str], Awaitable[None]]
    forget: Callable[[str], Awaitable[None]]


def routes(observe: Observe, host: NetworkHost | None) -> list[Route]:
    """Return the routes. Without ``host``, each responds with an error that says why."""

    def required() -> NetworkHost:
        if host is None:
            raise ConfigError(_ABSENT)
        return host

    async def current() -> NetworksView:
        return required().view(await observe(0))

    async def networks(_: Request) -> Response:
        return _json((await current()).networks())

    async def endpoints(_: Request) -> Response:
        return _json((await current()).endpoints())

    async def inspect(request: Request) -> Response:
        name = request.path_params["name"]
        found = (await current()).inspect(name)
        return _unknown(name) if found is None else _json(found)

    async def remove(request: Request) -> Response:
        name, own = request.path_params["name"], required()
        if name == DEFAULT_NETWORK:
            raise ConfigError(f'"{name}" is the default network, and cannot be removed')
        if (await current()).inspect(name) is None:
            return _unknown(name)
        await own.remove(name)
        if request.query_params.get("force") == "true":
            await own.forget(name)
        return _json({"Name": name, "Hosts": (await current()).hosts(name)})

    return [
        route("/networks", networks),
        route("/networks/{name:path}", inspect),
        route("/networks/{name:path}", remove, "DELETE"),
        route("/endpoints", endpoints),
    ]


def _json(value: object) -> Response:
    return Response(json_bytes(value), media_type=JSON)


def _unknown(name: str) -> Response:
    return text_response(f'no host has a network "{printable(name)}"\n', 404)
