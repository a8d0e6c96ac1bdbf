"""Creates ``docker_gwbridge``, the network that Docker adds to containers without a gateway.

If Docker creates that network itself, it ignores its setting ``default-network-opts``, which may
bind published ports to 127.0.0.1. Docker may also find no free subnet if a VPN has routes such as
128.0.0.0/1. The node therefore creates the network first, through Docker's API. From then on,
Docker alone manages the network.

Ref: docs/protocol/docker.md#published-ports; moby, libnetwork, createGWNetwork.
"""

from __future__ import annotations

import math
from typing import Final

import anyio

from weftnet.base.errors import WeftError
from weftnet.docker.default_pools import DefaultPools
from weftnet.docker.engine import Engine, Ipam, NetworkSpec, Subnet, api_deadline
from weftnet.docker.messages import WAIT_S
from weftnet.linux.devices import is_missing
from weftnet.linux.interface_names import GATEWAY_BRIDGE

_OPTIONS: Final = {
    "com.docker.network.bridge.name": GATEWAY_BRIDGE,
    "com.docker.network.bridge.enable_icc": "false",
    "com.docker.network.bridge.enable_ip_masquerade": "true",
    # The daemon's default mode may be "routed", in which Docker would reserve no host ports for
    # the ports that a container publishes.
    "com.docker.network.bridge.gateway_mode_ipv4": "nat",
}


class GatewayBridge:
    """The network ``docker_gwbridge`` of a Docker daemon."""

    def __init__(self, engine: Engine, pools: DefaultPools) -> None:
        self._engine = engine
        self._pools = pools
        self._lock = anyio.Lock()
        self._left_to_docker_until = -math.inf

    async def provide(self) -> None:
        """Create the network if it is missing. Raises WeftError.

        After a failure, Docker itself creates the network for the container that is starting. A
        concurrent creation by the node would make that start fail. The node therefore makes no
        further attempt for ``WAIT_S``.
        """
        async with self._lock:
            if not is_missing(GATEWAY_BRIDGE) or anyio.current_time() < self._left_to_docker_until:
                return
            try:
                await self._create()
            except WeftError:
                self._left_to_docker_until = anyio.current_time() + WAIT_S
                raise

    async def _create(self) -> None:
        with api_deadline():
            if await self._engine.network(GATEWAY_BRIDGE) is not None:
                return
            subnet = await self._pools.free_beside_vpn()
        ipam = Ipam("default", [Subnet(str(subnet))] if subnet else [])
        spec = NetworkSpec(GATEWAY_BRIDGE, "bridge", ipam, options=_OPTIONS)
        # This request has no deadline. The API has just responded, and Docker would carry on with
        # the creation even if the node gave up waiting.
        await self._engine.create_network(spec)
