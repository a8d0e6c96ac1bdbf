"""The HTTP routes for DNS names: ``/name``, ``/domain`` and ``/dns-address``, as in Weave Net.

    PUT    /name/{container}/{ip}    fqdn=NAME check-alive=true   one name at one address; 204
    PUT    /name/{container}         fqdn=NAME…                   the names of an attached container
    POST   /name/{container}/claim                                make a copy the holder; 204
    DELETE /name[/{container}[/{ip}]]   fqdn=NAME                 all names that match; 204
    GET    /name    family=ipv6|both              JSON list of entries, including deleted entries
    GET    /domain, /dns-address, /dns-address-port
    GET    /dns-args                 options for podman and Docker

A name outside the node's domain is ignored, but the status is still 204. The status 503 means that
the DNS server has no address that containers can use, or that a disk write failed.
``PUT /name/{container}``, ``POST …/claim`` and ``GET /dns-args`` do not exist in Weave Net.

Ref: docs/reference/http-api.md#dns, vectors ``http_api_samples.json``.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from weftnet.api.guard import read_body
from weftnet.api.routing import JSON, fields_of, route
from weftnet.api.views.printable import json_text, printable
from weftnet.base.address_plan import FAMILIES
from weftnet.mesh.gossip.dns_wire import NUMBERS, parse_address

if TYPE_CHECKING:
    from weftnet.nameserver.service import NameService

_REMARKS: Final = ("remarks", "true")


def routes(names: NameService | None) -> list[Route]:
    """Return the routes. Without ``names`` there are none, and the paths respond with 404."""
    if names is None:
        return []
    handlers = _Handlers(names)
    return [
        route("/name/{container}/{ip}", handlers.add, "PUT"),
        route("/name/{container}", handlers.name_container, "PUT"),
        route("/name/{container}/claim", handlers.claim, "POST"),
        route("/name/{container}/{ip}", handlers.remove, "DELETE"),
        route("/name/{container}", handlers.remove, "DELETE"),
        route("/name", handlers.remove, "DELETE"),
        route("/name", handlers.entries),
        route("/domain", handlers.domain),
        route("/dns-address", handlers.address),
        route("/dns-address-port", handlers.address_port),
        route("/dns-args", handlers.arguments),
    ]


class _Handlers:
    """The handlers of the routes, one method each."""

    def __init__(self, names: NameService) -> None:
        self._names = names

    async def add(self, request: Request) -> Response:
        """Add one name at one address."""
        if (address := _address(request)) is None:
            return _bad_address(request)
        container = request.path_params["container"]
        fields = fields_of(await read_body(request), request.url.query)
        given = dict(reversed(fields))
        name = given.get("fqdn", "")
        added = bool(name) and await self._names.local.add(container, name, address)
        check = added and given.get("check-alive") == "true"
        if check and await self._names.local.runs(container) is False:
            await self._names.local.remove(container, name, address)
        return Response(status_code=204)

    async def name_container(self, request: Request) -> Response:
        """Replace the names of an attached container. A request without names removes them all."""
        fields = fields_of(await read_body(request), request.url.query)
        names = [value for key, value in fields if key == "fqdn" and value]
        container = request.path_params["container"]
        await self._names.local.name_container(container, names)
        remarks = self._names.local.remarks(container, names) if _REMARKS in fields else ()
        text = "".join(f"{printable(line)}\n" for line in remarks)
        return PlainTextResponse(text) if text else Response(status_code=204)

    async def claim(self, request: Request) -> Response:
        """Make a container the holder of its names."""
        await self._names.local.claim(request.path_params["container"])
        return Response(status_code=204)

    async def remove(self, request: Request) -> Response:
        """Remove the names that match path and query."""
        address = None
        if "ip" in request.path_params and (address := _address(request)) is None:
            return _bad_address(request)
        fields: Mapping[str, str] = dict(fields_of(b"", request.url.query))
        container = request.path_params.get("container")
        await self._names.local.remove(container, fields.get("fqdn") or None, address)
        return Response(status_code=204)

    async def entries(self, request: Request) -> Response:
        """Return the DNS entries, by default only for IPv4. The request must accept JSON."""
        if request.headers.get("accept") != JSON:
            return Response(status_code=405)
        if (families := FAMILIES.get(request.query_params.get("family", "ipv4"))) is None:
            return _error(f"family: give one of {', '.join(FAMILIES)}", 400)
        found = [
            {
                "ContainerID": name.container,
                "Origin": name.origin,
                "Addr": name.address,
                "Hostname": name.hostname,
                "Version": state.version,
                "Tombstone": state.tombstone,
            }
            for name, state in self._names.view().entries()
            if any(name.addr in NUMBERS[family] for family in families)
        ]
        return PlainTextResponse(json_text(found or None) + "\n")

    async def domain(self, _: Request) -> Response:
        """Return the domain."""
        return PlainTextResponse(self._names.domain.text)

    async def address(self, _: Request) -> Response:
        """Return the address of the DNS server for containers."""
        found = self._names.resolvers(any_port=True)
        return PlainTextResponse(found[0]) if found else _error(self._names.no_address(), 503)

    async def address_port(self, _: Request) -> Response:
        """Return the address and port of the DNS server for containers."""
        found = self._names.view().addresses
        return PlainTextResponse(found[0]) if found else _error(self._names.no_address(), 503)

    async def arguments(self, _: Request) -> Response:
        """Return the options that make this node a container's resolver."""
        if not (servers := [f"--dns={address}" for address in self._names.resolvers()]):
            return _error(self._names.no_address(), 503)
        search = [f"--dns-search={domain}" for domain in self._names.search()]
        return PlainTextResponse(" ".join((*servers, *search)))


def _address(request: Request) -> int | None:
    return parse_address(request.path_params["ip"])


def _bad_address(request: Request) -> Response:
    return _error(f"invalid IP Address: {printable(request.path_params['ip'])}", 400)


def _error(text: str, code: int) -> Response:
    return PlainTextResponse(f"{printable(text)}\n", code)
