"""The HTTP application that Docker calls. Only a host with Docker loads it."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from weftnet.base.errors import NotStoredError, WeftError, WriteError
from weftnet.base.log import kv
from weftnet.docker.endpoints import Endpoints
from weftnet.docker.messages import (
    AddressRequest,
    EndpointRequest,
    NetworkRequest,
    PoolRequest,
    Reply,
)
from weftnet.docker.network_ids import Networks
from weftnet.docker.pools import Pools
from weftnet.docker.subnets import SPACES
from weftnet.linux.errors import lacks_resources

log = logging.getLogger(__name__)


_EMPTY: Final = (
    "invalid request: it is empty, as when an old Docker repeats a call that began while the node "
    "was down; run the command again"
)
#: The calls whose response is always the same. Docker takes "not found" for "not needed" only for
#: those about external connectivity, which are left out.
_CONSTANT: Final[dict[str, Reply]] = {
    "Plugin.Activate": {"Implements": ["NetworkDriver", "IpamDriver"]},
    "NetworkDriver.GetCapabilities": {"Scope": "local", "ConnectivityScope": "global"},
    "NetworkDriver.DiscoverNew": {},
    "NetworkDriver.DiscoverDelete": {},
    "IpamDriver.GetCapabilities": {"RequiresMACAddress": False, "RequiresRequestReplay": False},
    "IpamDriver.GetDefaultAddressSpaces": {
        "LocalDefaultAddressSpace": SPACES[0],
        # from version 27, Docker does not compare a pool of this space with the host's routes
        "GlobalDefaultAddressSpace": SPACES[0],
    },
    "IpamDriver.ReleasePool": {},
    "IpamDriver.ReleaseAddress": {},
}


def _respond(body: Reply, status: int = 200) -> Response:
    """Respond, and close the connection.

    A call would fail if it met the server's closing of an idle one: Docker repeats it without body.
    """
    return JSONResponse(body, status, {"Connection": "close"})


def build_app(pools: Pools, networks: Networks, endpoints: Endpoints) -> Starlette:
    """Build the HTTP application; each call is a POST with a JSON body."""
    calls: dict[str, tuple[type, Callable[[Any], Awaitable[Reply]]]] = {
        "IpamDriver.RequestPool": (PoolRequest, pools.request_pool),
        "IpamDriver.RequestAddress": (AddressRequest, pools.request_address),
        "NetworkDriver.CreateNetwork": (NetworkRequest, networks.create),
        "NetworkDriver.DeleteNetwork": (NetworkRequest, networks.delete),
        "NetworkDriver.CreateEndpoint": (EndpointRequest, endpoints.create),
        "NetworkDriver.DeleteEndpoint": (EndpointRequest, endpoints.delete),
        "NetworkDriver.Join": (EndpointRequest, endpoints.join),
        "NetworkDriver.EndpointOperInfo": (EndpointRequest, endpoints.settle),
        "NetworkDriver.Leave": (EndpointRequest, endpoints.leave),
    }

    async def serve(request: Request) -> Response:
        call = request.path_params["call"]
        if call in _CONSTANT:
            return _respond(_CONSTANT[call])
        if call not in calls:
            return _respond({"Err": "the driver does not have this call"}, 404)
        kind, handler = calls[call]
        if not (body := await request.body()):
            return _respond({"Err": _EMPTY}, 400)
        try:
            message: object = msgspec.json.decode(body, type=kind)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as err:
            return _respond({"Err": f"invalid request: {err}"}, 400)
        try:
            return _respond(await handler(message))
        except WeftError as err:
            log.warning("request of Docker failed", extra=kv(call=call, err=err))
            is_temporary = lacks_resources(err) or isinstance(err, WriteError | NotStoredError)
            return _respond({"Err": str(err)}, 503 if is_temporary else 500)

    return Starlette(routes=[Route("/{call}", serve, methods=["POST"])])
