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

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any, Final

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from weftnet.api.guard import read_body
from weftnet.api.node_view import NodeView
from weftnet.api.routing import JSON, fields_of, route
from weftnet.api.views.printable import NIL, json_text, printable
from weftnet.base.address_plan import FAMILIES
from weftnet.base.ip import Family
from weftnet.base.names import PeerName
from weftnet.mesh.gossip.dns_wire import NUMBERS, Name, State, parse_address
from weftnet.nameserver.status import NamesView

if TYPE_CHECKING:
    from weftnet.nameserver.service import NameService

_REMARKS: Final = ("remarks", "true")
_ID_SHOWN_LEN: Final = 12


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
            for name, state in _only(families, self._names.view().entries())
        ]
        return PlainTextResponse(json_text(found or NIL) + "\n")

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


def _only(
    families: Collection[Family], entries: list[tuple[Name, State]]
) -> list[tuple[Name, State]]:
    ranges = [NUMBERS[family] for family in families]
    return [entry for entry in entries if any(entry[0].addr in each for each in ranges)]


def _bad_address(request: Request) -> Response:
    return _error(f"invalid IP Address: {printable(request.path_params['ip'])}", 400)


def _error(text: str, code: int) -> Response:
    return PlainTextResponse(f"{printable(text)}\n", code)


# Status, report and metrics ----------------------------------------------------------------------


def status(view: NodeView) -> str | None:
    """Return the text of ``GET /status/dns``, a line for each name; None if DNS is off."""
    if view.names is None:
        return None
    domain = f".{view.names.domain}"
    living = [(name, name.address) for name, state in view.names.entries() if not state.tombstone]
    width = max((15, *(len(address) for _, address in living)))
    return "".join(
        f"{name.hostname.removesuffix(domain):<12} {address:<{width}} "
        f"{name.container[:_ID_SHOWN_LEN]:>12} {PeerName.from_int(name.origin)}\n"
        for name, address in living
    )


def records(view: NodeView) -> list[dict[str, Any]] | None:
    """Return the JSON records of ``GET /status/dns``; None if DNS is off."""
    if view.names is None:
        return None
    return [_record(name, state) for name, state in view.names.entries() if not state.tombstone]


def summary(view: NamesView) -> dict[str, Any]:
    """Return the DNS section of ``GET /status`` as a JSON record."""
    return {
        "Domain": view.domain,
        "Upstream": list(view.upstream),
        "Address": ",".join(view.addresses),
        "TTL": view.ttl,
        "Entries": view.living,
    }


def report(view: NamesView) -> dict[str, Any]:
    """Return the DNS section of the report: Weave Net's keys, plus ``Entries6`` for IPv6."""
    entries = view.entries()
    ipv4, ipv6 = ([_record(*each) for each in _only([family], entries)] for family in Family)
    found = summary(view) | {"Upstream": list(view.upstream) or NIL, "Entries": ipv4 or NIL}
    return found | {"Entries6": ipv6} if ipv6 else found


def _record(name: Name, state: State) -> dict[str, Any]:
    return {
        "Hostname": name.hostname,
        "Origin": str(PeerName.from_int(name.origin)),
        "ContainerID": name.container,
        "Address": name.address,
        "Version": state.version,
        "Tombstone": state.tombstone,
    }
