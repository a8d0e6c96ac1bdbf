"""IPAM's two gossip channels on the mesh, one for the ring and one for addresses outside it.

A message that the allocator causes is sent only after its cause is durable. So another peer's
broadcast is passed on later, by :meth:`MeshChannel.broadcast`. State is encoded when a connection
is ready to send it, as everywhere in the mesh.

Source of truth: docs/protocol/addresses.md#messages; docs/protocol/mesh.md#gossip.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

import msgspec

from weftnet.base.names import PeerName
from weftnet.ipam.allocator.allocator import Allocator
from weftnet.ipam.allocator.outside import OUTSIDE_CHANNEL, Outside
from weftnet.ipam.options import CHANNEL, KnownPeer
from weftnet.mesh.connection.close_reason import CloseReason
from weftnet.mesh.core import MeshCore
from weftnet.mesh.gossip.gossip import Blobs, GossipData
from weftnet.mesh.node import MeshNode


class Channel(Protocol):
    """The messages that the allocation service can send."""

    def send(self, peer: PeerName, data: bytes) -> bool:
        """Send a message to one peer; return False if the peer cannot be reached."""

    def broadcast(self, source: PeerName | None) -> None:
        """Send our state to every peer, or along the route of the broadcasts of ``source``."""

    def tell_outside(self) -> None:
        """Send the list of our addresses outside the range to every peer."""

    def flush(self) -> None:
        """Send the queued messages now."""


class CurrentState(msgspec.Struct, frozen=True):
    """Gossip data that is encoded as it is when it is sent."""

    payload: Callable[[], bytes]

    def encode(self) -> list[bytes]:
        """Return the state as a single payload."""
        return [self.payload()]

    def merge(self, _: GossipData) -> GossipData:
        """Return this object: later data of the channel is the same state, encoded later."""
        return self


class OutsideChannel:
    """The mesh's handler for lists of addresses outside the range.

    Broadcasts are passed on unchanged, as their senders encoded them.
    """

    def __init__(self, outside: Outside, wake: Callable[[], None]) -> None:
        self._outside = outside
        self._wake = wake

    def on_unicast(self, _source: PeerName, _data: bytes, _now: float) -> None:
        """Ignore a unicast; the channel has none."""

    def on_broadcast(self, source: PeerName, data: bytes, now: float) -> GossipData | None:
        """Take in a peer's list, and pass it on even if it cannot be read."""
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

    def __init__(self, node: MeshNode, allocator: Allocator, wake: Callable[[], None]) -> None:
        self._node = node
        self._allocator = allocator
        self._state = CurrentState(allocator.encode_state)
        self._wake = wake
        self._topology: tuple[KnownPeer, ...] = ()
        self._targets = -1
        self._outside = CurrentState(allocator.outside.encode)
        node.core.register(CHANNEL, self)
        node.core.register(OUTSIDE_CHANNEL, OutsideChannel(allocator.outside, wake))

    # --- to the mesh -----------------------------------------------------------------------------

    def send(self, peer: PeerName, data: bytes) -> bool:
        """Send a message to one peer; return False if the peer cannot be reached."""
        return self._node.core.send_unicast(CHANNEL, peer, data, self._node.now())

    def broadcast(self, source: PeerName | None) -> None:
        """Send our state to every peer, or along the route of the broadcasts of ``source``."""
        if source is None:
            self._node.core.broadcast(CHANNEL, self._state)
        else:
            self._node.core.relay(CHANNEL, source, self._state)

    def tell_outside(self) -> None:
        """Send the list of our addresses outside the range to every peer."""
        self._node.core.broadcast(OUTSIDE_CHANNEL, self._outside)

    def flush(self) -> None:
        """Have the mesh send the queued messages."""
        self._node.process_events()

    # --- from the mesh (mesh.gossip.gossip.Gossiper) ---------------------------------------------

    def on_unicast(self, source: PeerName, data: bytes, now: float) -> None:
        """Give a message for this node to the allocator. Raises RemoteProtocolError."""
        try:
            self._allocator.on_unicast(source, data, now)
        finally:
            self._wake()

    def on_broadcast(self, source: PeerName, data: bytes, now: float) -> None:
        """Take in a peer's broadcast. Raises RemoteProtocolError.

        The broadcast is passed on when its outcome is durable.
        """
        try:
            self._allocator.on_broadcast(source, data, now)
        finally:
            self._wake()

    def on_gossip(self, data: bytes, now: float) -> None:
        """Take in a neighbour's state, which is never passed on. Raises RemoteProtocolError."""
        try:
            self._allocator.on_gossip(data, now)
        finally:
            self._wake()

    def complete(self) -> GossipData | None:
        """Return our whole state."""
        return self._state

    def set_duplicate_name(self, exists: bool) -> None:
        """Note whether peers refuse this node because another host has the same name."""
        self._allocator.set_duplicate_name(self._node.now(), exists=exists)
        self._wake()

    # --- the topology ----------------------------------------------------------------------------

    def topology_changed(self, gone: tuple[PeerName, ...] = ()) -> None:
        """Tell the allocator about changed peers, routes or targets.

        ``gone`` are the peers that were forgotten.
        """
        core, now = self._node.core, self._node.now()
        if gone:
            self._allocator.peers_gone(gone, now)
        reachable = core.peers.reachable()
        peers = tuple(
            KnownPeer(peer.name, peer.nick, peer.uid)
            for peer in core.peers
            if peer.name in reachable
        )
        if peers != self._topology:
            self._topology = peers
            self._allocator.set_topology(peers, now)
        if (targets := count_targets(core)) != self._targets:
            self._targets = targets
            self._allocator.set_targets(targets, now)
        self._wake()


def count_targets(core: MeshCore) -> int:
    """Count the peers that the user gave, except those that turned out to be this node."""
    targets = core.dialer.targets

    def may_be_another(addr: str) -> bool:
        target = targets.get(addr)
        return target is None or target.last_error is not CloseReason.OURSELF

    addrs = map(core.dialer.addrs, core.dialer.direct.values())
    return sum(not each or any(map(may_be_another, each)) for each in addrs)
