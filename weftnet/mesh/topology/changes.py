"""The scheduling of the work that follows a change of the topology. Sans-IO.

That work is to send updates to the neighbours, to *collect* (remove) unreachable peers, and to
calculate new routes. Each task is deferred a little, so that several changes cause it only once. In
a large mesh, routes are costly, so each calculation is followed by a pause. Meanwhile gossip uses
the old routes.

The loss of an established connection is urgent, since frames may be lost until all peers know of
it. As in RFC 8405, the first loss after a quiet time is handled at once, and only further losses
are deferred.

Ref: docs/protocol/mesh.md#topology-triggers, docs/protocol/mesh.md#routes.
"""

from __future__ import annotations

import math
from typing import Final

from weftnet.base.names import PeerName
from weftnet.mesh import events
from weftnet.mesh.gossip.gossip_router import GossipRouter
from weftnet.mesh.timers import CoreTimers, Due
from weftnet.mesh.topology.peers import Peers
from weftnet.mesh.topology.routes import DEFERRAL_S, RouteTable

UPDATE_DEFERRAL_S: Final = 1.0
#: With more neighbours than this, an update is costly. The update about a new connection then waits
#: until the connection is established, but no longer than PENDING_DEFERRAL_S.
MANY_NEIGHBOURS: Final = 12
PENDING_DEFERRAL_S: Final = 3.0
#: Minimum interval between two calculations of routes if only links between other peers were added.
#: It applies only with more than MANY_NEIGHBOURS.
ADDITIONS_INTERVAL_S: Final = 0.4
#: Delay after a first loss, so that connections that end together cause only one update.
URGENT_S: Final = 0.01
#: Minimum interval between two updates about the loss of this node's own connections.
LOSS_INTERVAL_S: Final = 0.25
COLLECT_DELAY_S: Final = 1.0
#: The pause after a calculation of routes as a multiple of its CPU time, and the longest pause.
PAUSE_FACTOR: Final = 9
PAUSE_MAX_S: Final = 5.0


