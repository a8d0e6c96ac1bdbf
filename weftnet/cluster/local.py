"""The interface between the cluster's code and the node's own state, which control provides."""

from __future__ import annotations

from typing import Protocol

from weftnet.base.warnings import NodeWarning


class LocalNode(Protocol):
    """This host's peer and its addresses."""

    @property
    def peer(self) -> str:
        """The name of this host's peer in the mesh."""

    @property
    def mtu(self) -> int:
        """The largest packet that this host's network takes; 0 while that is not known."""

    def knows_division(self) -> bool:
        """Return whether this peer knows how the address range is divided."""

    def divide(self) -> None:
        """Divide the address range by giving all of it to this peer."""

    async def connect(self, peers: list[str]) -> None:
        """Connect to these peers instead of the present ones.

        Returns once each peer was tried, or is slow.

        Raises:
            WeftError: the peers cannot be changed now.
        """

    async def take_over(self, peer: str) -> int:
        """Take over the addresses of a removed peer; return their number.

        Raises:
            TakeOverRefusedError: the peer can be reached.
            AllocationError: the addresses cannot be taken over now.
        """

    async def warnings(self) -> list[NodeWarning]:
        """Return the warnings that are worth an Event."""
