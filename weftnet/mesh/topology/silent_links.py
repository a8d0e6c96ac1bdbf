"""The *silent* connections: established ones whose datagrams have stopped. Sans-IO.

A silent connection stays open, and this node's record still lists it, but not as established. So
all routers, including older ones, send frames around it. Yet no router concludes that the peer is
gone and forgets its DNS names.

Ref: docs/protocol/echoes.md#silent-connections.
"""

from __future__ import annotations

from weftnet.mesh import events
from weftnet.mesh.connection.connection import Connection, ConnectionState
from weftnet.mesh.topology.changes import TopologyChanges
from weftnet.mesh.topology.local_peer import LocalPeer
from weftnet.mesh.topology.peers import Peers
from weftnet.mesh.topology.routes import NAME_ORDER, RouteTable


class SilentLinks:
    """The silent connections of this node, and the *suspects*: peers that others find silent.

    Events go into ``out``.
    """

    def __init__(
        self,
        peers: Peers,
        local: LocalPeer,
        routes: RouteTable,
        changes: TopologyChanges,
        out: list[events.Event],
    ) -> None:
        self._peers = peers
        self._local = local
        self._routes = routes
        self._changes = changes
        self._out = out
        self._held_down: list[Connection] = []

    def set(
        self, connection: Connection, now: float, *, silent: bool, held_down: bool = False
    ) -> None:
        """Withdraw a connection from the routes of frames, or restore it.

        ``held_down`` means that the connection works again, but is used only as a last resort.
        """
        if connection.state is not ConnectionState.ESTABLISHED:
            return
        self._held_down = [each for each in self._held_down if each is not connection]
        if connection.is_silent != silent:
            self._local.set_silent(connection, silent)
            self._changes.recalculate_soon(now)
            self._changes.update_soon(now)
        if held_down:
            self._held_down.append(connection)
            self.restore_needed(now)

    def restore_needed(self, now: float) -> None:
        """End the hold-down of the connections to peers that have no other route."""
        self._held_down = [each for each in self._held_down if each.registered]
        for each in self._held_down:
            if each.peer is not None and self._routes.frame_hop(each.peer.name) is None:
                self.set(each, now, silent=False)
                self._changes.update_now(now)

    def report_suspects(self) -> None:
        """Request a probe of each neighbour that another peer has found silent.

        Otherwise frames would try the links to a dead host one after the other.
        """
        suspects, self._peers.suspects = self._peers.suspects, set()
        for name in sorted(suspects, key=NAME_ORDER):
            if (connection := self._local.get(name)) is not None and not connection.is_silent:
                self._out.append(events.NeighbourSuspected(connection.ident, name))
