"""The router of gossip: it delivers messages to the owners of channels, and forwards them. Sans-IO.

After a change of the topology, broadcasts and gossip to neighbours wait up to 0.1 s for new routes.
Data that waits for the same channel is merged. The topology itself is one of the channels.

Messages have no hop count, and routes may form loops while peers have different views of the
topology. :class:`LoopGuard` ends such loops. It never drops a message that passes for the first
time, whichever neighbour it comes from, since its sender may not repeat it.

Ref: docs/protocol/mesh.md#loops, docs/protocol/mesh.md#gossip,
docs/protocol/mesh.md#topology-triggers.
"""

from __future__ import annotations

import random
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple

from weftnet.base.names import PeerName
from weftnet.contract.features import Feature
from weftnet.mesh.connection.connection import Connection
from weftnet.mesh.connection.protocol import Envelope, Tag, decode_envelope, encode_envelope
from weftnet.mesh.gossip.detours import Broadcast, Unicast
from weftnet.mesh.gossip.gossip import (
    GossipData,
    Gossiper,
    PartGossiper,
    SenderGossiper,
    Surrogate,
    WholeGossiper,
)
from weftnet.mesh.gossip.topology_gossip import TopologyGossiper
from weftnet.mesh.timers import RateLimits
from weftnet.mesh.topology.local_peer import LocalPeer
from weftnet.mesh.topology.peers import Peers
from weftnet.mesh.topology.routes import RouteTable
from weftnet.mesh.topology.topology import CHANNEL

#: Maximum burst of identical broadcasts that are handled. A source may repeat itself on purpose.
COPIES_MAX: Final = 4
#: Longest round-trip time of a loop that is detected. A slower loop does no harm.
ROUND_MAX_S: Final = 2.0
#: Number of recent broadcasts, and of recent unicasts, that are remembered. A looping message is
#: always among the most recent ones.
_MESSAGES_MAX: Final = 4096

SURROGATES_MAX: Final = 64
#: A neighbour is a *leaf* if it has at most this number of connections, and fewer than half as many
#: as this node. This node sends a leaf every topology update that the leaf may lack.
LEAF_CONNECTIONS_MAX: Final = 8
#: Average limit of the bytes that a :class:`WholeGossiper` sends in one round of periodic gossip.
ROUND_BYTES: Final = 256_000


class _Passage(NamedTuple):
    """The connections by which a unicast arrived and left, and the time at which it passed."""

    came_by: int | None
    left_by: int
    at: float


class LoopGuard:
    """The detection of looping messages, by the hashes of recent broadcasts and unicasts."""

    def __init__(self) -> None:
        self._broadcasts = RateLimits(COPIES_MAX, 2 * ROUND_MAX_S, _MESSAGES_MAX)
        self._unicasts: OrderedDict[int, _Passage] = OrderedDict()

    def is_looping_broadcast(self, payload: bytes, now: float) -> bool:
        """Count a copy of a broadcast; return True if there have been too many copies.

        The connection by which a copy arrives is no evidence of a loop, since some channels replace
        the data at every hop.
        """
        return not self._broadcasts.allow(str(hash(payload)), now)

    def is_looping_unicast(
        self, payload: bytes, came_by: int | None, left_by: int, now: float
    ) -> bool:
        """Record a unicast; return True if it has come back and would leave by the same connection.

        If the source repeats a message, the copy arrives by the same connection as before. At the
        node where a message entered a loop, the copy arrives by another connection. ``came_by`` is
        None for this node's own messages.
        """
        key = hash(payload)
        before = self._unicasts.get(key)
        if (
            before is not None
            and now < before.at + ROUND_MAX_S
            and left_by == before.left_by
            and came_by not in (None, before.came_by)
        ):
            return True
        self._unicasts[key] = _Passage(came_by, left_by, now)
        self._unicasts.move_to_end(key)
        if len(self._unicasts) > _MESSAGES_MAX:
            self._unicasts.popitem(last=False)
        return False


