"""This router's own connections, with the rule for duplicates and the connection limit. Sans-IO.

If two peers have two connections, both ends must keep the same one, in whatever order the
connections arrive. They prefer a connection with host keys, then one that both ends trust, then one
over IPv4, since Weave Net sees only IPv4 connections. The last criterion is the lower connection
UID, which both ends compute alike.

Ref: docs/protocol/mesh.md#duplicate-connections.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from weftnet.base.ip import Family
from weftnet.base.names import PeerName
from weftnet.mesh.connection.connection import Connection, ConnectionState
from weftnet.mesh.endpoints import to_topology
from weftnet.mesh.topology.peer import ConnectionRecord
from weftnet.mesh.topology.peers import Peers


class Comparison(NamedTuple):
    """The comparison of a new connection with an old one to the same peer.

    ``displaced`` is the old connection if it must be closed, and ``duplicate`` is the reason for
    that. ``refused`` is the reason to refuse the new connection, or None if it may stay.
    """

    displaced: Connection | None = None
    refused: str | None = None
    duplicate: str | None = None


def _rank(connection: Connection) -> tuple[bool, bool, int, int]:
    """Return a key that is the same at both ends; of two connections, the lower one stays."""
    is_preferred = connection.trusted and connection.prefers_trusted
    return not connection.peer_key, not is_preferred, connection.family.version, connection.uid


class LocalPeer:
    """The registered connections, one for each neighbour. They are mirrored in our own record."""

    def __init__(self, peers: Peers, limit: int) -> None:
        self.limit = limit
        self._peers = peers
        self._connections: dict[PeerName, Connection] = {}

    def __len__(self) -> int:
        return len(self._connections)

    def __iter__(self) -> Iterator[Connection]:
        return iter(list(self._connections.values()))

    def get(self, peer: PeerName) -> Connection | None:
        """Return the connection to ``peer``; None if there is none."""
        return self._connections.get(peer)

    def limit_reached(self) -> str | None:
        """Return the error text if the connection limit is reached; else None."""
        if self.limit and len(self._connections) >= self.limit:
            return f"Connection limit reached ({self.limit})"
        return None

    def compare(self, new: Connection) -> Comparison:
        """Compare a new connection with the present one to the same peer, if there is one."""
        if new.peer is None:
            raise AssertionError("the peer is not known yet")
        text = f"Multiple connections to {new.peer} added to {self._peers.ourself}"
        existing = self._connections.get(new.peer.name)
        if existing is None:
            return Comparison()
        ours, theirs = _rank(new), _rank(existing)
        if ours < theirs:
            return Comparison(displaced=existing, duplicate=text)
        if ours > theirs:
            return Comparison(refused=text)
        return Comparison(displaced=existing, refused=text, duplicate=text)

    def add(self, connection: Connection) -> None:
        """Register a connection; this raises the version of our record."""
        self._record(connection, established=False)
        connection.registered = True

    def establish(self, connection: Connection) -> None:
        """Mark a connection as established; this raises the version of our record."""
        connection.state = ConnectionState.ESTABLISHED
        self._record(connection, established=True)

    def set_silent(self, connection: Connection, silent: bool) -> None:
        """Withdraw or restore an established connection; this raises the version of our record."""
        connection.is_silent = silent
        self._record(connection, established=not silent)

    def remove(self, connection: Connection) -> None:
        """Remove a registered connection; this raises the version of our record."""
        if connection.peer is None or not connection.registered:
            raise AssertionError("the connection was never added")
        connection.registered = False
        del self._connections[connection.peer.name]
        self._peers.drop_own_connection(connection.peer.name)

    def _record(self, connection: Connection, *, established: bool) -> None:
        if connection.peer is None:
            raise AssertionError("the peer is not known yet")
        name = connection.peer.name
        self._connections[name] = connection
        # Report an IPv6 connection as inbound. Weave Net would dial the address of an outbound one
        # without checking it.
        outbound = connection.outbound and connection.family is Family.IPV4
        self._peers.set_own_connection(
            ConnectionRecord(name, to_topology(connection.addr), outbound, established)
        )
