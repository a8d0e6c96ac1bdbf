"""Checks whether the kernel supports the fast datapath, and offers it to neighbours if it does.

The fast datapath needs VXLAN, and encrypted connections also need IPsec. A check may fail for a
temporary reason, such as a time-out or a module that is loaded later, so failed checks are
repeated. A failed IPsec check is repeated only while some connection would use ESP.

Ref: docs/protocol/sleeve.md#choice-of-the-overlay.
"""

from __future__ import annotations

import logging
from typing import Final

import anyio

from weftnet.base.backoff import Backoff
from weftnet.base.log import kv
from weftnet.base.signals import Signal
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Trigger
from weftnet.capture.fast_path_check import no_ipsec, no_vxlan
from weftnet.contract.overlays import FAST_RETRY_S, VXLAN_PORT_STEP
from weftnet.control.membership.mesh_links import MeshLinks
from weftnet.mesh import events

log = logging.getLogger(__name__)

_UNCHECKED: Final = "the kernel's IPsec is not checked yet"


class FastOffer:
    """Checks the kernel for the node on ``port``. The constructor runs the first check, and blocks.

    ``sealed`` is true if the node starts with a password or host keys.
    """

    def __init__(self, links: MeshLinks, port: int, *, sealed: bool) -> None:
        self._links = links
        self._ports = port, port + VXLAN_PORT_STEP
        self._no_vxlan = no_vxlan(*self._ports)
        self._no_ipsec = no_ipsec() if sealed else _UNCHECKED
        self._added = Trigger()
        #: The router's desired state has changed.
        self.changed = Signal[[]]()
        self._apply()

    async def run(self) -> None:
        """Repeat the failed checks until all have passed."""
        backoff = Backoff(*FAST_RETRY_S)
        while self._no_vxlan or self._no_ipsec:
            while not (self._no_vxlan or self._links.lacks_esp):
                await self._added.wait()
            await anyio.sleep(backoff.next_delay())
            before = self._no_vxlan, self._no_ipsec
            if self._no_vxlan:
                self._no_vxlan = await run_in_thread(no_vxlan, *self._ports)
            if self._links.lacks_esp:
                self._no_ipsec = await run_in_thread(no_ipsec)
            if (self._no_vxlan, self._no_ipsec) != before:
                self._apply()
                self.changed.emit()

    def handle_mesh_event(self, event: events.Event) -> None:
        """Handle an event of the mesh."""
        if isinstance(event, events.ConnectionAdded):
            self._added.set()

    def _apply(self) -> None:
        self._links.offer_fast(self._no_vxlan, self._no_ipsec)
        if self._no_vxlan:
            log.info("the kernel's fast path is not used", extra=kv(reason=self._no_vxlan))
        elif self._no_ipsec not in ("", _UNCHECKED):
            reason = kv(reason=self._no_ipsec)
            log.info("the router encrypts datagrams, not the kernel", extra=reason)
