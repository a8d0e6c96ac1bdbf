"""Harness that calls the Docker driver as dockerd would."""

from __future__ import annotations

import json
from ipaddress import ip_interface

import httpx

from weftnet.base.names import PeerName
from weftnet.containers.runtimes.api_client import EngineError
from weftnet.docker.app import build_app
from weftnet.docker.endpoint_table import EndpointTable
from weftnet.docker.endpoints import Endpoints
from weftnet.docker.engine import Ipam, NetworkInfo, Subnet
from weftnet.docker.network_ids import Networks
from weftnet.docker.pools import Pools
from weftnet.networks.service import NetworkService

ID = "a" * 64


class Listing:
    """What Docker's API lists; with ``is_up`` false it fails, as it does at boot."""

    def __init__(self):
        self.listed, self.is_up = {}, True

    async def networks(self):
        if not self.is_up:
            raise EngineError("no response")
        return [*self.listed.values()]

    async def network(self, ident):
        return next((each for each in await self.networks() if each.id == ident), None)


class Driver:
    def __init__(self, state, addresses, engine=None, **options):
        self.state, self.addresses = state, addresses
        self.engine = engine or Listing()
        self.service = NetworkService(PeerName(b"\2\0\0\0\0\1"), addresses)
        self.networks = Networks(state, addresses, self.service, self.engine, **options)
        self.pools = Pools(addresses, self.networks, EndpointTable(state, list), self.engine)
        self._app = build_app(self.pools, self.networks, Endpoints)

    async def call(self, name, body):
        content = body if isinstance(body, bytes) else json.dumps(body)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(self._app)) as client:
            return (await client.post(f"http://plugin/{name}", content=content)).json()

    async def request_pool(self, subnet="", *, v6=False):
        return await self.call("IpamDriver.RequestPool", {"Pool": subnet, "V6": v6})

    async def create(self, name, *pools, ident=None, gateway="", internal=False, options=None):
        """Create a network from responses to RequestPool; its ID repeats its name."""
        ident, config = ident or name * 9, []
        outer = {"com.docker.network.generic": options, "com.docker.network.internal": internal}
        request = {"NetworkID": ident, "Options": outer}
        for pool in pools:
            (offered,) = pool["Data"].values()
            data = {
                "AddressSpace": "weavelocal",
                "Pool": pool["Pool"],
                "Gateway": gateway or offered,
            }
            request.setdefault("IPv6Data" if ":" in offered else "IPv4Data", []).append(data)
            config.append(Subnet(pool["Pool"], gateway=data["Gateway"].partition("/")[0]))
        if not (response := await self.call("NetworkDriver.CreateNetwork", request)):
            info = NetworkInfo(name, "weave", Ipam("weave", config), internal, id=ident)
            self.engine.listed[ident] = info
        return response.get("Err", "")

    async def address(self, pool):
        response = await self.call("IpamDriver.RequestAddress", {"PoolID": pool["PoolID"]})
        assert "Err" not in response, response
        return ip_interface(response["Address"])
