"""Which IPv4 address Docker's request for an IPv6 address belongs to.

Docker requests an endpoint's addresses one after the other, IPv4 first, and names the endpoint in
neither request. So only one endpoint at a time may be between the two. A MAC address could tell
them apart, but Docker reads the capability for that only once, maybe before the node has a prefix.

Source of truth: docs/protocol/docker.md#ipv6.
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network
from typing import Final

import anyio

from weftnet.base.trigger import Notification

#: Time after which others no longer wait for an endpoint that Docker may have given up.
HOLD_S: Final = 3.0


class Pairing:
    """Docker's latest number, until Docker has the mapped address or creates the endpoint."""

    def __init__(self) -> None:
        self._number: IPv4Address | None = None
        self._until = 0.0
        self._ended = Notification()

    async def begin(self, number: IPv4Address) -> None:
        """Wait for the endpoint before, and keep this one's number."""
        while self._number is not None and anyio.current_time() < self._until:
            with anyio.CancelScope(deadline=self._until):
                await self._ended.wait()
        self._number, self._until = number, anyio.current_time() + HOLD_S

    def take(self, subnet: IPv4Network) -> IPv4Address | None:
        """Return the number and let the next endpoint begin; None if there is none in a subnet."""
        number = self._number
        if number is None or number not in subnet:
            return None
        self._number = None
        self._ended.notify_all()
        return number
