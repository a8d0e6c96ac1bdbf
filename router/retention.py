"""Connections and routes that outlive the control process of a neighbour for a while. Sans-IO.

When control is killed, its TCP connections end, but its router and ours can still exchange
datagrams. Only the routes would be missing until control is back some seconds later. So when a
connection was cut without being closed, its datagram side is kept, and the routes over it as well:

- The datagram side is kept for up to RETENTION_S, until a new connection to the same neighbour
  exists.
- The routes are kept for RETENTION_S even then. They come with the new connection, but disappear
  again for a second, since the neighbour's own record of the connection arrives late.
- The direct route to the neighbour takes precedence over a detour that control knows for the first
  PREFERRED_S, and again once the new connection exists. In these times neighbours take each other
  for the way to the lost peer, and frames would go in circles.
- Otherwise kept routes are used only where control knows no other way.

A new connection that is closed for a reason is not kept.

A restart of this node's own control is handled alike: the new process names no connections at
first, and those of the old process are kept.

A router that starts again has nothing to keep, but its neighbours have. For RETENTION_S it uses
each established connection at once, a second before control has the routes.

Ref: docs/design/mesh.md#when-a-nodes-control-is-away.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

import msgspec

from weftnet.base.ipc import BroadcastRoute, Connection, Peer, UnicastRoute

#: Enough for a new connection after a kill: control starts, loads its state, and is dialled again.
RETENTION_S: Final = 10.0
#: A neighbour reports a lost connection within a second; then the other peers compute new routes.
PREFERRED_S: Final = 2.0


class State(msgspec.Struct, frozen=True):
    """Peers and connections by name, and routes. ``name`` is this peer's own."""

    name: bytes
    known: dict[bytes, Peer]
    connections: dict[bytes, Connection]
    unicast: tuple[UnicastRoute, ...] = ()
    broadcast: tuple[BroadcastRoute, ...] = ()


class _Kept(msgspec.Struct, frozen=True):
    """One neighbour's connection and the routes over it when it was lost.

    ``reached`` are the neighbour and the peers behind it. ``sources`` are the peers whose
    broadcasts went to the neighbour. ``flooded`` are the broadcast routes of the peers in
    ``reached``.
    """

    since: float
    connection: Connection
    reached: tuple[Peer, ...]
    sources: tuple[bytes, ...]
    flooded: tuple[BroadcastRoute, ...]


class Retention:
    """The kept connections. :meth:`apply` adds them to the state that control sends."""

    def __init__(self, restarted_at: float = -math.inf) -> None:
        self._restarted_at = restarted_at
        self._kept: dict[bytes, _Kept] = {}
        self._applied_at = 0.0

    @property
    def deadline(self) -> float | None:
        """Time at which the result of :meth:`apply` changes without news from control."""
        ends = (
            kept.since + after
            for kept in self._kept.values()
            for after in (PREFERRED_S, RETENTION_S)
        )
        return min((end for end in ends if end > self._applied_at), default=None)

    def keep(self, names: Iterable[bytes], in_force: State, now: float) -> None:
        """Keep the connections in force to these neighbours, which were lost without being closed.

        A connection that is kept already stays as it is. If a newer one had replaced it and is lost
        as well, the newer one is kept.
        """
        for name in names:
            connection = in_force.connections[name]
            if not self.is_kept(name, connection):
                self._kept[name] = _kept(connection, in_force, now)

    def drop(self, name: bytes) -> None:
        """Stop keeping a neighbour's connection, because its new connection was closed."""
        self._kept.pop(name, None)

    def is_kept(self, name: bytes, connection: Connection) -> bool:
        """Return True if this connection is in force only because it is kept."""
        kept = self._kept.get(name)
        return kept is not None and kept.connection is connection

    def clear(self) -> None:
        """Drop all kept connections."""
        self._kept.clear()

    def apply(self, wanted: State, now: float) -> State:
        """Return the state that control wants, with the kept connections and routes added."""
        state = self._with_kept(wanted, now)
        return _with_direct_routes(state) if now < self._restarted_at + RETENTION_S else state

    def _with_kept(self, wanted: State, now: float) -> State:
        self._applied_at = now
        via = {route.dst: route.via for route in wanted.unicast}
        for name, kept in list(self._kept.items()):
            if now >= kept.since + RETENTION_S:
                del self._kept[name]
        if not self._kept:
            return wanted
        known, connections = dict(wanted.known), dict(wanted.connections)
        routed = set(via)
        for name, kept in sorted(self._kept.items()):
            again = connections.setdefault(name, kept.connection) is not kept.connection
            if again or now < kept.since + PREFERRED_S:
                via[name] = name
            for peer in kept.reached:
                known.setdefault(peer.name, peer)
                via.setdefault(peer.name, name)
        return State(
            wanted.name,
            known,
            connections,
            tuple(UnicastRoute(dst, hop) for dst, hop in via.items()),
            self._broadcast(wanted, routed, known, connections),
        )

    def _broadcast(
        self,
        wanted: State,
        routed: set[bytes],
        known: dict[bytes, Peer],
        connections: dict[bytes, Connection],
    ) -> tuple[BroadcastRoute, ...]:
        """Return broadcast routes with the kept ones, except to peers that control has a route to.

        Those peers would get each frame twice.
        """
        hops = {route.src: list(route.via) for route in wanted.broadcast}
        for name, kept in sorted(self._kept.items()):
            if name in routed:
                continue
            for route in kept.flooded:
                hops.setdefault(route.src, [hop for hop in route.via if hop in connections])
            for source in kept.sources:
                before = hops.setdefault(source, [])
                if source in known and name not in before:
                    before.append(name)
        return tuple(BroadcastRoute(src, tuple(to)) for src, to in hops.items() if src in known)


def _with_direct_routes(state: State) -> State:
    """Return the state with a route to each established neighbour that has none."""
    routed = {route.dst for route in state.unicast}
    new = [
        name for name, each in state.connections.items() if each.established and name not in routed
    ]
    if not new:
        return state
    hops = {route.src: route.via for route in state.broadcast}
    hops[state.name] = tuple(dict.fromkeys((*hops.get(state.name, ()), *new)))
    return msgspec.structs.replace(
        state,
        unicast=(*state.unicast, *(UnicastRoute(name, name) for name in new)),
        broadcast=tuple(BroadcastRoute(source, via) for source, via in hops.items()),
    )


def _kept(connection: Connection, in_force: State, now: float) -> _Kept:
    name = connection.peer
    reached = {
        route.dst for route in in_force.unicast if route.via == name and route.dst != in_force.name
    } | {name}
    return _Kept(
        now,
        connection,
        tuple(in_force.known[each] for each in sorted(reached)),
        tuple(route.src for route in in_force.broadcast if name in route.via),
        tuple(route for route in in_force.broadcast if route.src in reached),
    )
