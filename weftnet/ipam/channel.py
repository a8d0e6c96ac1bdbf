"""IPAM's two gossip channels on the mesh, one for the ring and one for addresses outside it.

A message that the allocator causes is sent only after its cause is durable. So another peer's
broadcast is forwarded later, by :meth:`MeshChannel.broadcast`. State is encoded when a connection
is ready to send it, as everywhere in the mesh.

Source of truth: docs/protocol/addresses.md#messages; docs/protocol/mesh.md#gossip.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from weftnet.base.names import PeerName
from weftnet.ipam.allocator.allocator import Allocator
from weftnet.ipam.allocator.outside import OUTSIDE_CHANNEL, OutsideLists
from weftnet.ipam.options import CHANNEL, KnownPeer
from weftnet.mesh.gossip.gossip import Blobs, GossipData
from weftnet.mesh.interface import Mesh


class CurrentState(msgspec.Struct, frozen=True):
    """Gossip data that is encoded as it is when it is sent."""

    payloads: Callable[[], list[bytes]]

    def encode(self) -> list[bytes]:
        """Return the state as it is now."""
        return self.payloads()

    def merge(self, _: GossipData) -> GossipData:
        """Return this object: later data of the channel is the same state, encoded later."""
        return self


class OutsideChannel:
    """The mesh's handler for lists of addresses outside the range.

    Broadcasts are forwarded unchanged, as their senders encoded them.
    """

    def __init__(self, outside: OutsideLists, wake: Callable[[], None]) -> None:
        self._outside = outside
        self._wake = wake

    def on_unicast(self, _source: PeerName, _data: bytes, _now: float) -> None:
        """Ignore a unicast; the channel has none."""

    def on_broadcast(self, source: PeerName, data: bytes, now: float) -> GossipData | None:
        """Merge a peer's list, and forward it even if it cannot be read."""
        self._outside.on_broadcast(source, data, now)
        self._wake()
        return Blobs((data,))

    def on_gossip(self, _data: bytes, _now: float) -> GossipData | None:
        """Ignore a neighbour's gossip; the channel has none."""
        return None

    def complete(self) -> GossipData | None:
        """Return None: lists are sent by broadcast only."""
        return None


class MeshChannel:
    """The connection between the mesh and the allocator.

    ``wake`` is called after every input, so that the service handles the outcome.
    """

    def __init__(self, mesh: Mesh, allocator: Allocator, wake: Callable[[], None]) -> None:
        self._mesh = mesh
        self._allocator = allocator
        self._state = CurrentState(lambda: [allocator.encode_state()])
        self._wake = wake
        self._topology: tuple[KnownPeer, ...] = ()
        self._made_of: object = None
        self._targets = -1
        self._outside = CurrentState(allocator.outside.messages)
        self._ring_channel = mesh.channel(CHANNEL, self)
        self._outside_channel = mesh.channel(
            OUTSIDE_CHANNEL, OutsideChannel(allocator.outside, wake)
        )

    # --- to the mesh -----------------------------------------------------------------------------

    def send(self, peer: PeerName, data: bytes) -> bool:
        """Send a message to one peer; return False if the peer is unreachable."""
        return self._ring_channel.send(peer, data)

    def broadcast(self, source: PeerName | None) -> None:
        """Send our state to every peer, or along the route of the broadcasts of ``source``."""
        if source is None:
            self._ring_channel.broadcast(self._state)
        else:
            self._ring_channel.relay(source, self._state)

    def announce_outside(self) -> None:
        """Send the list of our addresses outside the range to every peer."""
        self._outside_channel.broadcast(self._outside)

    # --- from the mesh (Gossiper and WholeGossiper) ----------------------------------------------

    def on_unicast(self, source: PeerName, data: bytes, now: float) -> None:
        """Give a message for this node to the allocator. Raises RemoteProtocolError."""
        try:
            self._allocator.on_unicast(source, data, now)
        finally:
            self._wake()

    def on_broadcast(self, source: PeerName, data: bytes, now: float) -> None:
        """Merge a peer's broadcast. Raises RemoteProtocolError.

        The broadcast is forwarded when its outcome is durable.
        """
        try:
            self._allocator.on_broadcast(source, data, now)
        finally:
            self._wake()

    def on_gossip(self, data: bytes, now: float) -> None:
        """Merge a neighbour's state, which is never forwarded. Raises RemoteProtocolError."""
        try:
            self._allocator.on_gossip(data, now)
        finally:
            self._wake()

    def complete(self) -> GossipData | None:
        """Return our whole state."""
        return self._state

    def state_len(self) -> int:
        """Return the number of bytes of our whole state."""
        return len(self._allocator.encode_state())

    # --- the topology ----------------------------------------------------------------------------

    def topology_changed(self, gone: tuple[PeerName, ...] = ()) -> None:
        """Notify the allocator of changed peers, routes or targets.

        ``gone`` are the peers that were removed.
        """
        mesh, now = self._mesh, self._mesh.now()
        if gone:
            self._allocator.peers_gone(gone, now)
        reachable = mesh.peers.reachable()
        targets = mesh.count_other_configured_peers()
        before, self._made_of = self._made_of, (mesh.peers.identities, reachable, targets)
        if before == self._made_of and not gone:
            return
        peers = tuple(
            KnownPeer(peer.name, peer.nick, peer.uid)
            for peer in mesh.peers
            if peer.name in reachable
        )
        if peers != self._topology:
            self._topology = peers
            self._allocator.set_topology(peers, now)
        if targets != self._targets:
            self._targets = targets
            self._allocator.set_targets(targets, now)
        self._wake()