class GossipRouter:
    """The gossip channels of this node, and the routing of their messages over its connections.

    ``divert`` gets each unicast and broadcast that is about to go to a neighbour; see
    :meth:`weftnet.mesh.gossip.detours.Detours.divert`.
    """

    def __init__(
        self,
        peers: Peers,
        local: LocalPeer,
        routes: RouteTable,
        rng: random.Random,
        divert: Callable[[Connection, Unicast | Broadcast], bool],
    ) -> None:
        self.topology = TopologyGossiper(peers, self._updates_all)
        #: While True, gossip waits for :meth:`send_waiting`.
        self.routes_pending = False
        #: Number of unicasts, sent or relayed, that were dropped for lack of a loop-free route.
        self.unicasts_lost = 0
        self._divert = divert
        self._ourself = peers.ourself.name
        self._peers = peers
        self._local = local
        self._routes = routes
        self._rng = rng
        self._channels: dict[str, Gossiper] = {CHANNEL: self.topology}
        #: The owners that need the sender of gossip. An ``isinstance`` for each message is slow.
        self._needing_sender: dict[str, SenderGossiper] = {}
        self._surrogates: dict[str, Surrogate] = {}
        self._waiting: dict[tuple[str, PeerName | None, PeerName | None], GossipData] = {}
        self._overflowed: list[Connection] = []
        self._loops = LoopGuard()

    def register(self, channel: str, gossiper: Gossiper) -> None:
        """Make ``gossiper`` the owner of ``channel``."""
        self._surrogates.pop(channel, None)
        self._channels[channel] = gossiper
        self._needing_sender.pop(channel, None)
        if isinstance(gossiper, SenderGossiper):
            self._needing_sender[channel] = gossiper

    def take_overflowed(self) -> list[Connection]:
        """Return the connections whose send queue was found full since the last call."""
        taken, self._overflowed = self._overflowed, []
        return taken

    # --- receiving -------------------------------------------------------------------------------

    def receive(self, tag: int, payload: bytes, now: float, conn: int = 0) -> None:
        """Process a gossip message from the neighbour at the connection ``conn``.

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
                self._forward(envelope.destination, payload, conn, now)
            return
        owner = self._owner(channel)
        if owner is None:
            return
        if tag == Tag.GOSSIP_BROADCAST:
            if self._loops.is_looping_broadcast(payload, now):
                return
            data = owner.on_broadcast(envelope.source, envelope.data, now)
            if data is not None:
                self.relay(channel, envelope.source, data)
            return
        if (needs_sender := self._needing_sender.get(channel)) is not None:
            data = needs_sender.on_gossip_from(envelope.source, envelope.data, now)
        else:
            data = owner.on_gossip(envelope.data, now)
        if data is not None:
            self._choose(channel, None, envelope.source, data)
        elif channel == CHANNEL and self.topology.has_updates:
            self.topology.note_sender(envelope.source)
            self.routes_pending = True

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

    def send_unicast(self, channel: str, destination: PeerName, data: bytes, now: float) -> bool:
        """Send a message to any peer of the mesh; return False if no route leads to it now."""
        envelope = Envelope(channel, self._ourself, data, destination)
        return self._forward(destination, encode_envelope(envelope), None, now)

    def broadcast(self, channel: str, data: GossipData) -> None:
        """Send channel state to every peer."""
        self._choose(channel, self._ourself, None, data)

    def relay(self, channel: str, source: PeerName, data: GossipData) -> None:
        """Forward a broadcast along the route of ``source``, unless this node is the source."""
        if source != self._ourself:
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
            if data is None:
                continue
            if isinstance(owner, WholeGossiper):
                self._queue(channel, data, self._send_digests(owner))
            else:
                self.gossip(channel, data)

    def _send_digests(self, owner: WholeGossiper) -> list[PeerName]:
        """Send a digest to this round's neighbours; return those that need the whole state."""
        chosen = self._affordable_neighbours(owner)
        digests = owner.next_digests(chosen)
        for name, (channel, digest) in digests.items():
            if (connection := self._local.get(name)) is not None:
                payload = encode_envelope(Envelope(channel, self._ourself, digest, name))
                connection.queue.add_message(Tag.GOSSIP_UNICAST, payload)
        return [name for name in chosen if name not in digests]

    def _affordable_neighbours(self, owner: WholeGossiper) -> list[PeerName]:
        """Choose random neighbours; sending them the state costs about ROUND_BYTES at most."""
        chosen = self._routes.random_neighbours(self._rng)
        if chosen and (share := ROUND_BYTES / owner.state_len()) < len(chosen):
            return self._rng.sample(chosen, int(share + self._rng.random()))
        return chosen

    def send_everything_down(self, connection: Connection, *, but_topology: bool = False) -> None:
        """Send the complete state of each channel to a neighbour that may have missed some."""
        for channel, owner in self._channels.items():
            if not (but_topology and channel == CHANNEL) and (data := owner.complete()) is not None:
                connection.queue.add_gossip(channel, data)

    def send_waiting(self) -> None:
        """Send the gossip that has waited for new routes, using the current routes."""
        self.routes_pending = False
        if (own := self.topology.take_own_update()) is not None:
            for connection in self._local:
                connection.queue.add_gossip(CHANNEL, own)
        if updates := self.topology.take_updates():
            informed = self._peers.ourself.neighbours.difference(updates)
            chosen = self._routes.random_neighbours(self._rng, informed)
            for name in {*chosen, *filter(self._is_leaf, updates)}:
                self._queue(CHANNEL, updates[name], [name])
        waiting, self._waiting = self._waiting, {}
        for (channel, source, exclude), data in waiting.items():
            self._choose(channel, source, exclude, data)

    def send_backups(self) -> None:
        """Send a few neighbours backup copies of topology records that they should have got.

        These records were not forwarded, because their owners send them to those neighbours.
        """
        for name, data in self.topology.take_backups(self._rng).items():
            self._queue(CHANNEL, data, [name])

    def _updates_all(self, peer: PeerName) -> bool:
        """Return whether a neighbour runs Weftnet, and so sends its record to all neighbours."""
        connection = self._local.get(peer)
        features = None if connection is None else connection.features
        return features is not None and Feature.CIPHERS in features.extra

    def _is_leaf(self, neighbour: PeerName) -> bool:
        """Return whether a neighbour has so few connections that random gossip may miss it."""
        peer = self._peers.get(neighbour)
        count = len(peer.neighbours) if peer else 0
        return 0 < count <= LEAF_CONNECTIONS_MAX and 2 * count < len(self._local)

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
                    self._divert(connection, Broadcast(channel, source, data))
            return
        excluded = () if exclude is None else (exclude,)
        self._queue(channel, data, self._routes.random_neighbours(self._rng, excluded))

    def _queue(self, channel: str, data: GossipData, neighbours: list[PeerName]) -> None:
        for name in neighbours:
            if (connection := self._local.get(name)) is not None:
                connection.queue.add_gossip(channel, data)

    def _forward(self, destination: PeerName, payload: bytes, conn: int | None, now: float) -> bool:
        """Queue a unicast for its next hop; return False if it has no route or the queue is full.

        ``conn`` is the connection by which the unicast arrived, or None if it is this node's own.
        """
        connection = self._local.get(destination)  # The routes may not have a new neighbour yet.
        if connection is None:
            hop = self._routes.gossip_hop(destination)
            connection = self._local.get(hop) if hop is not None else None
            if connection is None or self._loops.is_looping_unicast(
                payload, conn, connection.ident, now
            ):
                self.unicasts_lost += 1
                return False
        if self._divert(connection, Unicast(destination, payload)):
            return True
        if not connection.queue.add_message(Tag.GOSSIP_UNICAST, payload):
            self._overflowed.append(connection)
            return False
        return True
