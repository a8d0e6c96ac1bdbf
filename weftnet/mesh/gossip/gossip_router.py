"""Distribution of gossip: to the channels' owners, to neighbours, along the routes to other peers.

After a change of the topology, gossip waits until routes are recalculated, a tenth of a second at
most; data that waits for the same channel is merged. Topology itself is one of the channels.

Source of truth: docs/protocol/mesh.md#gossip, docs/protocol/mesh.md#topology-triggers.
"""

from __future__ import annotations

import bisect
import random
from collections.abc import Iterable
from typing import Final

import msgspec

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.names import PeerName
from weftnet.mesh.connection.connection import Connection
from weftnet.mesh.connection.protocol import Envelope, Tag, decode_envelope, encode_envelope
from weftnet.mesh.gossip.gossip import GossipData, Gossiper, PartGossiper, Surrogate
from weftnet.mesh.topology.local_peer import LocalPeer
from weftnet.mesh.topology.peers import Merge, Peers
from weftnet.mesh.topology.route_table import RouteTable
from weftnet.mesh.topology.topology import CHANNEL

SURROGATES_MAX: Final = 64
#: Records in one round of periodic topology gossip.
PART_RECORDS: Final = 64
_UPDATE_BYTES: Final = 1024 * 1024


class TopologyData(msgspec.Struct, frozen=True):
    """The gossip of topology: names whose records are read at the moment of sending."""

    peers: Peers
    names: frozenset[PeerName]

    def encode(self) -> list[bytes]:
        """Encode updates of about a megabyte at most: one message cannot hold a thousand peers."""
        updates: list[bytes] = []
        batch: list[PeerName] = []
        size = 0
        for name in sorted(self.names):
            peer = self.peers.get(name)
            if peer is None:
                continue
            batch.append(name)
            size += 64 + 32 * len(peer.connections)
            if size > _UPDATE_BYTES:
                updates.append(self.peers.encode(batch))
                batch, size = [], 0
        if batch:
            updates.append(self.peers.encode(batch))
        return updates

    def merge(self, other: GossipData) -> GossipData:
        """Join the names of both."""
        if not isinstance(other, TopologyData):
            raise AssertionError("topology merges with topology only")
        return TopologyData(self.peers, self.names | other.names)


class TopologyGossiper:
    """The owner of the topology channel; :meth:`take_merges` returns the results of its updates.

    An update about a peer is held back while no connection leads to the peer. Weave Net forwards
    it, so that the last record of a dead peer circulates for ever between routers that have
    collected the peer and take the record for new.
    """

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._merges: list[Merge] = []
        self._cursor: PeerName | None = None
        self._held: frozenset[PeerName] = frozenset()

    @property
    def has_changes(self) -> bool:
        """True if a merge since the last :meth:`take_merges` changed any record."""
        return any(merge.changed for merge in self._merges)

    def next_part(self, rng: random.Random) -> GossipData:
        """Return the periodic gossip: all records of a small mesh; of a large one a few and ours.

        Weave Net always sends all records, so the number of bytes grows with the cube of the number
        of peers, since the length of a record grows with its peer's connections. Changes are sent
        at once; periodic gossip only repairs what a peer has missed. Every neighbour starts at
        another place of the table, so that one round of all neighbours still covers nearly all
        records.
        """
        names = sorted(self._peers.reachable())
        if len(names) <= PART_RECORDS:
            return self.data(names)
        if self._cursor is None:
            self._cursor = rng.choice(names)
        start = bisect.bisect_right(names, self._cursor)
        part = [names[(start + step) % len(names)] for step in range(PART_RECORDS)]
        self._cursor = part[-1]
        return self.data([*part, self._peers.ourself.name])

    def take_merges(self) -> list[Merge]:
        """Return the results of the merges since the last call."""
        taken, self._merges = self._merges, []
        return taken

    def data(self, names: Iterable[PeerName]) -> TopologyData:
        """Return gossip about ``names``."""
        return TopologyData(self._peers, frozenset(names))

    def on_unicast(self, source: PeerName, _data: bytes, _now: float) -> None:
        """Refuse a unicast, which this channel does not have. Raises RemoteProtocolError."""
        raise RemoteProtocolError(f"unexpected topology gossip unicast from {source}")

    def on_broadcast(self, _source: PeerName, data: bytes, _now: float) -> GossipData | None:
        """Merge a broadcast update; return gossip about all peers in it."""
        names = self._merge(data).names
        return self.data(names) if names else None

    def on_gossip(self, data: bytes, _now: float) -> GossipData | None:
        """Merge a neighbour's update; return gossip about the peers that changed."""
        changed = self._merge(data).changed
        if not changed:
            return None
        changed |= self._held
        names = changed & self._peers.reachable()
        self._held = (changed - names) & self._peers.names()
        return self.data(names) if names else None

    def complete(self) -> GossipData:
        """Return gossip about all peers that connections lead to."""
        return self.data(self._peers.reachable())

    def _merge(self, update: bytes) -> Merge:
        merge = self._peers.apply_update(update)
        self._merges.append(merge)
        return merge


