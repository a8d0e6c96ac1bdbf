"""The interface to the local node, which the control process implements."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Protocol

from weftnet.contract.warnings import NodeWarning


class LocalNode(Protocol):
    """This host's peer and its addresses."""

    @property
    def peer(self) -> str:
        """The name of this host's peer in the mesh."""

    @property
    def mtu(self) -> int:
        """The MTU of this host's bridge; 0 while it is unknown."""

    def has_ring(self) -> bool:
        """Return whether this peer has an IPAM ring."""

    def seed_ring(self) -> None:
        """Initialise the ring with this peer as the owner of the whole range."""

    def is_thin_with(self, nodes: int) -> bool:
        """Return whether the mesh is thin, or will be with so many nodes."""

    def failing_peers(self) -> frozenset[str]:
        """Return the IP addresses whose last connection attempt has failed."""

    async def connect(self, peers: list[str]) -> None:
        """Replace the targets with these peers.

        Waits, with a timeout, for the first connection attempt to each peer.

        Raises:
            WeftError: the peers cannot be changed now.
        """

    async def take_over(self, peer: str) -> int:
        """Take over the addresses of a removed peer; return their number.

        Raises:
            TakeOverRefusedError: the peer is reachable.
            AllocationError: the addresses cannot be taken over now.
        """

    def warnings(self) -> Awaitable[list[NodeWarning]]:
        """Return the warnings that are worth an Event."""
