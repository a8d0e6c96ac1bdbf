"""The HTTP application that serves Docker's calls to the network and IPAM driver.

:mod:`weftnet.docker.driver` imports this module only on a host that has Docker.
"""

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
#: The calls whose response is always the same. The calls about external connectivity are left out,
#: and so get the status 404. Docker takes 404 to mean "not needed" for these calls, but for no
#: other call.
_CONSTANT: Final[dict[str, Reply]] = {
    "Plugin.Activate": {"Implements": ["NetworkDriver", "IpamDriver"]},
    "NetworkDriver.GetCapabilities": {"Scope": "local", "ConnectivityScope": "global"},
    "NetworkDriver.DiscoverNew": {},
    "NetworkDriver.DiscoverDelete": {},
    "IpamDriver.GetCapabilities": {"RequiresMACAddress": False, "RequiresRequestReplay": False},
    "IpamDriver.GetDefaultAddressSpaces": {
        "LocalDefaultAddressSpace": SPACES[0],
        # From version 27 on, Docker does not check a pool of the global address space against the
        # host's routes. Giving the local and the global space the same name turns that check off
        # for all pools.
        "GlobalDefaultAddressSpace": SPACES[0],
    },
    "IpamDriver.ReleasePool": {},
    "IpamDriver.ReleaseAddress": {},
}


def _respond(body: Reply, status: int = 200) -> Response:
    """Return a JSON response that closes the connection.

    If the server closed an idle connection just as Docker sent a call, the call would fail,
    because Docker would repeat it without its body.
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
