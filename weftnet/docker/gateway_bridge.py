"""The creation of ``docker_gwbridge``, which Docker adds to containers without a gateway.

If Docker creates that network itself, it ignores its ``default-network-opts``, which may bind
published ports to 127.0.0.1. And beside a VPN's wide routes it may find no subnet. So the node
creates the network first, by the API. From then on the network is Docker's.

Source of truth: docs/protocol/docker.md#published-ports; moby, libnetwork, createGWNetwork.
"""

from __future__ import annotations

from typing import Final

import anyio

from weftnet.docker.default_pools import DefaultPools
from weftnet.docker.engine import Engine, Ipam, NetworkSpec, Subnet, api_deadline
from weftnet.linux.devices import is_missing
from weftnet.linux.interface_names import GATEWAY_BRIDGE

_OPTIONS: Final = {
    "com.docker.network.bridge.name": GATEWAY_BRIDGE,
    "com.docker.network.bridge.enable_icc": "false",
    "com.docker.network.bridge.enable_ip_masquerade": "true",
    # the daemon's default may be "routed", in which Docker reserves no ports of the host
    "com.docker.network.bridge.gateway_mode_ipv4": "nat",
}


class GatewayBridge:
    """The network ``docker_gwbridge`` of a Docker."""

    def __init__(self, engine: Engine, pools: DefaultPools) -> None:
        self._engine = engine
        self._pools = pools
        self._lock = anyio.Lock()

    async def provide(self) -> None:
        """Create the network if it is missing. Raises WeftError."""
        async with self._lock:
            if not is_missing(GATEWAY_BRIDGE):
                return
            with api_deadline():
                if await self._engine.network(GATEWAY_BRIDGE) is None:
                    subnet = await self._pools.free_beside_vpn()
                    ipam = Ipam("default", [Subnet(str(subnet))] if subnet else [])
                    spec = NetworkSpec(GATEWAY_BRIDGE, "bridge", ipam, options=_OPTIONS)
                    await self._engine.create_network(spec)
