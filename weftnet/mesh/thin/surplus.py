"""The choice of the connections that a thin mesh closes, and its channel ``WeftThin``. Sans-IO.

In a *thin* mesh, each node keeps connections to only a few peers. Each end announces what it needs
a connection for, whenever that changes. A connection is closed only if neither end needs it for the
mesh. So it stays open while the two ends see different topologies or have different limits, instead
of being closed by one end and redialled by the other.

Ref: docs/protocol/mesh.md#surplus-connections.
"""

from __future__ import annotations

import enum
import itertools
import math
from collections.abc import Callable
from typing import Final

from weftnet.base.names import PeerName
from weftnet.mesh.connection.connection import Connection
from weftnet.mesh.connection.protocol import Envelope, Tag, encode_envelope
from weftnet.mesh.connection.spanning_tree import is_outside_tree
from weftnet.mesh.gossip.gossip import UnicastOnly
from weftnet.mesh.thin.orders import distance
from weftnet.mesh.topology.local_peer import LocalPeer
from weftnet.mesh.topology.peers import Peers

CHANNEL: Final = "WeftThin"
#: Maximum number of connections that are kept only because one end is the other's configured peer.
GIVEN_MAX: Final = 4
#: Pause between searches in the topology; it doubles while they find nothing to close.
_PAUSE_S: Final = 0.25
_PAUSE_MAX_S: Final = 30.0
_CLOSES_MAX: Final = 64


class Need(enum.Enum):
    """What one end needs a connection for. The value is the message on the wire."""

    MESH = b"\0"
    #: The connection is needed only because it leads to a configured peer.
    GIVEN = b"\1"
    NONE = b"\2"


class Surplus(UnicastOnly):
    """The needs of both ends of each connection. ``on_change`` is called after each message."""

    def __init__(self, peers: Peers, local: LocalPeer, on_change: Callable[[float], None]) -> None:
        #: The time at which :meth:`take` has to be called again.
        self.due = math.inf
        self._peers = peers
        self._local = local
        self._on_change = on_change
        self._ours: dict[int, Need] = {}
        self._theirs: dict[int, Need] = {}
        #: The unneeded connections at the last search, and the generation of the topology then.
        self._left: set[int] = set()
        self._generation = -1
        self._searched_at = -math.inf
        self._pause_s = _PAUSE_S

    def declare(self, connection: Connection, peer: PeerName, need: Need) -> None:
        """Announce what we need a connection for, if that has changed."""
        if self._ours.get(connection.ident, Need.MESH) is not need:
            envelope = Envelope(CHANNEL, self._peers.ourself.name, need.value, peer)
            if connection.queue.add_message(Tag.GOSSIP_UNICAST, encode_envelope(envelope)):
                self._ours[connection.ident] = need

    def forget(self, ident: int) -> None:
        """Remove what is kept about a connection that has ended."""
        self._ours.pop(ident, None)
        self._theirs.pop(ident, None)

    def take(self, now: float) -> list[Connection]:
        """Return the connections to close: those that neither end nor the spanning tree needs."""
        self.due = math.inf
        unneeded = self._unneeded()
        idents = {each.ident for each in unneeded}
        if not idents <= self._left:
            self._pause_s = _PAUSE_S
        elif not idents or self._generation == self._peers.generation:
            return []
        if now < self._searched_at + self._pause_s:
            self.due = self._searched_at + self._pause_s
            return []
        found = (
            each
            for each in unneeded
            if each.peer is not None and is_outside_tree(self._peers, each.peer.name, distance)
        )
        taken = list(itertools.islice(found, _CLOSES_MAX))
        self._left, self._generation, self._searched_at = idents, self._peers.generation, now
        self._pause_s = _PAUSE_S if taken else min(2 * self._pause_s, _PAUSE_MAX_S)
        return taken

    def _unneeded(self) -> list[Connection]:
        """List the connections that neither end needs, and configured ones beyond GIVEN_MAX."""
        unneeded: list[Connection] = []
        given: list[Connection] = []
        room = GIVEN_MAX
        for each in self._local:  # The oldest connection comes first.
            ours, theirs = (side.get(each.ident, Need.MESH) for side in (self._ours, self._theirs))
            if Need.MESH in (ours, theirs):
                continue
            if ours is Need.GIVEN and each.outbound:
                room -= 1  # Always keep a connection that this node dialled to a configured peer.
            elif Need.GIVEN in (ours, theirs):
                given.append(each)
            else:
                unneeded.append(each)
        return unneeded + given[max(room, 0) :]

    # --- the channel -----------------------------------------------------------------------------

    def on_unicast(self, source: PeerName, data: bytes, now: float) -> None:
        """Record a neighbour's need. An unknown value counts as a need for the mesh."""
        if (connection := self._local.get(source)) is not None:
            known = (each for each in Need if data.startswith(each.value))
            self._theirs[connection.ident] = next(known, Need.MESH)
            self._on_change(now)
