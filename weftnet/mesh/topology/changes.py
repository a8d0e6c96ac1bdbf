"""The work after a change of the topology: updates to neighbours, collection of peers, new routes.

Each of these waits a little, so that several changes cause it only once. Source of truth:
docs/protocol/mesh.md#topology-triggers.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from weftnet.base.names import PeerName
from weftnet.mesh import events
from weftnet.mesh.gossip.gossip_router import GossipRouter
from weftnet.mesh.timers import CoreTimers, Due
from weftnet.mesh.topology.peers import Peers
from weftnet.mesh.topology.route_table import DEFERRAL_S, RouteTable
from weftnet.mesh.topology.topology import CHANNEL

UPDATE_DEFERRAL_S: Final = 1.0
COLLECT_DELAY_S: Final = 1.0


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

    def update_soon(self, now: float, *names: PeerName) -> None:
        """Schedule an update about this peer and ``names``, with others of the same second."""
        self._changed.update(names)
        if Due.UPDATE not in self._timers:
            self._timers.set(Due.UPDATE, now + UPDATE_DEFERRAL_S)

    def recalculate_soon(self, now: float) -> None:
        """Schedule new routes; until then gossip waits."""
        self._gossip.routes_pending = True
        if Due.ROUTES not in self._timers:
            self._timers.set(Due.ROUTES, now + DEFERRAL_S)

    def collect_soon(self, now: float) -> None:
        """Schedule :meth:`collect`."""
        if Due.COLLECT not in self._timers:
            self._timers.set(Due.COLLECT, now + COLLECT_DELAY_S)

    def send_update(self) -> None:
        """Send a few neighbours the records of this peer and of those that have changed."""
        names: Iterable[PeerName] = {*self._changed, self._peers.ourself.name}
        self._changed.clear()
        self._gossip.gossip(CHANNEL, self._gossip.topology.data(names))

    def recalculate(self) -> None:
        """Calculate the routes again, and send the gossip that waited for them."""
        self._routes.recalculate()
        self._gossip.routes_calculated()
        self._out.append(events.RoutesChanged())

    def collect(self, now: float) -> None:
        """Remove the peers that no connection leads to."""
        collected = self._peers.collect()
        if collected.removed:
            self._out.append(events.PeersGone(tuple(peer.name for peer in collected.removed)))
            self.recalculate_soon(now)
            self._timers.set_by(Due.DIAL, now)
        if collected.self_modified:
            self.update_soon(now)
