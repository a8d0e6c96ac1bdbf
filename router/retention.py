"""Keeps a connection's UDP side in use after its TCP side has ended. Sans-IO.

When a neighbour's control process ends, its TCP connections end too, but its router can still
exchange datagrams with ours. Such a connection is *retained* for RETENTION_S, or until a new
connection replaces it, and :mod:`weftnet.router.held_routes` keeps the routes over it. A connection
that the mesh has closed as unneeded or as a duplicate is retained too, because frames need it until
the routes have moved. A connection that was closed because of a fault ends at once.

If the neighbour still responds to echo requests after RETENTION_S, the connection *persists*. It
then stays until a new connection replaces it, its heartbeats time out, or control ends it
(:mod:`weftnet.control.paths.keeper`).

When a connection is lost, control computes a detour to the neighbour. But the other peers do not
have their new routes yet, so that detour could loop. For PREFERRED_S after the loss, and again
after a new connection, the direct route therefore takes precedence over the detour. A link that
control had already taken out of the routes is never preferred.

A restart of this node's own control is handled in the same way. The new process names no
connections at first, so the connections of the old process are retained.

A restarted router has nothing to retain, but its neighbours have retained their routes to it. So
for RETENTION_S it uses each connection as soon as that is established, which is about a second
before control has computed the routes.

Ref: docs/protocol/mesh.md#when-control-is-down.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from weftnet.contract.ipc import BroadcastRoute, ConnectionSpec, PeerSpec, UnicastRoute
from weftnet.router.held_routes import RETENTION_S, HeldRoutes, RoutingState

#: How long the direct route is preferred. A neighbour announces a change within a second, and the
#: other peers then need time to compute their new routes.
PREFERRED_S: Final = 2.0


class _Retained(msgspec.Struct):
    """A retained connection. It was lost at ``since``, and is retained until ``until``."""

    since: float
    peer: PeerSpec
    connection: ConnectionSpec
    #: Frames for the neighbour itself used this connection, so the direct route is preferred.
    was_direct: bool
    #: Frames for the neighbour itself went through a relay.
    was_relayed: bool
    until: float
    #: The connection stays beyond RETENTION_S if the neighbour responds to echo requests.
    may_persist: bool
    replaced_at: float | None = None

    @property
    def preferred_until(self) -> float:
        changed_at = self.since if self.replaced_at is None else self.replaced_at
        return changed_at + PREFERRED_S if self.was_direct else -math.inf


class Retention:
    """The retained connections. :meth:`apply` adds them and the held routes to control's state.

    ``responds`` returns whether a neighbour responds to echo requests. ``restarted_at`` is the time
    at which this router started, if it replaces an earlier router on this host.
    """

    def __init__(self, responds: Callable[[bytes], bool], restarted_at: float = -math.inf) -> None:
        self._responds = responds
        #: The peers that other routers still reach over their own retained connections.
        self.held: frozenset[bytes] = frozenset()
        self._restarted_at = restarted_at
        self._retained: dict[bytes, _Retained] = {}
        self._routes = HeldRoutes()
        self._applied_at = 0.0

    @property
    def awaited(self) -> set[bytes]:
        """The neighbours that have been without a new connection for less than RETENTION_S."""
        return {
            name
            for name, each in self._retained.items()
            if each.replaced_at is None and self._applied_at < each.since + RETENTION_S
        }

    @property
    def persistent(self) -> set[bytes]:
        """The neighbours whose retained connection persists as long as they respond to echoes."""
        return {name for name, each in self._retained.items() if each.may_persist}

    @property
    def deadline(self) -> float:
        """The time at which the result of :meth:`apply` changes without an update from control."""
        ends = (
            end
            for retained in self._retained.values()
            for end in (retained.preferred_until, retained.since + RETENTION_S)
            if end > self._applied_at
        )
        return min(
            (self._routes.deadline, *ends, *(each.until for each in self._retained.values()))
        )

    def retain(self, names: Iterable[bytes], applied: RoutingState, now: float) -> None:
        """Retain the applied connections to these neighbours, which control no longer has.

        A connection that is already retained keeps its timers. If a newer connection had replaced
        it and is now lost too, the newer connection is retained instead.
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

    def retain_replacements(self, applied: RoutingState, now: float) -> None:
        """Retain the new connections, because control may have ended before it routed over them."""
        names = [name for name, each in self._retained.items() if each.replaced_at is not None]
        self.retain(names, applied, now)

    def limit(self, name: bytes) -> None:
        """Stop a connection from persisting.

        It then ends RETENTION_S after its loss, or at once if that time has passed.
        """
        if (retained := self._retained.get(name)) is not None and retained.may_persist:
            retained.may_persist, retained.until = False, retained.since + RETENTION_S

    def drop(self, name: bytes) -> None:
        """Stop retaining a neighbour's connection now, for example after a close for a fault."""
        self._retained.pop(name, None)

    def is_retained(self, name: bytes, connection: ConnectionSpec) -> bool:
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
            if each.may_persist and now >= each.until and self._responds(name):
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
                    # The detour works by now, whereas the new connection is not yet established.
                    # So do not prefer the direct route a second time.
                    retained.was_direct = False
                retained.replaced_at = now
                if retained.may_persist:  # Allow time for the new connection to get its routes.
                    retained.may_persist, retained.until = False, now + RETENTION_S
        return msgspec.structs.replace(desired, known=known, connections=connections)


def _with_direct_routes(state: RoutingState) -> RoutingState:
    """Return the state with a direct route added for each established neighbour without a route."""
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
