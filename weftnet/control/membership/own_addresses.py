"""The addresses that this node offers to its peers, kept up to date with the host's."""

from __future__ import annotations

import logging
import socket
from typing import Final

import anyio

from weftnet.base.errors import NetlinkError
from weftnet.base.ip import Family, pack
from weftnet.base.log import kv
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Trigger
from weftnet.linux.event_socket import EventSocket
from weftnet.linux.routes import ADDRESS_GROUP
from weftnet.linux.underlay import fit_addresses, underlay_addresses
from weftnet.mesh.node import MeshNode

#: Limits the work on a host whose addresses change all the time.
_PAUSE_S: Final = 1.0

log = logging.getLogger(__name__)


class OwnAddresses:
    """The writer of the addresses in this node's record."""

    def __init__(self, node: MeshNode, bridge: str) -> None:
        self._node = node
        self._bridge = bridge
        #: Our addresses by which a connection was made in this run.
        self._used: set[str] = set()
        self._changed = Trigger()

    def connected(self, source: str) -> None:
        """Note our address of a new connection."""
        if source not in self._used:
            self._used.add(source)
            self._changed.set()

    async def update(self) -> None:
        """Offer the addresses at which the node listens now."""
        node = self._node
        try:
            ips = [node.host] if node.host else await self._of_host()
        except NetlinkError as err:
            log.warning("host's addresses not read", extra=kv(err=str(err)))
            return
        listening = [ip for ip in ips if Family.of(ip) in node.families]
        node.describe(addresses=tuple(map(pack, listening)), port=node.port)

    async def all(self) -> list[str]:
        """List every address at which the node may be dialled. Raises NetlinkError."""
        if self._node.host:
            return [self._node.host]
        found = await run_in_thread(fit_addresses, frozenset(self._used), self._bridge)
        return [ip for ip in found if Family.of(ip) in self._node.families]

    async def _of_host(self) -> list[str]:
        return await run_in_thread(underlay_addresses, frozenset(self._used))

    async def run(self) -> None:
        """Follow the host's addresses until cancelled."""
        if self._node.host:
            return
        with EventSocket(socket.NETLINK_ROUTE, ADDRESS_GROUP) as events:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._watch, events)
                self._changed.set()  # for changes before the socket was open
                while True:
                    await self._changed.wait()
                    await self.update()
                    await anyio.sleep(_PAUSE_S)

    async def _watch(self, events: EventSocket) -> None:
        while True:
            await events.receive()
            self._changed.set()
            await anyio.sleep(_PAUSE_S)
