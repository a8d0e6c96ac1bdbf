"""A client of the Docker driver's calls."""

from __future__ import annotations

import json

import httpx

from weftnet.docker.driver import build_app
from weftnet.docker.endpoints import Endpoints
from weftnet.docker.networks import Networks
from weftnet.docker.pools import Pools

ID = "a" * 64


class Driver:
    def __init__(self, state, addresses):
        self.state, self.addresses = state, addresses
        self.pools = Pools(addresses, lambda: [*addresses.held.items()])
        self.networks = Networks(state, self.pools)
        self._app = build_app(self.pools, self.networks, Endpoints)

    async def call(self, name, body):
        content = body if isinstance(body, bytes) else json.dumps(body)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(self._app)) as client:
            return (await client.post(f"http://plugin/{name}", content=content)).json()
