"""The topology record of one peer, as it is gossiped.

A node changes only its own record. Every other record is a copy of what its owner has published.

Ref: docs/protocol/mesh.md#identity, docs/protocol/mesh.md#topology.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from weftnet.base.names import PeerName, format_peer


class ConnectionRecord(msgspec.Struct, frozen=True, gc=False):
    """A connection as one end reports it: to the peer ``remote`` at ``addr``.

    See :func:`weftnet.mesh.endpoints.to_topology` for the form of the address.
    """

    remote: PeerName
    addr: str
    outbound: bool
    established: bool


Connections = Mapping[PeerName, ConnectionRecord]


class Peer(msgspec.Struct):
    """A router of the mesh.

    A peer with UID 0, version 0 and no nickname is a placeholder: other records mention the peer,
    but its own record has not arrived. ``short_id`` is None for a peer without one. ``references``
    counts this node's connections to the peer, which protect the record from collection.

    ``encoded`` caches the encoded connections. ``encoded_summary`` caches the encoding of the other
    fields, together with the values from which it was made.
    """

    name: PeerName
    nick: str = ""
    uid: int = 0
    version: int = 0
    short_id: int | None = None
    connections: Connections = msgspec.field(default_factory=dict)
    references: int = 0
    encoded: bytes | None = None
    encoded_summary: tuple[tuple[str, int, int, int | None], bytes] | None = None
    neighbours: frozenset[PeerName] = frozenset()
    neighbours_established: frozenset[PeerName] = frozenset()

    def set_connections(self, connections: Connections) -> None:
        """Replace the connections and all values derived from them."""
        self.connections = connections
        self.neighbours = frozenset(connections)
        pending = [name for name, each in connections.items() if not each.established]
        # Usually all connections are established, and both attributes then share one set.
        self.neighbours_established = (
            self.neighbours.difference(pending) if pending else self.neighbours
        )
        self.encoded = None

    def __str__(self) -> str:
        return format_peer(self.name, self.nick)
