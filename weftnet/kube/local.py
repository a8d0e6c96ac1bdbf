"""This node's mesh, addresses and warnings, for the tasks that watch the cluster."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import anyio

from weftnet.base.errors import ConfigError
from weftnet.contract.warnings import NodeWarning
from weftnet.control.membership.mesh_service import MeshService
from weftnet.ipam.service import IpamService
from weftnet.mesh.endpoints import host_of

#: Time for neighbours to gossip the ring, before the API server is consulted.
_RING_WAIT_S: Final = 0.5
_POLL_S: Final = 0.02


class ClusterMember:
    """This node as a :class:`weftnet.cluster.local.LocalNode`.

    ``ipam`` is None if addresses are not allocated.
    """

    def __init__(
        self,
        mesh: MeshService,
        ipam: IpamService | None,
        warnings: Callable[[], Awaitable[list[NodeWarning]]],
        mtu: Callable[[], int],
    ) -> None:
        self._mtu = mtu
        self._mesh = mesh
        self._ipam = ipam
        self._warnings = warnings
        self.peer = str(mesh.node.options.name)

    @property
    def mtu(self) -> int:
        """The bridge's MTU, 0 while there is no router."""
        return self._mtu()

    async def warnings(self) -> list[NodeWarning]:
        """Return the warnings that are worth an Event."""
        return await self._warnings()

    def has_ring(self) -> bool:
        """Return whether the node has a ring, or needs none."""
        return self._ipam is None or self._ipam.allocator.has_ring

    def seed_ring(self) -> None:
        """Initialise the ring with this peer as the owner of the whole range."""
        if self._ipam is not None:
            self._ipam.seed_ring()

    def is_thin_with(self, nodes: int) -> bool:
        """Return whether the mesh is thin, or will be with so many nodes."""
        mesh = self._mesh.node
        return mesh.is_thin or (mesh.options.may_be_thin and nodes > mesh.options.full_mesh_limit)

    def failing_peers(self) -> frozenset[str]:
        """Return the IP addresses whose last connection attempt has failed."""
        targets = self._mesh.node.targets()
        return frozenset(host_of(each.addr) for each in targets if each.last_error)

    async def connect(self, peers: list[str]) -> None:
        """Connect to these peers instead of others, and wait briefly for each first attempt.

        Then wait a moment more for neighbours to gossip the ring.
        """
        errors = await self._mesh.connect(peers, replace=True)
        if errors:
            raise ConfigError(errors[0])
        await self._mesh.wait_for_first_attempts()
        with anyio.move_on_after(_RING_WAIT_S):
            while True:
                await anyio.sleep(_POLL_S)
                if not self._mesh.node.connection_count or self.has_ring():
                    return

    async def take_over(self, peer: str) -> int:
        """Take over the addresses of a removed peer; return their number."""
        return 0 if self._ipam is None else await self._ipam.take_over(peer)
