"""The HTTP routes under ``/expose``, which give the host an address on the overlay or remove it.

    POST   /expose/{ip}/{len}[?skipNAT=true]   expose this address; 204, as in Weave Net
    DELETE /expose/{ip}/{len}                  hide it; 204, also if it was not exposed
    POST   /expose   addr=SPEC… skipNAT=true fqdn=NAME   allocate and expose; ``a.b.c.d/len …``
    POST   /expose   addr=SPEC… outboundOnly=true        the same, for a closed gateway
    POST   /expose   network=NAME…                       the same, in named networks
    DELETE /expose   addr=SPEC… or network=NAME…         hide and release; returns what was hidden
    GET    /expose                             JSON list of what is exposed

An address may be IPv4 or IPv6. An IPv4 address of the allocation range also implies the IPv6
address that is mapped from it. For the syntax of SPEC, see :mod:`weftnet.host.address_spec`; a
request without a SPEC means the default subnet. A POST that waits for an address is cancelled when
its client disconnects.

    400  the request is invalid, or the next start of the node's pod would undo it
    503  the host or the allocator cannot meet the request now

Ref: docs/protocol/packet-filter.md#exposed-addresses, docs/reference/http-api.md#rules;
vectors ``http_api_samples.json``.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from contextlib import nullcontext, suppress
from typing import Final

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from weftnet.api.caller import caller_of
from weftnet.api.guard import read_body
from weftnet.api.routing import FormError, fields_of, route
from weftnet.api.views.printable import json_bytes
from weftnet.base.errors import ConfigError
from weftnet.base.go.booleans import parse_bool
from weftnet.base.ip import Family, Interface
from weftnet.containers.local_networks import NetworkReferences
from weftnet.host.address_spec import Access, AddressSpec, FixedAddress, parse_cidr, parse_specs
from weftnet.host.addresses.reconciler import BridgeAddresses
from weftnet.ipam.address import AddressError, Cidr
from weftnet.options.pod_refusals import refusal

_JSON: Final = "application/json"
_FIELDS: Final = ("addr", "network", "skipNAT", "outboundOnly", "fqdn")
_CLIENT_GONE: Final = 499


def routes(
    addresses: BridgeAddresses | None,
    networks: NetworkReferences | None,
    of_pod: Sequence[AddressSpec] = (),
) -> list[Route]:
    """Return the routes. Without ``addresses`` there are none, and the paths respond with 404.

    ``of_pod`` is what the node exposes at each start, if it runs in a pod.
    """
    if addresses is None:
        return []
    handlers = _Handlers(addresses, networks, of_pod)
    return [
        route("/expose/{ip}/{length}", handlers.expose_address, "POST"),
        route("/expose/{ip}/{length}", handlers.hide_address, "DELETE"),
        route("/expose", handlers.expose, "POST"),
        route("/expose", handlers.hide, "DELETE"),
        route("/expose", handlers.exposed, "GET"),
    ]


class _Handlers:
    """The handlers of the routes, one method each."""

    def __init__(
        self,
        addresses: BridgeAddresses,
        networks: NetworkReferences | None,
        of_pod: Sequence[AddressSpec],
    ) -> None:
        self._addresses, self._networks, self._of_pod = addresses, networks, of_pod

    async def expose_address(self, request: Request) -> Response:
        """Expose the address in the path, without recording it in IPAM."""
        cidr = _cidr_of(request)
        form = await self._expose_form(request)
        await self._addresses.add(self._addresses.own, cidr, form.access)
        return Response(status_code=204)

    async def hide_address(self, request: Request) -> Response:
        """Hide the address in the path."""
        await self._keep_gateway([FixedAddress(cidr := _cidr_of(request))])
        await self._addresses.hide_address(cidr)
        return Response(status_code=204)

    async def expose(self, request: Request) -> Response:
        """Allocate addresses by their SPECs or networks, and expose them."""
        form = await self._expose_form(request)
        done: list[Interface] | None = None
        before = set(self._addresses.routed[self._addresses.own])
        chosen = self._named().exposing(form.networks) if form.networks else nullcontext(form.specs)
        async with chosen as specs:
            with caller_of(request).while_present():
                done = await self._addresses.expose(specs, form.access)
        # A server may repeat a plain expose at each boot, before it has its containers.
        if self._networks is not None and (form.networks or not before.issuperset(done or ())):
            await self._networks.service.fetch_records()
            await self._networks.service.become_client()
        return Response(status_code=_CLIENT_GONE) if done is None else _addresses(request, done)

    async def hide(self, request: Request) -> Response:
        """Hide addresses by their SPECs or networks, and release them."""
        form = await _form(request)
        specs = self._named().specs_of(form.networks) if form.networks else form.specs
        await self._keep_gateway(specs)
        networks = self._networks
        is_client = networks is not None and networks.service.name in networks.service.clients()
        hidden = await self._addresses.hide(specs)
        if networks is not None:
            await networks.drop_hidden()
            if is_client:
                await networks.service.become_client()
        return _addresses(request, hidden)

    async def exposed(self, _: Request) -> Response:
        """Return the exposed addresses."""
        own, is_open = self._addresses.own, self._addresses.is_open
        found = [
            {"Address": str(address), "Masquerade": masquerade, "Inbound": is_open(own, address)}
            for address, masquerade in self._addresses.routed[own].items()
        ]
        return Response(json_bytes(found, indent=4), media_type=_JSON)

    async def _expose_form(self, request: Request) -> _Form:
        form = await _form(request)
        if self._of_pod and form.access in (Access.CLOSED, Access.ROUTED):
            raise refusal("expose")
        return form

    async def _keep_gateway(self, hidden: Sequence[AddressSpec]) -> None:
        """Refuse to hide the last of the addresses that one of the pod's requests stands for."""
        for spec in self._of_pod:
            if await self._addresses.would_hide(hidden, spec):
                raise refusal("hide")

    def _named(self) -> NetworkReferences:
        if self._networks is None:
            raise ConfigError("--network: this node has no named networks; give an address instead")
        return self._networks


