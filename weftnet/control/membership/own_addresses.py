"""Publishes the addresses at which peers can dial this node, and updates them when they change."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import anyio

from weftnet.base.errors import NetlinkError
from weftnet.base.ip import Family, pack
from weftnet.base.reconciler import Reconciler
from weftnet.base.threads import run_in_thread
from weftnet.linux.event_socket import watch_rtnetlink
from weftnet.linux.routes import ADDRESS_GROUP
from weftnet.linux.underlay import ADDRESSES_MAX, fit_addresses, underlay_addresses
from weftnet.mesh.node import MeshNode

#: Minimum interval between two updates. It limits the work on a host whose addresses keep changing.
_PAUSE_S: Final = 1.0


class OwnAddresses:
    """Writes the host's addresses into the record that this node publishes to all peers."""

    def __init__(self, node: MeshNode, bridge: str) -> None:
        self._node = node
        self._bridge = bridge
        #: The local addresses that any connection of this run has used.
        self._used: set[str] = set()
        self._updates = Reconciler("offer its addresses to peers", self._offer, pause_s=_PAUSE_S)

    def connected(self, source: str) -> None:
        """Record the local address of a new connection."""
        if source not in self._used:
            self._used.add(source)
            self._updates.request()

    async def update(self) -> None:
        """Publish the addresses at which the node listens now. :meth:`run` retries a failure."""
        with suppress(NetlinkError):
            await self._offer()

    async def _offer(self) -> None:
        node = self._node
        ips = [node.host] if node.host else await self._of_host()
        listening = [ip for ip in ips if Family.of(ip) in node.families]
        node.describe(addresses=tuple(map(pack, listening)), port=node.port)

    async def all(self) -> list[str]:
        """List every address at which the node may be dialled. Raises NetlinkError."""
        if self._node.host:
            return [self._node.host]
        found = await run_in_thread(fit_addresses, frozenset(self._used), self._bridge)
        return [ip for ip in found if Family.of(ip) in self._node.families]

    async def _of_host(self) -> list[str]:
        """List the host's preferred addresses, followed by its addresses in the trusted subnets.

        Connections within the trusted subnets do not influence the choice of the preferred
        addresses, because peers fall back to the preferred addresses if a trusted subnet fails.
        """
        options = self._node.options
        used = frozenset(ip for ip in self._used if ip and not options.trusts_ip(ip))
        found = await run_in_thread(underlay_addresses, used)
        if options.trusted_subnets:
            trusted = list(filter(options.trusts_ip, await self.all()))
            for family in Family:
                found += [ip for ip in trusted if Family.of(ip) is family][:ADDRESSES_MAX]
        return list(dict.fromkeys(found))

    async def run(self) -> None:
        """Watch the host's addresses, and publish their changes, until cancelled."""
        if self._node.host:
            return
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._updates.run)
            await watch_rtnetlink(
                "watch the host's addresses", ADDRESS_GROUP, self._updates.request, pause_s=_PAUSE_S
            )
