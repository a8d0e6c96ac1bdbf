"""Makes systemd-resolved send the host's queries for ``weave.local`` to the node, and no others.

The settings belong to the node's own bridge, and end with it. A file in ``resolved.conf.d`` would
not do, because a global server gets the queries for all domains.

Ref: docs/guides/host-access.md#names; resolvectl(1).
"""

from __future__ import annotations

import shutil
from typing import Final

from weftnet.base.errors import NftError
from weftnet.base.reconciler import Reconciler
from weftnet.base.threads import run_in_thread
from weftnet.linux.devices import index_of
from weftnet.linux.listeners import udp_listeners
from weftnet.linux.packet_filter.nft import run_tool
from weftnet.nameserver.forwarder import PORT
from weftnet.options.common import DEFAULT_DOMAIN

#: With the tilde, the domain only routes queries, and is not added to the host's search list.
_DOMAIN: Final = f"~{DEFAULT_DOMAIN.rstrip('.')}"
_STUB: Final = "127.0.0.53"


class ResolvedLink:
    """The settings that systemd-resolved has for ``bridge``. Run ``rounds`` to apply them."""

    def __init__(self, bridge: str) -> None:
        self.rounds = Reconciler("configure systemd-resolved", self._apply, expected=(NftError,))
        #: The bridge's address at which the node serves DNS, or "".
        self.server = ""
        self._bridge = bridge
        self._applied = (0, "")

    async def _apply(self) -> None:
        wanted = index_of(self._bridge), self.server
        if wanted == self._applied or not (wanted[0] and shutil.which("resolvectl")):
            return
        # The stub shows that resolved runs in this network namespace. In another one, it would take
        # the bridge's index for that of a different interface.
        if _STUB not in (await run_in_thread(udp_listeners, PORT)).values():
            return
        # Other domains mean that the user has configured the bridge.
        if (await self._resolvectl("domain")).partition("):")[2].strip() in ("", _DOMAIN):
            await self._resolvectl("default-route", "no")
            await self._resolvectl("dnsovertls", "no")
            await self._resolvectl("domain", _DOMAIN)
            await self._resolvectl("dns", wanted[1])
        self._applied = wanted

    async def _resolvectl(self, setting: str, *values: str) -> str:
        status, output, error = await run_tool(["resolvectl", setting, self._bridge, *values])
        if status:
            raise NftError("run", "resolvectl", error.strip())
        return output
