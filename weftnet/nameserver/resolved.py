"""Makes systemd-resolved send the host's queries for ``weave.local`` to the node, and no others.

The settings belong to the node's own bridge, and end with it. A file in ``resolved.conf.d`` would
not do, because a global server gets the queries for all domains.

Ref: docs/guides/host-access.md#names; resolvectl(1).
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

from weftnet.base.errors import NftError
from weftnet.base.reconciler import Reconciler
from weftnet.base.threads import run_in_thread
from weftnet.linux.devices import index_of
from weftnet.linux.listeners import udp_listeners
from weftnet.linux.packet_filter.nft import run_tool
from weftnet.linux.settings.sysctl import read
from weftnet.nameserver.forwarder import PORT
from weftnet.options.common import DEFAULT_DOMAIN

#: With the tilde, the domain only routes queries, and is not added to the host's search list.
_DOMAIN: Final = f"~{DEFAULT_DOMAIN.rstrip('.')}"
_STUB: Final = "127.0.0.53"
#: The servers that resolved uses for other names. The file is polled, since DHCP may change them.
_UPSTREAM: Final = Path("/run/systemd/resolve/resolv.conf")
_POLL_S: Final = 5.0


class ResolvedLink:
    """The settings that systemd-resolved has for ``bridge``. Run ``rounds`` to apply them."""

    def __init__(self, bridge: str) -> None:
        self.rounds = Reconciler(
            "configure systemd-resolved",
            self._apply,
            interval_s=lambda: _POLL_S if self._applied else None,
            expected=(NftError,),
        )
        #: The bridge's address at which the node serves DNS, or "".
        self.server = ""
        self._bridge = bridge
        self._applied: tuple[object, ...] = ()

    async def _apply(self) -> None:
        bridge, server = self._bridge, self.server
        inputs = index_of(bridge), read(_UPSTREAM), server
        if inputs == self._applied or not (inputs[0] and shutil.which("resolvectl")):
            return
        # The stub shows that resolved runs in this network namespace. In another one, it would take
        # the bridge's index for that of a different interface.
        if _STUB not in (await run_in_thread(udp_listeners, PORT)).values():
            return
        # Other domains mean that the user has configured the bridge.
        if (await _resolvectl("domain", bridge)).partition("):")[2].strip() in ("", _DOMAIN):
            await _resolvectl("default-route", bridge, "no")
            await _resolvectl("dnsovertls", bridge, "no")
            await _resolvectl("domain", bridge, _DOMAIN)
            await _resolvectl("dns", bridge, "" if await self._needs_fallback() else server)
        self._applied = inputs

    async def _needs_fallback(self) -> bool:
        """Return whether resolved depends on its fallback servers.

        It stops using them as soon as any link has a server, even one for a single domain.
        """
        lines = (await _resolvectl("dns")).splitlines()
        has_other = any(not each.endswith(":") for each in lines if f"({self._bridge})" not in each)
        return not has_other and "Fallback DNS" in await _resolvectl("status")


async def _resolvectl(*words: str) -> str:
    status, output, error = await run_tool(["resolvectl", *words])
    if status:
        raise NftError("run", "resolvectl", error.strip())
    return output
