"""Applies the state that control sends to every part of the router that depends on it."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterable, Mapping
from typing import Final

import anyio

from weftnet.base.log import NICKNAMES, kv
from weftnet.base.trigger import Notification
from weftnet.contract.ipc import Delta, Snapshot
from weftnet.crypto.sealed import Progress
from weftnet.router.connections.connections import SleeveConnections
from weftnet.router.connections.static_links import StaticLinks
from weftnet.router.control_link import ControlLink
from weftnet.router.direct_paths.paths import DirectPaths
from weftnet.router.fast_path.fast_path import FastPath, NoFastPath
from weftnet.router.held_routes import RoutingState
from weftnet.router.peer_table import PeerTable
from weftnet.router.pipeline.packet_log import PacketLog

#: A little longer than connections are retained (:mod:`weftnet.router.retention`).
_CONVERGE_S: Final = 15.0

log = logging.getLogger(__name__)


class ControlState:
    """The peer table with its users: static links, connections, paths, fast path, packet log.

    ``fast`` is replaced whenever the router has tried to open the fast path.
    """

    def __init__(
        self,
        table: PeerTable,
        static_links: StaticLinks,
        connections: SleeveConnections,
        fast: FastPath | NoFastPath,
        packets: PacketLog | None,
        paths: DirectPaths | None = None,
    ) -> None:
        self._table = table
        self._static_links = static_links
        self._connections = connections
        self.fast = fast
        self._packets = packets
        self._paths = paths
        self._changed = Notification()

    def apply(self, update: Snapshot | Delta, used: Mapping[int, Progress] | None = None) -> None:
        """Apply a snapshot or a delta. ``used`` is for a handover; see :meth:`PeerTable.swap`.

        Raises:
            RemoteProtocolError: the update is inconsistent; the old state stays applied.
        """
        states = self._table.plan(update, time.monotonic())
        self._apply(states, used, snapshot=isinstance(update, Snapshot))
        log.debug("state applied", extra=kv(seq=update.seq, peers=len(self._table.peers)))

    def _apply(
        self,
        states: Iterable[RoutingState],
        used: Mapping[int, Progress] | None = None,
        *,
        snapshot: bool = False,
    ) -> None:
        """Withdraw, swap, offer. Only in this order does no frame leave unencrypted.

        1. Withdraw from the kernel each neighbour whose connection ends or gets a key, and end the
           direct paths that the new state does not allow.
        2. Swap in the keys and tables. Then end the paths whose place a connection has taken.
        3. Offer neighbours to the kernel, once their sleeve side matches the new state.
        """
        changed: set[bytes] = set()
        peers = self._table.peers
        for state in states:
            self.fast.withdraw(state.connections)
            if self._paths is not None:
                self._paths.withdraw(())
            changed |= self._table.swap(state, used)
            if self._paths is not None:
                self._paths.withdraw(state.connections)
        if self._table.peers != peers:
            NICKNAMES.update({name: peer.nick for name, peer in self._table.peers.items()})
        self._static_links.update(self._table.neighbours, changed)
        self._connections.update(whole=snapshot)
        self.fast.offer(changed)
        if self._packets is not None:
            self._packets.peers = self._table.peers_by_index()
        self._changed.notify_all()

    async def wait_for_snapshot(self) -> None:
        """Wait until there is a state to forward by."""
        while self._table.seq < 0:
            await self._changed.wait()

    async def expire(self) -> None:
        """Drop retained connections, held routes and former keys when their time is over."""
        while True:
            deadline = self._table.deadline
            wait_s = math.inf if deadline is None else max(0.0, deadline - time.monotonic())
            with anyio.move_on_after(wait_s) as waiting:
                await self._changed.wait()
            if waiting.cancelled_caught:
                self._apply([self._table.plan_expiry(time.monotonic())])

    async def drop_unpinned(self, paths: DirectPaths) -> None:
        """Remove each peer that only its direct path has kept, once that has ended."""
        while True:
            await paths.unpinned.wait(debounce_s=1.0)
            self._apply([self._table.plan_expiry(time.monotonic())])

    async def wait_until_converged(self, link: ControlLink) -> None:
        """Wait, with a timeout, until control is connected and has all its connections again."""
        with anyio.move_on_after(_CONVERGE_S):
            while (
                not link.connected or self._table.retains_connections or self._connections.beginning
            ):
                await self._changed.wait()
