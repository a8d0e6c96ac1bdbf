"""The state that control sends, applied to all parts of this router that depend on it."""

from __future__ import annotations

import logging
import math
import time
from typing import Final

import anyio

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.ipc import Delta, Snapshot
from weftnet.base.log import kv
from weftnet.base.trigger import Notification
from weftnet.native.datapath import Datapath
from weftnet.router.control_link import ControlLink
from weftnet.router.fast_path.fast_path import FastPath
from weftnet.router.handover import HandoverData
from weftnet.router.paths.connections import SleeveConnections
from weftnet.router.paths.static_links import StaticLinks
from weftnet.router.peer_table import PeerTable
from weftnet.router.pipeline.packet_log import PacketLog

#: A little longer than the state of a lost control stays in force (router/retention.py).
_SETTLE_S: Final = 15.0

log = logging.getLogger(__name__)


class ControlState:
    """The peer table with its users: links, connections, fast path and packet log."""

    def __init__(
        self,
        datapath: Datapath,
        table: PeerTable,
        static_links: StaticLinks,
        connections: SleeveConnections,
        fast: FastPath,
        packets: PacketLog | None,
    ) -> None:
        self._datapath = datapath
        self._table = table
        self._static_links = static_links
        self._connections = connections
        self._fast = fast
        self._packets = packets
        self._changed = Notification()
        self._first_snapshot = anyio.Event()
        #: True if the network has a password.
        self.sealed = False

    async def wait(self) -> None:
        """Wait until there is a state to forward by."""
        await self._first_snapshot.wait()

    def apply_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the whole state.

        Raises:
            RemoteProtocolError: the snapshot contradicts itself; the old state stays in force.
        """
        self._follow_snapshot(snapshot, self._table.apply_snapshot(snapshot, time.monotonic()))

    def apply_delta(self, delta: Delta) -> None:
        """Apply a change to the state before it.

        Raises:
            RemoteProtocolError: there is no state yet, or the result contradicts itself.
        """
        if self._table.seq < 0:
            raise RemoteProtocolError("control link: a delta before the first snapshot")
        self._follow_table(self._table.apply_delta(delta, time.monotonic()), whole=False)
        log.debug("delta in force", extra=kv(seq=delta.seq))

    def take_over(self, data: HandoverData) -> None:
        """Continue from the state of the router that hands over to this one."""
        now = time.monotonic()
        changed = self._table.take_over(data.state, data.used, now)
        self._fast.kernel.protection.take_over(data.state.connections)
        self._follow_snapshot(data.state, changed)
        known = self._table.peers
        self._datapath.fill_fdb(
            ((mac, self._table.index_of(peer)) for mac, peer in data.macs if peer in known),
            int(now),
        )

    def _follow_snapshot(self, snapshot: Snapshot, changed: set[bytes]) -> None:
        self.sealed = snapshot.sealed
        self._follow_table(changed, whole=True)
        log.debug("snapshot in force", extra=kv(seq=snapshot.seq, peers=len(snapshot.peers)))
        self._first_snapshot.set()

    def _follow_table(self, changed: set[bytes], *, whole: bool) -> None:
        self._static_links.update(self._table.neighbours, changed)
        self._connections.update(whole=whole)
        self._fast.update()
        if self._packets is not None:
            self._packets.peers = self._table.peers_by_index()
        self._changed.notify_all()

    async def expire(self) -> None:
        """Drop each kept connection whose neighbour's control did not come back in time."""
        while True:
            deadline = self._table.deadline
            wait_s = math.inf if deadline is None else max(0.0, deadline - time.monotonic())
            with anyio.move_on_after(wait_s) as waiting:
                await self._changed.wait()
            if waiting.cancelled_caught:
                self._table.expire(time.monotonic())
                self._follow_table(set(), whole=False)

    async def settled(self, link: ControlLink) -> None:
        """Wait until control is connected and has connections to all neighbours again."""

        def settled() -> bool:
            return link.connected and self._table.deadline is None

        with anyio.move_on_after(_SETTLE_S):
            while not settled() or self._connections.beginning:
                await self._changed.wait()
