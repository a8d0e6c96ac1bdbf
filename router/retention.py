"""Connections whose datagram side outlives their TCP side. Sans-IO.

When control ends, its TCP connections end, but its router and ours can still exchange datagrams.
Frames also need a connection that the mesh has closed as a surplus or a duplicate, until routes
have moved. Such a connection is retained for RETENTION_S, or until a new one takes its place, and
:mod:`weftnet.router.held_routes` keeps routes over it. One that is closed for a fault ends at once.

If the neighbour answers echo requests at the end of that time, the connection persists: until a new
one takes its place, its heartbeats time out, or control ends it
(:mod:`weftnet.control.paths.keeper`).

A direct route to the neighbour takes precedence over control's detour for PREFERRED_S after the
loss, and after a new connection. In these times neighbours take each other for the next hop to the
peer. A link that control had given up before the loss is never preferred.

A restart of this node's own control is handled alike: the new process names no connections at
first, and those of the old process are retained.

A restarted router has nothing to retain, but its neighbours have. For RETENTION_S it uses
each established connection at once, a second before control has the routes.

Ref: docs/protocol/mesh.md#when-control-is-down.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from weftnet.contract.ipc import BroadcastRoute, Connection, Peer, UnicastRoute
from weftnet.router.held_routes import RETENTION_S, HeldRoutes, RoutingState

#: A neighbour reports a change within a second; then the other peers compute new routes.
PREFERRED_S: Final = 2.0


class _Retained(msgspec.Struct):
    """One neighbour's connection. ``was_direct``: frames for the neighbour itself took it."""

    since: float
    peer: Peer
    connection: Connection
    was_direct: bool
    #: Frames for the neighbour took another connection.
    was_relayed: bool
    until: float
    #: The connection goes on beyond RETENTION_S if its echoes are answered.
    may_persist: bool
    replaced_at: float | None = None

    @property
    def preferred_until(self) -> float:
        changed_at = self.since if self.replaced_at is None else self.replaced_at
        return changed_at + PREFERRED_S if self.was_direct else -math.inf


class Retention:
    """The retained connections. :meth:`apply` adds them, and held routes, to control's state."""

    def __init__(self, restarted_at: float = -math.inf) -> None:
        #: Returns whether a neighbour answers echo requests.
        self.responds: Callable[[bytes], bool] = lambda _name: False
        #: The peers that other routers reach by their retained connections.
        self.held: frozenset[bytes] = frozenset()
        self._restarted_at = restarted_at
        self._retained: dict[bytes, _Retained] = {}
        self._routes = HeldRoutes()
        self._applied_at = 0.0

    @property
    def has_connections(self) -> bool:
        """True for RETENTION_S after a connection was retained."""
        return any(self._applied_at < each.since + RETENTION_S for each in self._retained.values())

    @property
    def persistent(self) -> set[bytes]:
        """The neighbours whose retained connection persists while its echoes are answered."""
        return {name for name, each in self._retained.items() if each.may_persist}

    @property
    def deadline(self) -> float:
        """Time at which the result of :meth:`apply` changes without an update from control."""
        ends = (
            end
            for retained in self._retained.values()
            for end in (retained.preferred_until, retained.since + RETENTION_S)
            if end > self._applied_at
        )
        return min((self._routes.deadline, *ends, *(one.until for one in self._retained.values())))

    def retain(self, names: Iterable[bytes], applied: RoutingState, now: float) -> None:
        """Retain the applied connections to these neighbours, which were aborted, not closed.

        A connection that is already retained stays as it is. If a newer one had replaced it and is
        lost as well, the newer one is retained.
        """
        for name in names:
            connection = applied.connections[name]
            if not self.is_retained(name, connection):
                was_direct = UnicastRoute(name, name) in applied.unicast
                self._retained[name] = _Retained(
                    now,
                    applied.known[name],
                    connection,
                    was_direct,
                    not was_direct,
                    until=now + RETENTION_S,
                    may_persist=connection.echoes and connection.grant is not None,
                )

    def limit(self, name: bytes) -> None:
        """End a persistent connection RETENTION_S after its loss, or at once if that has passed."""
        if (retained := self._retained.get(name)) is not None and retained.may_persist:
            retained.may_persist, retained.until = False, retained.since + RETENTION_S

    def drop(self, name: bytes) -> None:
        """Stop retaining a neighbour's connection, because its new connection was closed."""
        self._retained.pop(name, None)

    def is_retained(self, name: bytes, connection: Connection) -> bool:
        """Return True if this connection is applied only because it is retained."""
        retained = self._retained.get(name)
        return retained is not None and retained.connection is connection

    def clear(self) -> None:
        """Drop all retained connections and held routes."""
        self._retained.clear()
        self._routes = HeldRoutes()

    def apply(self, desired: RoutingState, now: float) -> RoutingState:
        """Return control's desired state, with the retained connections and held routes added."""
        self._applied_at = now
        for name, each in self._retained.items():
            if each.may_persist and now >= each.until and self.responds(name):
                each.until = math.inf
        self._retained = retained = {
            name: each for name, each in self._retained.items() if now < each.until
        }
        state = self._with_connections(desired, now) if retained else desired
        preferred = {name for name, each in retained.items() if now < each.preferred_until}
        relayed = {name for name, each in retained.items() if each.was_relayed}
        persistent = self.persistent | self.held
        state = self._routes.apply(state, retained.keys(), preferred, now, relayed, persistent)
        return _with_direct_routes(state) if now < self._restarted_at + RETENTION_S else state

    def _with_connections(self, desired: RoutingState, now: float) -> RoutingState:
        known, connections = dict(desired.known), dict(desired.connections)
        for name, retained in self._retained.items():
            known.setdefault(name, retained.peer)
            connection = connections.setdefault(name, retained.connection)
            if connection is not retained.connection and retained.replaced_at is None:
                if connection.overlaps and now >= retained.preferred_until:
                    retained.was_direct = False  # the detour works, the new connection not yet
                retained.replaced_at = now
                if retained.may_persist:  # the new connection needs time to get its routes
                    retained.may_persist, retained.until = False, now + RETENTION_S
            if connection.overlaps and not retained.connection.overlaps:
                # in an upgrade, the neighbour's new control drives the predecessor for a while
                connections[name] = msgspec.structs.replace(connection, overlaps=False)
        return msgspec.structs.replace(desired, known=known, connections=connections)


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
