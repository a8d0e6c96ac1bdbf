"""The last second of a router that relays for others: it forwards until their routes have moved.

Ref: docs/protocol/sleeve.md#changes-of-routes.
"""

from __future__ import annotations

import logging
from typing import Final

import anyio

from weftnet.base.log import kv
from weftnet.contract.ipc import Drain, Leaving
from weftnet.router.control_link import ControlLink
from weftnet.router.held_routes import RoutingState

#: Well below the time after which the supervisor kills a router.
_DRAIN_MAX_S: Final = 2.5

log = logging.getLogger(__name__)


class Drainer:
    """The router's end of the exchange of :class:`Leaving` and :class:`Drain`."""

    def __init__(self, link: ControlLink) -> None:
        #: Whether control knows these messages.
        self.is_supported = False
        self._link = link
        self._responded = anyio.Event()
        self._wait_s = 0.0

    def handle(self, response: Drain) -> None:
        """Take control's response."""
        self._wait_s = response.wait_s
        self._responded.set()

    async def drain(self, state: RoutingState) -> None:
        """Return when the router may stop; at once if it relays for nobody."""
        relays = any(route.via for route in state.broadcast if route.src != state.name)
        if not (relays and self.is_supported and self._link.connected):
            return
        self._link.emit(Leaving())
        with anyio.move_on_after(_DRAIN_MAX_S):
            await self._responded.wait()
            log.debug("relaying until routes have moved", extra=kv(delay_s=self._wait_s))
            await anyio.sleep(self._wait_s)
