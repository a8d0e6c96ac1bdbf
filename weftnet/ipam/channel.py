"""This module connects the allocator to IPAM's three gossip channels on the mesh.

One channel transports the whole ring. The second transports *deltas*, which are a few entries of
the ring (:mod:`weftnet.ipam.ring.delta`). The third transports lists of the addresses that hosts
use without owning them (:mod:`weftnet.ipam.allocator.outside`).

The allocator sends a message only after the change that caused it is on disk. Therefore another
peer's broadcast of the ring is not forwarded when it arrives, but after the commit, by
:meth:`MeshChannel.broadcast`. As everywhere in the mesh, state is encoded only when a connection is
ready to send it.

Ref: docs/protocol/addresses.md#messages; docs/protocol/mesh.md#gossip.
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

#: A delta is broadcast only if few peers need the whole ring instead: at most this number of peers,
#: and at most the fraction 1 / _FEW_PEERS of all peers.
_FEW_PEERS: Final = 16


class CurrentState(msgspec.Struct, frozen=True):
    """Gossip data that reads and encodes the state at the moment of sending."""

    payloads: Callable[[], list[bytes]]

    def encode(self) -> list[bytes]:
        """Return the state as it is now."""
        return self.payloads()

    def merge(self, _: GossipData) -> GossipData:
        """Return this object, since it will encode the newest state anyway."""
        return self


class OutsideChannel(WithoutGossip):
    """The mesh's handler for lists of the addresses that hosts use without owning them.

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
    """The mesh's handler for deltas of the ring.

    A delta is forwarded without waiting for our commit, because its sender has already stored it.
    """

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
    return offers(mesh, Feature.RING_DELTAS, peer)


def offers(mesh: Mesh | None, feature: Feature, peer: PeerName) -> bool:
    """Return whether a peer has announced a feature."""
    info = None if mesh is None else mesh.peer_info(peer)
    return info is not None and feature in info.features


class MeshChannel:
    """The connection between the mesh and the allocator.

    ``wake`` is called after every input, so that the service commits the resulting changes and
    sends the resulting messages.
    """

    def __init__(self, mesh: Mesh, allocator: Allocator, wake: Callable[[], None]) -> None:
        self._mesh = mesh
        self._allocator = allocator
        self._state = CurrentState(lambda: [allocator.encode_state()])
        self._wake = wake
        self._topology: tuple[KnownPeer, ...] = ()
        self._topology_key: object = None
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
            mesh.offer(Feature.DUPLICATES)

    # --- to the mesh -----------------------------------------------------------------------------

    def send(self, peer: PeerName, data: bytes) -> bool:
        """Send a message to one peer; return False if the peer is unreachable."""
        channel = self._delta_channel if data.startswith(FORM) else self._ring_channel
        return channel.send(peer, data)

    def broadcast(self, source: PeerName | None, delta: bytes = b"") -> None:
        """Broadcast our state, or ``delta`` instead if nearly all peers accept deltas.

        With a ``source``, relay that peer's broadcast: send our state along its broadcast route.
        """
        if source is not None:
            self._ring_channel.relay(source, self._state)
        elif delta and (others := self._peers_needing_ring()) is not None:
            self._delta_channel.broadcast(Blobs((delta,)))
            for peer in others:
                self.send(peer, encode_ring_update(self._allocator.encode_state()))
        else:
            self._ring_channel.broadcast(self._state)

    def _peers_needing_ring(self) -> list[PeerName] | None:
        """List the peers that need the whole ring because they do not accept deltas.

        Return None if too many peers may lack that feature. A peer whose features have not arrived
        yet is not listed: it has just joined, and has received the ring from its neighbours.
        """
        mesh = self._mesh
        peers = mesh.peers.reachable() - {mesh.options.name}
        lacking = sorted(peer for peer in peers if not reads_deltas(mesh, peer))
        legacy = set(mesh.legacy_peers())
        known = [peer for peer in lacking if peer in legacy or mesh.peer_info(peer) is not None]
        is_few = len(known) <= _FEW_PEERS and len(lacking) * _FEW_PEERS <= len(peers)
        return known if is_few else None

    def announce_outside(self) -> None:
        """Broadcast the list of the addresses that this host uses without owning them."""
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
        """Return the digests to send in this round of gossip in place of the whole ring.

        Only neighbours that accept deltas get a digest. If the ring has changed since the last
        round, no neighbour gets one, and the whole ring is sent. A digest would not be enough then,
        because a node with many neighbours requests the rings of only a few of them.
        """
        digest = self._allocator.encode_digest()
        before, self._gossiped = self._gossiped, digest
        if before not in (None, digest) or not self._allocator.context.state.shown.entries:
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
        before, self._topology_key = self._topology_key, (mesh.peers.identities, reachable, targets)
        if before == self._topology_key and not gone:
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