class _BackOff:
    """The schedule of an urgent task: at once after a quiet time, else every ``interval_s``."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._due = -math.inf

    def next_time(self, now: float) -> float:
        """Return the time at which the task is to handle an event that happens now."""
        if self._due <= now:
            self._due = max(now + URGENT_S, self._due + self._interval_s)
        return self._due


class TopologyChanges:
    """The changes of the topology that still have to be acted on. Events go into ``out``."""

    def __init__(
        self,
        peers: Peers,
        routes: RouteTable,
        gossip: GossipRouter,
        timers: CoreTimers,
        out: list[events.Event],
    ) -> None:
        self._peers = peers
        self._routes = routes
        self._gossip = gossip
        self._timers = timers
        self._out = out
        self._changed: set[PeerName] = set()
        self._added_at = math.inf
        self._calculated_at = -math.inf
        self._calculated_for: object = None
        self._has_calculated = False
        self._paused_until = -math.inf
        self._established = peers.ourself.neighbours_established
        self._losses = peers.losses
        self._peer_count = self._announced_count = len(peers)
        self._urgent_update = _BackOff(LOSS_INTERVAL_S)
        self._urgent_routes = _BackOff(DEFERRAL_S)

    def connection_added(self, now: float, peer: PeerName) -> None:
        """Schedule an update about this peer and its new neighbour."""
        self._changed.add(peer)
        self._added_at = min(self._added_at, now)
        if len(self._established) > MANY_NEIGHBOURS:
            self._timers.set_by(Due.UPDATE, now + PENDING_DEFERRAL_S)
        else:
            self.update_soon(now)

    def update_soon(self, now: float) -> None:
        """Schedule an update about this peer, within a second; sooner for a loss."""
        self._timers.set_by(Due.UPDATE, max(now, min(now, self._added_at) + UPDATE_DEFERRAL_S))
        before, self._established = self._established, self._peers.ourself.neighbours_established
        if not before <= self._established:
            self._timers.set_by(Due.UPDATE, self._urgent_update.next_time(now))
            self._timers.set_by(Due.ROUTES, self._urgent_routes.next_time(now))

    def update_now(self, now: float) -> None:
        """Schedule an update about this peer as urgently as for a loss."""
        self._timers.set_by(Due.UPDATE, self._urgent_update.next_time(now))

    def recalculate_soon(self, now: float) -> None:
        """Schedule new routes; gossip waits for them, but no longer than DEFERRAL_S."""
        self._gossip.routes_pending = True
        self._timers.set_by(Due.ROUTES, now + DEFERRAL_S)
        if self._losses != self._peers.losses:
            self._losses = self._peers.losses
            self._timers.set_by(Due.ROUTES, self._urgent_routes.next_time(now))

    def collect_soon(self, now: float) -> None:
        """Schedule :meth:`collect`."""
        if Due.COLLECT not in self._timers:
            self._timers.set(Due.COLLECT, now + COLLECT_DELAY_S)

    def send_update(self) -> None:
        """Send neighbours the records of this peer and of those that have changed."""
        self._gossip.topology.add_updates((*self._changed, self._peers.ourself.name))
        self._changed.clear()
        self._announced_count = len(self._peers)
        self._added_at = math.inf
        if not self._gossip.routes_pending:
            self._gossip.send_waiting()

    def recalculate(self, now: float) -> bool:
        """Calculate the routes again, and send the gossip that waited.

        During a pause only the gossip is sent, and the result is False.
        """
        before, self._peer_count = self._peer_count, len(self._peers)
        # The peers of another part of the mesh may arrive all at once, or one at a time.
        has_more = self._peer_count > self._announced_count + len(self._changed)
        if not self._changed or has_more:
            self._announced_count = self._peer_count - len(self._changed)
        if self._changed and (has_more or self._peer_count > before + 1):
            # A new connection has joined two parts of the mesh. Without our record, neighbours
            # would collect the peers of the other part as unreachable.
            self._gossip.topology.add_updates((*self._changed, self._peers.ourself.name))
        due, essentials = self._paused_until, self._essentials()
        if len(self._established) > MANY_NEIGHBOURS and essentials == self._calculated_for:
            due = max(due, self._calculated_at + ADDITIONS_INTERVAL_S)
        is_due = now >= due
        if is_due:
            self._calculated_at, self._calculated_for = now, essentials
            self._routes.recalculate()
            self._has_calculated = True
            self._out.append(events.RoutesChanged())
        else:
            self._timers.set(Due.ROUTES, due)
        self._gossip.send_waiting()
        return is_due

    def _essentials(self) -> tuple[int, ...]:
        """Return a fingerprint that changes with any loss, the peer count, or our own links."""
        peers, ourself = self._peers, self._peers.ourself
        near = filter(None, map(peers.get, ourself.neighbours))
        linked = sum(ourself.name in peer.neighbours_established for peer in near)
        return peers.losses, len(peers), ourself.version, linked

    def timeout_took(self, cpu_s: float, now: float) -> None:
        """Begin a pause if the core's last time-out, which took ``cpu_s``, calculated routes."""
        if self._has_calculated:
            self._has_calculated = False
            self._paused_until = now + min(PAUSE_FACTOR * cpu_s, PAUSE_MAX_S)

    def check_short_id(self, now: float) -> None:
        """Choose a new short ID (see :mod:`.peers`) if ours is lost and a neighbour needs one.

        Only a neighbour that runs Weave Net does.
        """
        if self._peers.next_to_legacy_peer and self._peers.replace_lost_short_id():
            self.update_soon(now)
            self.recalculate_soon(now)  # The router process gets short IDs with the routes.

    def collect(self, now: float) -> None:
        """Remove the peers that no connection leads to."""
        collected = self._peers.collect()
        if collected.removed:
            self._out.append(events.PeersGone(tuple(peer.name for peer in collected.removed)))
            self.recalculate_soon(now)
            self._timers.set_by(Due.DIAL, now)
        if collected.self_modified:
            self.update_soon(now)
