"""The HTTP routes of IPAM: ``/ip``, ``/ipinfo``, ``/ring`` and ``/peer``, as in Weave Net.

A waiting request is withdrawn when its client disconnects. If a request is cancelled for another
reason (the container died, IPAM was shut down), the response has status 200 and the body
``cancelled``, as clients of Weave Net expect.

    400  the request is invalid, or a claim or a release cannot be granted
    503  no address was available within ``timeout`` seconds, or a disk write failed; try again

Weftnet adds three parameters to those of Weave Net:

    timeout=SECONDS  limits how long a request waits
    force=true       takes over the addresses of a peer even if that peer is reachable
    lasting=true     makes ``DELETE /peer`` persistent: the node stays out until ``POST /peer``

The ring records only IPv4 addresses (*ring addresses*). On a network with an IPv6 prefix, a path
may name the IPv6 address that is mapped from a ring address instead. The response then has mapped
addresses too, as it does with ``family=ipv6``.

Ref: docs/protocol/addresses.md#requests, vectors ``http_api_samples.json``.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Interface
from typing import Final

import anyio.lowlevel
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from weftnet.api.caller import caller_of
from weftnet.api.guard import may_change, read_body
from weftnet.api.routing import (
    JSON,
    Endpoint,
    FormError,
    fields_of,
    route,
    text_response,
)
from weftnet.api.views.printable import json_bytes, printable
from weftnet.base.errors import (
    AllocationError,
    ClaimConflictError,
    NoAddressError,
    NotHeldError,
    NotStoredError,
    RequestCancelledError,
)
from weftnet.host.addresses.reconciler import BridgeAddresses
from weftnet.ipam.address import AddressError, Cidr, parse_address
from weftnet.ipam.allocate import Allocate
from weftnet.ipam.claim import Claim
from weftnet.ipam.idents import EXPOSE_IDENT
from weftnet.ipam.mapping import AddressMapping, cidr_of
from weftnet.ipam.requests import Free, Lookup
from weftnet.ipam.service import IpamService, mapping_of

TIMEOUT_S_MAX: Final = 24 * 3600.0
_CANCELLED: Final = "cancelled"
_CHUNK: Final = 1000
_RING_POLL_S: Final = 0.2


def routes(ipam: IpamService | None, tracker: str, bridge: BridgeAddresses | None) -> list[Route]:
    """Return the routes of IPAM.

    Without ``ipam``, only the ``/peer`` routes exist, as no-ops, so that the node can still leave
    the network. ``tracker`` is the response to ``/ipinfo/tracker``: the name of the feature that
    tracks this node's parts of the range. ``bridge`` decides when the bridge's own addresses are
    released.
    """
    if ipam is None:
        return [
            route("/peer", _nothing(204), "DELETE"),
            route("/peer", _nothing(204), "POST"),
            route("/peer/{id}", _nothing(200), "DELETE"),
        ]
    handlers = _Handlers(ipam, tracker, bridge)
    return [
        _route("/ip/{id}", handlers.allocate, "POST"),
        _route("/ip/{id}", handlers.lookup, "GET"),
        _route("/ip/{id}", handlers.delete, "DELETE"),
        _route("/ip/{id}/{ip}/{length}", handlers.allocate, "POST"),
        _route("/ip/{id}/{ip}/{length}", handlers.claim, "PUT"),
        _route("/ip/{id}/{ip}/{length}", handlers.lookup, "GET"),
        _route("/ip/{id}/{ip}", handlers.free, "DELETE"),
        _route("/ip", handlers.owned, "GET"),
        _route("/ipinfo/defaultsubnet", handlers.default_subnet, "GET"),
        _route("/ipinfo/tracker", handlers.tracker, "GET"),
        _route("/ipinfo/waiting", handlers.waiting, "GET"),
        _route("/ring", handlers.prime, "GET"),
        _route("/peer", handlers.leave, "DELETE"),
        _route("/peer", handlers.resume, "POST"),
        _route("/peer/{id}", handlers.take_over, "DELETE"),
    ]


class _Handlers:
    """The handlers of the routes, one method each."""

    def __init__(self, ipam: IpamService, tracker: str, bridge: BridgeAddresses | None) -> None:
        self._bridge = bridge
        self._mapping = mapping_of(ipam)
        self._ipam = ipam
        self._default_subnet = cidr_of(ipam.default_subnet)
        self._tracker = tracker

    async def allocate(self, request: Request) -> Response:
        form = await _form(request)
        show = self._notation(request, form)
        ident, subnet, timeout_s = (
            request.path_params["id"],
            self._subnet(request),
            _timeout_s(form),
        )
        if "ip" in request.path_params:
            self._ipam.check_subnet(ident, subnet)
        if bridge := self._bridge_of(request):
            await bridge.reclaim(IPv4Network(tuple(subnet)))
        allocate = Allocate(ident, subnet, form.get("check-alive") == "true", timeout_s=timeout_s)
        with caller_of(request).while_present():
            return text_response(show(await self._ipam.submit(allocate)))
        return text_response(_CANCELLED)

    async def claim(self, request: Request) -> Response:
        form = await _form(request)
        claim = Claim(
            request.path_params["id"],
            self._ring_cidr(_cidr_text(request)),
            is_container=form.get("check-alive") == "true",
            no_error_on_unknown=form.get("noErrorOnUnknown") == "true",
            timeout_s=_timeout_s(form),
        )
        try:
            if bridge := self._bridge_of(request):
                await bridge.reclaim(IPv4Network(claim.cidr.addr))
            with caller_of(request).while_present():
                await self._ipam.submit(claim)
                return Response(status_code=204)
        except RequestCancelledError, NotStoredError:
            raise
        except AllocationError as err:
            raise ClaimConflictError(f"Unable to claim: {err}") from err
        return text_response(_CANCELLED)

    async def lookup(self, request: Request) -> Response:
        show = self._notation(request, request.query_params)
        found = await self._ipam.submit(Lookup(request.path_params["id"], self._subnet(request)))
        return text_response(" ".join(map(show, found)))

    async def free(self, request: Request) -> Response:
        text = request.path_params["ip"]
        addr = self._ring_cidr(f"{text}/128").addr if self._is_ipv6(text) else parse_address(text)
        try:
            if bridge := self._bridge_of(request):
                await bridge.release(IPv4Address(addr))
            else:
                await self._ipam.submit(Free(request.path_params["id"], addr))
        except NotStoredError:
            raise
        except AllocationError as err:
            raise NotHeldError(f"Unable to free: {err}") from err
        return Response(status_code=204)

    async def delete(self, request: Request) -> Response:
        bridge = self._bridge_of(request)
        if bridge and (held := await self._ipam.submit(Lookup(EXPOSE_IDENT, Cidr(0, 0)))):
            for each in held:
                await bridge.release(IPv4Address(each.addr))
        else:
            await self._ipam.delete(request.path_params["id"])
        return Response(status_code=204)

    async def owned(self, _: Request) -> Response:
        # Copy the list, because the allocator may change it while the response is being sent.
        owned = list(self._ipam.records())
        return StreamingResponse(_owned_json(owned, self._mapping), media_type=JSON)

    async def default_subnet(self, request: Request) -> Response:
        show = self._notation(request, request.query_params)
        return text_response(show(self._default_subnet))

    async def tracker(self, _: Request) -> Response:
        return text_response(f"{self._tracker}\n")

    async def waiting(self, _: Request) -> Response:
        found = [{"For": one.ident, "Cause": one.cause} for one in self._ipam.waiting()]
        return Response(json_bytes(found), media_type=JSON)

    async def prime(self, request: Request) -> Response:
        with caller_of(request).while_present(), suppress(RequestCancelledError):
            timeout_s = _timeout_s(dict(request.query_params))
            if may_change(request):
                await self._ipam.prime(timeout_s)
            else:
                await self._wait_for_ring(timeout_s)
        # As in Weave Net, the status is 200 even if the wait was cancelled because this node has
        # left the ring.
        return Response()

    async def _wait_for_ring(self, timeout_s: float | None) -> None:
        """Wait until the ring exists, but do not start the vote of the peers that creates it.

        This is for clients that may only read.
        """
        with anyio.move_on_after(timeout_s):
            while not self._ipam.has_ring:  # noqa: ASYNC110
                await anyio.sleep(_RING_POLL_S)
            return
        raise NoAddressError(
            "gave up waiting for the ring; a client that may change the node initialises it"
        )

    async def leave(self, request: Request) -> Response:
        await self._ipam.shutdown(persistent=request.query_params.get("lasting") == "true")
        return Response(status_code=204)

    async def resume(self, _: Request) -> Response:
        await self._ipam.resume()
        return Response(status_code=204)

    async def take_over(self, request: Request) -> Response:
        peer = request.path_params["id"]
        force = request.query_params.get("force") == "true"
        gained = await self._ipam.take_over(peer, force=force)
        return text_response(f"{gained} IPs taken over from {printable(peer)}\n")

    def _bridge_of(self, request: Request) -> BridgeAddresses | None:
        return self._bridge if request.path_params["id"] == EXPOSE_IDENT else None

    def _is_ipv6(self, text: str) -> bool:
        """Return whether ``text`` is to be parsed as IPv6.

        On a network without an IPv6 prefix, all text is parsed as IPv4, so that an IPv6 address
        gets the same error as in Weave Net.
        """
        return ":" in text and self._mapping.plan.prefix is not None

    def _ring_cidr(self, text: str) -> Cidr:
        if not self._is_ipv6(text):
            return Cidr.parse(text)
        if (ring_address := self._mapping.ring_address(_parse_ipv6(text))) is None:
            mapping = self._mapping.plan.mapped(self._mapping.universe)
            raise AddressError(f"{text} is outside the allocation range {mapping}")
        return Cidr(int(ring_address.ip), ring_address.network.prefixlen)

    def _subnet(self, request: Request) -> Cidr:
        if "ip" not in request.path_params:
            return self._default_subnet
        if self._is_ipv6(text := _cidr_text(request)):
            given = _parse_ipv6(text)
            if given.ip != given.network.network_address:
                raise AddressError(
                    f"invalid subnet - bits after network prefix are not all zero: {text}"
                )
            text = str(self._mapping.subnet(given.network))
        return Cidr.parse_subnet(text)

    def _notation(self, request: Request, form: Mapping[str, str]) -> Callable[[Cidr], str]:
        """Return a function that formats ring addresses in the IP family that the request uses."""
        usual = "ipv6" if self._is_ipv6(request.path_params.get("ip", "")) else "ipv4"
        if (family := form.get("family", usual)) == "ipv4":
            return str
        if family != "ipv6":
            raise FormError(f"family {family[:64]!r} is neither ipv4 nor ipv6")
        if self._mapping.plan.prefix is None:
            raise FormError("family ipv6: this node has no IPv6 range; see --ipalloc-range6")
        return lambda cidr: str(self._mapping.plan.mapped(IPv4Interface(tuple(cidr))))


def _route(path: str, handle: Endpoint, method: str) -> Route:
    async def guarded(request: Request) -> Response:
        try:
            return await handle(request)
        except RequestCancelledError:
            return text_response(_CANCELLED)

    return route(path, guarded, method)


def _nothing(code: int) -> Endpoint:
    async def handle(_: Request) -> Response:
        return Response(status_code=code)

    return handle


def _cidr_text(request: Request) -> str:
    return f"{request.path_params['ip']}/{request.path_params['length']}"


def _parse_ipv6(text: str) -> IPv6Interface:
    with suppress(ValueError):
        if "%" not in text:
            return IPv6Interface(text)
    raise AddressError(f"invalid CIDR address: {text}")


async def _form(request: Request) -> Mapping[str, str]:
    """Return the parameters of body and query. If a name repeats, its first value counts."""
    body = b""
    if "content-length" in request.headers or "transfer-encoding" in request.headers:
        body = await read_body(request)
    query = request.scope["query_string"].decode("latin-1")  # request.url takes longer
    if not body and not query:
        return {}
    found: dict[str, str] = {}
    for name, value in fields_of(body, query):
        found.setdefault(name, value)
    return found


def _timeout_s(form: Mapping[str, str]) -> float | None:
    text = form.get("timeout")
    if text is None:
        return None
    try:
        value = float(text)
    except ValueError:
        value = -1
    if not 0 <= value <= TIMEOUT_S_MAX:  # NaN fails, too
        raise FormError(f"timeout {text!r} is not a valid number of seconds")
    return value


async def _owned_json(
    owned: list[tuple[str, tuple[Cidr, ...]]], mapping: AddressMapping
) -> AsyncIterator[str]:
    """Yield the JSON list of allocated addresses in pieces, and let other tasks run in between.

    The list can be long: a full default range has a million addresses.
    """
    for start in range(0, len(owned), _CHUNK):
        records = ",".join(
            json.dumps(_owned_record(ident, cidrs, mapping), separators=(",", ":"))
            for ident, cidrs in owned[start : start + _CHUNK]
        )
        yield f",{records}" if start else f'{{"owned":[{records}'
        await anyio.lowlevel.checkpoint()
    yield "]}\n" if owned else '{"owned":null}\n'


def _owned_record(
    ident: str, cidrs: tuple[Cidr, ...], mapping: AddressMapping
) -> dict[str, object]:
    record: dict[str, object] = {"containerid": ident, "addrs": [str(cidr) for cidr in cidrs]}
    if mapping.plan.prefix is not None:
        ring_addresses = (IPv4Interface(tuple(cidr)) for cidr in cidrs)
        record["addrs6"] = [
            str(mapping.plan.mapped(one)) for one in ring_addresses if one in mapping.universe
        ]
    return record
