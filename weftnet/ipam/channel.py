"""IPAM's gossip channels on the mesh: for the ring, for its deltas, and for addresses outside it.

A message that the allocator causes is sent only after its cause is durable. So another peer's
broadcast is forwarded later, by :meth:`MeshChannel.broadcast`. State is encoded when a connection
is ready to send it, as everywhere in the mesh.

Source of truth: docs/protocol/addresses.md#messages; docs/protocol/mesh.md#gossip.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

import msgspec

from weftnet.base.names import PeerName
from weftnet.contract.features import Feature
from weftnet.ipam.allocator.allocator import Allocator
from weftnet.ipam.allocator.outside import OUTSIDE_CHANNEL, OutsideLists
from weftnet.ipam.options import CHANNEL, KnownPeer
from weftnet.ipam.ring.delta import DELTA_CHANNEL, FORM
from weftnet.ipam.wire import encode_ring_update
from weftnet.mesh.gossip.gossip import Blobs, GossipData, UnicastOnly, WithoutGossip
from weftnet.mesh.interface import Mesh

#: A delta is broadcast if at most so many peers, and one in so many, need the whole ring instead.
_FEW_PEERS: Final = 16


class CurrentState(msgspec.Struct, frozen=True):
    """Gossip data that is encoded as it is when it is sent."""

    payloads: Callable[[], list[bytes]]

    def encode(self) -> list[bytes]:
        """Return the state as it is now."""
        return self.payloads()

    def merge(self, _: GossipData) -> GossipData:
        """Return this object: later data of the channel is the same state, encoded later."""
        return self


class OutsideChannel(WithoutGossip):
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


class DeltaChannel(UnicastOnly):
    """The mesh's handler for deltas. They are durable at their source, and go on at once."""

    def __init__(self, allocator: Allocator, wake: Callable[[], None]) -> None:
        self._allocator = allocator
        self._wake = wake

    def on_unicast(self, source: PeerName, data: bytes, now: float) -> None:
        """Merge the response to a request for space, or compare a digest."""
        self._allocator.on_delta(source, data, now, is_unicast=True)
        self._wake()

    def on_broadcast(self, source: PeerName, data: bytes, now: float) -> GossipData | None:
        """Merge a delta, and forward it even if it cannot be merged."""
        self._allocator.on_delta(source, data, now, is_unicast=False)
        self._wake()
        return Blobs((data,))


def reads_deltas(mesh: Mesh | None, peer: PeerName) -> bool:
    """Return whether a peer has announced that it accepts deltas of the ring."""
    info = None if mesh is None else mesh.peer_info(peer)
    return info is not None and Feature.RING_DELTAS in info.features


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
        #: Our digest at the last round of periodic gossip.
        self._gossiped: bytes | None = None
        self._outside = CurrentState(allocator.outside.messages)
        self._ring_channel = mesh.channel(CHANNEL, self)
        self._outside_channel = mesh.channel(
            OUTSIDE_CHANNEL, OutsideChannel(allocator.outside, wake)
        )
        self._delta_channel = mesh.channel(DELTA_CHANNEL, DeltaChannel(allocator, wake))
        if mesh.own_info() is not None:
            mesh.offer(Feature.RING_DELTAS)

    # --- to the mesh -----------------------------------------------------------------------------

    def send(self, peer: PeerName, data: bytes) -> bool:
        """Send a message to one peer; return False if the peer is unreachable."""
        channel = self._delta_channel if data.startswith(FORM) else self._ring_channel
        return channel.send(peer, data)

    def broadcast(self, source: PeerName | None, delta: bytes = b"") -> None:
        """Send our state or a delta to every peer, or our state along the route of ``source``."""
        if source is not None:
            self._ring_channel.relay(source, self._state)
        elif delta and (others := self._few_without_deltas()) is not None:
            self._delta_channel.broadcast(Blobs((delta,)))
            for peer in others:
                self.send(peer, encode_ring_update(self._allocator.encode_state()))
        else:
            self._ring_channel.broadcast(self._state)

    def _few_without_deltas(self) -> list[PeerName] | None:
        """List the peers that are known not to read deltas; None if too many may not.

        A peer whose record is still on its way has just got the ring from its neighbours.
        """
        mesh = self._mesh
        peers = mesh.peers.reachable() - {mesh.options.name}
        lacking = sorted(peer for peer in peers if not reads_deltas(mesh, peer))
        silent = set(mesh.legacy_peers())
        known = [peer for peer in lacking if peer in silent or mesh.peer_info(peer) is not None]
        is_few = len(known) <= _FEW_PEERS and len(lacking) * _FEW_PEERS <= len(peers)
        return known if is_few else None

    def announce_outside(self) -> None:
        """Send the list of our addresses outside the range to every peer."""
        self._outside_channel.broadcast(self._outside)

    # --- from the mesh (Gossiper, PartGossiper and WholeGossiper) --------------------------------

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

    def next_part(self, _rng: random.Random) -> GossipData | None:
        """Return the periodic gossip: our whole state, or nothing before the first election."""
        return self._state if self._allocator.has_state() else None

    def state_len(self) -> int:
        """Return the number of bytes of our whole state."""
        return len(self._allocator.encode_state())

    def next_digests(self, neighbours: Iterable[PeerName]) -> dict[PeerName, tuple[str, bytes]]:
        """Return our digest for the neighbours that read deltas, unless the ring has changed.

        A changed ring is sent whole, since a hub requests the rings of only a few neighbours.
        """
        digest = self._allocator.encode_digest()
        before, self._gossiped = self._gossiped, digest
        if before not in (None, digest) or not self._allocator.durable_ring:
            return {}
        return dict.fromkeys(
            filter(partial(reads_deltas, self._mesh), neighbours), (DELTA_CHANNEL, digest)
        )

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
