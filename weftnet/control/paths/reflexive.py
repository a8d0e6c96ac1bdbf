"""Learns the *reflexive* addresses under which neighbours see this node if it is behind a NAT.

The offer of a direct path includes these addresses. Each neighbour acts like a STUN server (RFC
8489), and reports the address from which our datagrams arrive. Weave Net sends no such report. For
such a neighbour, the node takes the address of our TCP connection from the topology instead. That
usually works, because most NATs preserve a source port that is free.

Sans-IO. Ref: docs/protocol/paths.md#candidates.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from weftnet.base.names import PeerName
from weftnet.control.paths.messages import (
    ADDRESSES_MAX,
    Seen,
    encode,
    pack_endpoint,
    unpack_endpoint,
)
from weftnet.mesh.endpoints import from_topology, split_addr
from weftnet.mesh.interface import GossipChannel, Mesh


class ReflexiveAddresses:
    """Holds the addresses that neighbours have reported, and sends this node's reports to them."""

    def __init__(self, mesh: Mesh, channel: GossipChannel) -> None:
        self._mesh = mesh
        self._channel = channel
        self._seen_by: dict[PeerName, bytes] = {}
        self._unsent: dict[PeerName, bytes] = {}

    def note(self, neighbour: PeerName, address: bytes) -> None:
        """Record the address under which a neighbour sees us. Ignore reports of other peers."""
        if neighbour in self._mesh.peers.ourself.neighbours and unpack_endpoint(address):
            self._seen_by[neighbour] = address

    def notify(self, neighbour: PeerName, ip: str, port: int) -> None:
        """Notify a neighbour of the address from which its datagrams come."""
        self._unsent[neighbour] = encode(Seen(pack_endpoint(ip, port)))
        self.send_pending()

    def send_pending(self) -> None:
        """Send the notifications that had no route yet."""
        pending, self._unsent = self._unsent, {}
        for neighbour, data in pending.items():
            if not self._channel.send(neighbour, data):
                self._unsent.setdefault(neighbour, data)

    def forget(self, neighbour: PeerName) -> None:
        """Remove the reports from and for a neighbour whose connection has ended."""
        self._seen_by.pop(neighbour, None)
        self._unsent.pop(neighbour, None)

    def addresses(self) -> tuple[tuple[bytes, ...], tuple[bytes, ...]]:
        """Return this node's own endpoints, and the most often reported reflexive endpoints."""
        info = self._mesh.own_info()
        own = [] if info is None else [pack_endpoint(ip, info.port) for ip in info.ips]
        seen = Counter(each for each in self._seen() if each not in own)
        most = (each for each, _ in seen.most_common(ADDRESSES_MAX))
        return tuple(own[:ADDRESSES_MAX]), tuple(most)

    def _seen(self) -> Iterator[bytes]:
        peers = self._mesh.peers
        for name in peers.ourself.neighbours:
            peer = peers.get(name)
            record = None if peer is None else peer.connections.get(peers.ourself.name)
            if name in self._seen_by:
                yield self._seen_by[name]
            elif record is not None and (split := split_addr(from_topology(record.addr))):
                port = split[1] if record.outbound else self._mesh.options.port
                yield pack_endpoint(split[0], port)