class GossipRouter:
    """The channels of this router, and their traffic over its connections."""

    def __init__(
        self, peers: Peers, local: LocalPeer, routes: RouteTable, rng: random.Random
    ) -> None:
        self.topology = TopologyGossiper(peers)
        #: While True, gossip waits for :meth:`routes_calculated`.
        self.routes_pending = False
        #: Number of unicasts that could not be forwarded.
        self.unicasts_lost = 0
        self._ourself = peers.ourself.name
        self._local = local
        self._routes = routes
        self._rng = rng
        self._channels: dict[str, Gossiper] = {CHANNEL: self.topology}
        self._surrogates: dict[str, Surrogate] = {}
        self._waiting: dict[tuple[str, PeerName | None, PeerName | None], GossipData] = {}
        self._overflowed: list[Connection] = []

    def register(self, channel: str, gossiper: Gossiper) -> None:
        """Make ``gossiper`` the owner of ``channel``."""
        self._surrogates.pop(channel, None)
        self._channels[channel] = gossiper

    def take_overflowed(self) -> list[Connection]:
        """Return the connections whose send queue was found full since the last call."""
        taken, self._overflowed = self._overflowed, []
        return taken

    # --- receiving -------------------------------------------------------------------------------

    def receive(self, tag: int, payload: bytes, now: float) -> None:
        """Process a gossip message from a neighbour.

        Raises:
            RemoteProtocolError: the message is damaged, or its channel's owner refuses it.
        """
        envelope = decode_envelope(tag, payload)
        channel = envelope.channel
        if envelope.destination is not None:
            if envelope.destination == self._ourself:
                if (owner := self._owner(channel)) is not None:
                    owner.on_unicast(envelope.source, envelope.data, now)
            else:
                self._forward(envelope.destination, payload)
            return
        owner = self._owner(channel)
        if owner is None:
            return
        if tag == Tag.GOSSIP_BROADCAST:
            data = owner.on_broadcast(envelope.source, envelope.data, now)
            if data is not None:
                self._choose(channel, envelope.source, None, data)
        else:
            data = owner.on_gossip(envelope.data, now)
            # after a change of the topology, gossip has to wait for the new routes
            self.routes_pending |= self.topology.has_changes
            if data is not None:
                self._choose(channel, None, envelope.source, data)

    def _owner(self, channel: str) -> Gossiper | None:
        """Return the channel's owner or surrogate; None if there are too many surrogates."""
        if (owner := self._channels.get(channel)) is not None:
            return owner
        if channel not in self._surrogates:
            if len(self._surrogates) >= SURROGATES_MAX:
                return None
            self._surrogates[channel] = Surrogate()
        return self._surrogates[channel]

    # --- sending ---------------------------------------------------------------------------------

    def send_unicast(self, channel: str, destination: PeerName, data: bytes) -> bool:
        """Send a message to any peer of the mesh; return False if no route leads to it now."""
        envelope = Envelope(channel, self._ourself, data, destination)
        return self._forward(destination, encode_envelope(envelope))

    def broadcast(self, channel: str, data: GossipData) -> None:
        """Send channel state to every peer."""
        self._choose(channel, self._ourself, None, data)

    def relay(self, channel: str, source: PeerName, data: GossipData) -> None:
        """Forward a broadcast of ``source`` that the channel's owner had held back."""
        self._choose(channel, source, None, data)

    def gossip(self, channel: str, data: GossipData) -> None:
        """Send channel state to a few neighbours."""
        self._choose(channel, None, None, data)

    def gossip_everything(self) -> None:
        """Send the state of each channel to a few neighbours; called periodically."""
        for channel, owner in self._channels.items():
            if isinstance(owner, PartGossiper):
                data = owner.next_part(self._rng)
            else:
                data = owner.complete()
            if data is not None:
                self.gossip(channel, data)

    def send_everything_down(self, connection: Connection) -> None:
        """Send the complete state of each channel to a neighbour that may have missed some."""
        for channel, owner in self._channels.items():
            if (data := owner.complete()) is not None:
                connection.queue.add_gossip(channel, data)

    def routes_calculated(self) -> None:
        """Send the gossip that waited for new routes."""
        self.routes_pending = False
        waiting, self._waiting = self._waiting, {}
        for (channel, source, exclude), data in waiting.items():
            self._choose(channel, source, exclude, data)

    def _choose(
        self, channel: str, source: PeerName | None, exclude: PeerName | None, data: GossipData
    ) -> None:
        """Queue data for the neighbours on the broadcast route of ``source``, or random ones."""
        if self.routes_pending:
            key = (channel, source, exclude)
            before = self._waiting.get(key)
            self._waiting[key] = data if before is None else before.merge(data)
            return
        if source is not None:
            for name in self._routes.gossip_broadcast(source):
                if (connection := self._local.get(name)) is not None:
                    connection.queue.add_broadcast(channel, source, data)
            return
        for name in self._routes.random_neighbours(self._rng, exclude):
            if (connection := self._local.get(name)) is not None:
                connection.queue.add_gossip(channel, data)

    def _forward(self, destination: PeerName, payload: bytes) -> bool:
        hop = self._routes.gossip_hop(destination)
        connection = self._local.get(hop) if hop is not None else None
        if connection is None:
            self.unicasts_lost += 1
            return False
        if not connection.queue.add_message(Tag.GOSSIP_UNICAST, payload):
            self._overflowed.append(connection)
            return False
        return True