class _Form:
    """The fields of a request's body and query."""

    def __init__(self, fields: Iterable[tuple[str, str]]) -> None:
        values: dict[str, list[str]] = {"addr": [], "network": []}
        flags: set[str] = set()
        for name, value in fields:
            if name not in _FIELDS:
                raise FormError(f"unknown field {name!r}; known here: {', '.join(_FIELDS)}")
            if name in values:
                values[name].append(value.strip())
            elif name != "fqdn" and _flag(name, value):
                flags.add(name)
        if len(flags) > 1:
            raise FormError("skipNAT and outboundOnly cannot be combined")
        if all(values.values()):
            raise FormError("give addresses or networks, but not both")
        self.specs, self.networks = parse_specs(values["addr"]), values["network"]
        access = Access.of("outboundOnly" not in flags, "skipNAT" not in flags)
        # A network is opened to the host alone: a new address in it is a closed gateway.
        self.access = None if self.networks and not flags else access


def _flag(name: str, value: str) -> bool:
    """Parse a boolean field. An empty value is false, as if the field were missing.

    An invalid value raises FormError with the same message as in Weave Net.
    """
    said = parse_bool(value) if value else False
    if said is not None:
        return said
    quoted = json.dumps(value)
    raise FormError(
        f"unable to parse {name} option: strconv.ParseBool: parsing {quoted}: invalid syntax"
    )


async def _form(request: Request) -> _Form:
    return _Form(fields_of(await read_body(request), request.url.query))


def _cidr_of(request: Request) -> Interface:
    text = f"{request.path_params['ip']}/{request.path_params['length']}"
    if Family.of(text) is Family.IPV6:
        with suppress(ConfigError):  # Fall through, to raise Weave Net's error message below.
            return parse_cidr(text)
    try:
        Cidr.parse(text)
    except AddressError as err:
        raise ConfigError(f"unable to parse ip addr: {err}") from err
    return parse_cidr(text)


def _addresses(request: Request, found: list[Interface]) -> Response:
    texts = [str(each) for each in found]
    if _JSON in request.headers.get("accept", ""):
        return Response(json.dumps(texts), media_type=_JSON)
    return PlainTextResponse(" ".join(texts))
