"""Applies the state that control sends to every part of the router that depends on it.

The peer table, the connections, the direct paths and the kernel's fast path must change together
and in a fixed order, or a frame could leave unencrypted. All changes of the peer table therefore go
through :class:`ControlState`.

A *retained* connection stays in use after its TCP side has ended (:mod:`weftnet.router.retention`).
A *held* route stays in use after control has replaced it (:mod:`weftnet.router.held_routes`).
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable, Mapping

import anyio

from weftnet.base.log import NICKNAMES, kv
from weftnet.base.names import PeerName
from weftnet.base.trigger import Notification
from weftnet.contract.ipc import PathAddress, PathVerdicts, Snapshot, SnapshotDelta, ToControl
from weftnet.crypto.sealed import Progress
from weftnet.router.connections.connections import SleeveConnections
from weftnet.router.connections.forwarder import State
from weftnet.router.control_link import ControlLink
from weftnet.router.direct_paths.paths import DirectPaths
from weftnet.router.fast_path.fast_path import FastPathRef
from weftnet.router.held_routes import RoutingState
from weftnet.router.peer_table import PeerTable

log = logging.getLogger(__name__)


class ControlState:
    """Updates the peer table, and with it the connections, paths and fast path.

    ``emit`` sends a message to control. It is used to report the retained connections.
    """

    def __init__(
        self,
        table: PeerTable,
        connections: SleeveConnections,
        fast: FastPathRef,
        paths: DirectPaths,
        emit: Callable[[ToControl], None],
    ) -> None:
        self._table = table
        self._connections = connections
        self._fast = fast
        self._paths = paths
        self._emit = emit
        self._changed = Notification()
        self._reported: dict[bytes, PathAddress] = {}
        connections.subscribe(self._link_changed)

    def apply(
        self, update: Snapshot | SnapshotDelta, used: Mapping[int, Progress] | None = None
    ) -> None:
        """Apply a snapshot or a delta. ``used`` is for a handover; see :meth:`PeerTable.swap`.

        Raises:
            RemoteProtocolError: the update is inconsistent; the old state stays applied.
        """
        states = self._table.plan(update, time.monotonic())
        self._apply(states, used, snapshot=isinstance(update, Snapshot))
        log.debug("state applied", extra=kv(seq=update.seq, peers=len(self._table.peers)))

    def apply_first(self, snapshot: Snapshot) -> None:
        """Apply the first snapshot on a new control link. Raises the same errors as :meth:`apply`.

        All connections in use are retained first, so that they keep their routes until control has
        its own. This matters after a handover, when control may not yet have replaced the
        connections and routes that the predecessor retained.
        """
        applied = self._table.applied
        self._table.retention.retain(applied.connections, applied, time.monotonic())
        self.apply(snapshot)
        self.apply_verdicts(PathVerdicts())

    def control_lost(self) -> None:
        """Keep all direct paths and held routes while control is down and cannot restore them."""
        self._table.retention.retain_replacements(self._table.applied, time.monotonic())
        self._report_retained(repeat=False)
        self.apply_verdicts(PathVerdicts(frozenset(self._table.pinned), held=self._table.absent))

    def apply_verdicts(self, verdicts: PathVerdicts) -> None:
        """Apply control's decisions on which paths, retained connections and held routes stay."""
        self._paths.apply_verdicts(verdicts)
        retention = self._table.retention
        ended = retention.persistent & verdicts.ended.keys()
        for name in ended:
            extra = kv(peer=PeerName(name), reason=verdicts.ended[name])
            log.info("retained connection ends", extra=extra)
            retention.limit(name)
        if ended or verdicts.held != retention.held:
            retention.held = verdicts.held
            self._apply([self._table.plan_expiry(time.monotonic())])

    def _apply(
        self,
        states: Iterable[RoutingState],
        used: Mapping[int, Progress] | None = None,
        *,
        snapshot: bool = False,
    ) -> None:
        """Apply planned states. The order of the steps ensures that no frame leaves unencrypted.

        1. Withdraw from the kernel's fast path each neighbour whose connection ends or gets a key.
           End the direct paths that are no longer allowed.
        2. Swap in the keys and tables. Then end each direct path that a connection has replaced.
        3. Offer neighbours to the fast path, now that their sleeve side matches the new state.
        """
        changed: set[bytes] = set()
        peers = self._table.peers
        for state in states:
            self._fast.current.withdraw(state.connections)
            self._paths.withdraw(())
            changed |= self._table.swap(state, used)
            self._paths.withdraw(state.connections)
        if self._table.peers != peers:
            NICKNAMES.update({name: peer.nick for name, peer in self._table.peers.items()})
        self._connections.update(is_snapshot=snapshot)
        self._fast.current.offer(changed)
        self._report_retained(repeat=snapshot)
        self._changed.notify_all()

    def _link_changed(self, name: bytes) -> None:
        if name not in self._reported or (sleeve := self._connections.get(name)) is None:
            return
        if sleeve.forwarder.state is State.FAILED:
            self._table.retention.limit(name)
            self._changed.notify_all()
        self._report_retained(repeat=False)

    def _report_retained(self, *, repeat: bool) -> None:
        """Report the retained connections that persist, as far as they have changed, to control.

        With ``repeat``, report all of them.
        """
        table, before = self._table, self._reported
        self._reported = {}
        for name, peers in table.behind_persistent().items():
            if (sleeve := self._connections.get(name)) is None:
                continue
            report = self._reported[name] = PathAddress(
                name,
                sleeve.forwarder.addr or table.applied.connections[name].remote,
                sleeve.forwarder.port,
                table.applied.connections[name].grant,
                self._connections.responds(name),
                retained=True,
                behind=peers,
            )
            if name not in before:
                # Probe the neighbour now. Its router may have ended together with its control.
                self._connections.liveness.suspect(sleeve.index)
            if repeat or report != before.get(name):
                self._emit(report)
        for name in before.keys() - self._reported.keys():
            self._emit(PathAddress(name))

    async def wait_for_snapshot(self) -> None:
        """Wait until the first snapshot has been applied."""
        while self._table.seq < 0:
            await self._changed.wait()

    async def expire(self) -> None:
        """Drop retained connections, held routes and former keys when they expire."""
        while True:
            deadline = self._table.deadline
            wait_s = math.inf if deadline is None else max(0.0, deadline - time.monotonic())
            with anyio.move_on_after(wait_s) as waiting:
                await self._changed.wait()
            if waiting.cancelled_caught:
                self._apply([self._table.plan_expiry(time.monotonic())])

    async def drop_unpinned(self) -> None:
        """Remove each peer that only a direct path kept in the tables, once that path ends."""
        while True:
            await self._paths.unpinned.wait(debounce_s=1.0)
            self._apply([self._table.plan_expiry(time.monotonic())])

    async def wait_until_transferable(self, link: ControlLink) -> None:
        """Wait until a successor can go on with the applied state, without losing a frame.

        That state must have the new control's settings, and no connection in transition.
        """
        while not link.connected or self._connections.is_in_transition:
            await self._changed.wait()
