"""Connections and routes that outlive the control process of a neighbour for a while. Sans-IO.

When control is killed, its TCP connections end, but its router and ours can still exchange
datagrams. Only the routes would be missing until control is back some seconds later. So when a
connection was aborted rather than closed, its datagram side is retained, and the routes over it as
well:

- The datagram side is retained for up to RETENTION_S, until a new connection to the same neighbour
  exists.
- The routes are retained for RETENTION_S even then. They come with the new connection, but
  disappear again for a second, since the neighbour's own record of the connection arrives late.
- The direct route to the neighbour takes precedence over a detour that control knows for the first
  PREFERRED_S, and again once the new connection exists. In these times neighbours take each other
  for the next hop to the lost peer, and frames would loop.
- Otherwise retained routes are used only where control has no route.
- Floods on a retained route are passed on from the parent of that time. If control names another
  parent, either may be the right one, and they are passed on from any neighbour.

A new connection that is closed for a reason is not retained.

A restart of this node's own control is handled alike: the new process names no connections at
first, and those of the old process are retained.

A restarted router has nothing to retain, but its neighbours have. For RETENTION_S it uses
each established connection at once, a second before control has the routes.

Ref: docs/design/mesh.md#when-control-is-down.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

import msgspec

from weftnet.contract.ipc import BroadcastRoute, Connection, Peer, UnicastRoute

#: Enough for a new connection after a kill: control starts, loads its state, and is dialled again.
RETENTION_S: Final = 10.0
#: A neighbour reports a lost connection within a second; then the other peers compute new routes.
PREFERRED_S: Final = 2.0


class RoutingState(msgspec.Struct, frozen=True):
    """Peers and connections by name, and routes. ``name`` is this peer's own."""

    name: bytes
    known: dict[bytes, Peer]
    connections: dict[bytes, Connection]
    unicast: tuple[UnicastRoute, ...] = ()
    broadcast: tuple[BroadcastRoute, ...] = ()


class _Retained(msgspec.Struct, frozen=True):
    """One neighbour's connection and the routes over it when it was lost.

    ``reached`` are the neighbour and the peers behind it. ``forwarded`` are the broadcast routes
    that led to the neighbour, ``flooded`` those of the peers in ``reached``.
    """

    since: float
    connection: Connection
    reached: tuple[Peer, ...]
    forwarded: tuple[BroadcastRoute, ...]
    flooded: tuple[BroadcastRoute, ...]


class Retention:
    """The retained connections. :meth:`apply` adds them to the state that control sends."""

    def __init__(self, restarted_at: float = -math.inf) -> None:
        self._restarted_at = restarted_at
        self._retained: dict[bytes, _Retained] = {}
        self._applied_at = 0.0

    @property
    def deadline(self) -> float | None:
        """Time at which the result of :meth:`apply` changes without an update from control."""
        ends = (
            retained.since + after
            for retained in self._retained.values()
            for after in (PREFERRED_S, RETENTION_S)
        )
        return min((end for end in ends if end > self._applied_at), default=None)

    def retain(self, names: Iterable[bytes], applied: RoutingState, now: float) -> None:
        """Retain the applied connections to these neighbours, which were aborted, not closed.

        A connection that is already retained stays as it is. If a newer one had replaced it and is
        lost as well, the newer one is retained.
        """
        for name in names:
            connection = applied.connections[name]
            if not self.is_retained(name, connection):
                self._retained[name] = _retained(connection, applied, now)

    def drop(self, name: bytes) -> None:
        """Stop retaining a neighbour's connection, because its new connection was closed."""
        self._retained.pop(name, None)

    def is_retained(self, name: bytes, connection: Connection) -> bool:
        """Return True if this connection is applied only because it is retained."""
        retained = self._retained.get(name)
        return retained is not None and retained.connection is connection

    def clear(self) -> None:
        """Drop all retained connections."""
        self._retained.clear()

    def apply(self, desired: RoutingState, now: float) -> RoutingState:
        """Return control's desired state, with the retained connections and routes added."""
        state = self._with_retained(desired, now)
        return _with_direct_routes(state) if now < self._restarted_at + RETENTION_S else state

    def _with_retained(self, desired: RoutingState, now: float) -> RoutingState:
        self._applied_at = now
        for name, retained in list(self._retained.items()):
            if now >= retained.since + RETENTION_S:
                del self._retained[name]
        if not self._retained:
            return desired
        known, connections = dict(desired.known), dict(desired.connections)
        via = {route.dst: route.via for route in desired.unicast}
        routed = set(via)
        for name, retained in sorted(self._retained.items()):
            again = connections.setdefault(name, retained.connection) is not retained.connection
            if again or now < retained.since + PREFERRED_S:
                via[name] = name
            for peer in retained.reached:
                known.setdefault(peer.name, peer)
                via.setdefault(peer.name, name)
        return RoutingState(
            desired.name,
            known,
            connections,
            tuple(UnicastRoute(dst, hop) for dst, hop in via.items()),
            self._broadcast(desired, routed, known, connections),
        )

    def _broadcast(
        self,
        desired: RoutingState,
        routed: set[bytes],
        known: dict[bytes, Peer],
        connections: dict[bytes, Connection],
    ) -> tuple[BroadcastRoute, ...]:
        """Return broadcast routes plus retained ones, except to peers that control routes to.

        Those peers would get each frame twice.
        """
        routes = {route.src: route for route in desired.broadcast}
        parents: dict[bytes, set[bytes]] = {}

        def extend(old: BroadcastRoute, hops: Iterable[bytes]) -> None:
            route = routes.get(old.src, BroadcastRoute(old.src, ()))
            named = parents.setdefault(old.src, {route.parent} - {b""})
            named.add(old.parent)
            via = tuple(dict.fromkeys((*route.via, *hops)))
            routes[old.src] = BroadcastRoute(old.src, via, old.parent if len(named) == 1 else b"")

        for name, retained in sorted(self._retained.items()):
            if name in routed:
                continue
            for old in retained.flooded:
                if old.src not in routes:
                    extend(old, (hop for hop in old.via if hop in connections))
            for old in retained.forwarded:
                extend(old, (name,))
        return tuple(route for route in routes.values() if route.src in known)


def _with_direct_routes(state: RoutingState) -> RoutingState:
    """Return the state with a route to each established neighbour that has none."""
    routed = {route.dst for route in state.unicast}
    new = [
        name for name, each in state.connections.items() if each.established and name not in routed
    ]
    if not new:
        return state
    routes = {route.src: route for route in state.broadcast}
    before = routes[state.name].via if state.name in routes else ()
    routes[state.name] = BroadcastRoute(state.name, tuple(dict.fromkeys((*before, *new))))
    return msgspec.structs.replace(
        state,
        unicast=(*state.unicast, *(UnicastRoute(name, name) for name in new)),
        broadcast=tuple(routes.values()),
    )


def _retained(connection: Connection, applied: RoutingState, now: float) -> _Retained:
    name = connection.peer
    reached = {
        route.dst for route in applied.unicast if route.via == name and route.dst != applied.name
    } | {name}
    return _Retained(
        now,
        connection,
        tuple(applied.known[each] for each in sorted(reached)),
        tuple(route for route in applied.broadcast if name in route.via),
        tuple(route for route in applied.broadcast if route.src in reached),
    )
