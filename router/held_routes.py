"""Make before break: the routes that a router still uses after control has replaced them. Sans-IO.

Routers never change their routes at the same instant, so each one holds on to its previous ones:

- Floods also go to their previous next hops, for HOLD_S. The old tree is then complete until the
  new one is, and receivers suppress the second copy.
- Unicast takes its new next hop. If that neighbour sends a frame back, because it still has the old
  routes, the frame takes the previous next hop.
- A peer to which control has no route keeps its last ones for RETENTION_S: its router may forward
  while its control restarts, as in the graceful restart of RFC 3623. That time does not run while
  a retained connection leads to the peer, here or at another router.

A held route needs a neighbour that follows these rules too (``Connection.overlaps``), or a retained
connection. Any other neighbour gets a flood by a held route only if no current tree leads there.

Ref: docs/protocol/sleeve.md#changes-of-routes.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

import msgspec

from weftnet.contract.ipc import BroadcastRoute, Connection, Peer, UnicastRoute

#: The time for which a connection or route is kept without any sign that its peer still forwards.
RETENTION_S: Final = 10.0
#: Enough for all peers to learn of a change, which may be announced a second late.
HOLD_S: Final = 3.0
#: A route that is replaced sooner was only a step of one change, and is not worth going back to.
SETTLED_S: Final = 1.5
#: Time that a new neighbour gets to compute its own routes, before it has to relay unicast.
WARM_UP_S: Final = 0.5


class RoutingState(msgspec.Struct, frozen=True):
    """Peers and connections by name, and routes. ``name`` is this peer's own.

    ``u_turns`` has, by destination, the neighbour for frames that come from their own next hop;
    with b"" these are dropped.
    """

    name: bytes
    known: dict[bytes, Peer]
    connections: dict[bytes, Connection]
    unicast: tuple[UnicastRoute, ...] = ()
    broadcast: tuple[BroadcastRoute, ...] = ()
    u_turns: dict[bytes, bytes] = {}

    def without(self, peers: AbstractSet[bytes]) -> RoutingState:
        """Return the state without some peers, their connections, and the routes through them."""
        return RoutingState(
            self.name,
            {name: each for name, each in self.known.items() if name not in peers},
            {name: each for name, each in self.connections.items() if name not in peers},
            tuple(each for each in self.unicast if peers.isdisjoint((each.dst, each.via))),
            tuple(
                BroadcastRoute(each.src, tuple(v for v in each.via if v not in peers), each.parent)
                for each in self.broadcast
                if each.src not in peers
            ),
            {dst: hop for dst, hop in self.u_turns.items() if peers.isdisjoint((dst, hop))},
        )


class _Held(NamedTuple):
    """The neighbour in a route that control has replaced or withdrawn, and the time of that."""

    neighbour: bytes
    since: float
    #: The last time at which a retained connection led to the route's destination.
    renewed_at: float = -math.inf


def _hold_end(since: float) -> float:
    return math.ceil(since + HOLD_S)  # holds that end together need new tables only once


class HeldRoutes:
    """The recent history of control's routes. :meth:`apply` must see each state."""

    def __init__(self) -> None:
        #: Time at which the result of :meth:`apply` changes by itself.
        self.deadline = math.inf
        self._now = 0.0
        self._known: Mapping[bytes, Peer] = {}
        #: Next hops by destination: control's, and the applied ones.
        self._wanted: dict[bytes, bytes] = {}
        self._via: dict[bytes, bytes] = {}
        #: The previous next hop of destinations that have another one now, or none.
        self._moved: dict[bytes, _Held] = {}
        self._lost: dict[bytes, _Held] = {}
        #: The times at which lost peers came back, and neighbours got their direct route.
        self._returned_at: dict[bytes, float] = {}
        self._direct_at: dict[bytes, float] = {}
        #: The peers whose held routes and floods did not age at the last call.
        self._persistent: AbstractSet[bytes] = frozenset()
        self._trees: tuple[BroadcastRoute, ...] = ()
        #: The parent of that time, by source and previous next hop; the oldest first.
        self._branches: dict[tuple[bytes, bytes], _Held] = {}

    def apply(
        self,
        state: RoutingState,
        retained: AbstractSet[bytes],
        preferred: AbstractSet[bytes],
        now: float,
        relayed: AbstractSet[bytes] = frozenset(),
        persistent: AbstractSet[bytes] = frozenset(),
    ) -> RoutingState:
        """Return ``state`` with the held routes and their peers.

        ``retained`` are the neighbours whose connection was aborted lately. The ``preferred`` ones
        are reached directly even if control has a detour. The ``relayed`` ones were not reached
        directly before, as when UDP is blocked, and keep their last route. The ``persistent``
        peers forward without their control, so routes to them and through them do not age.
        """
        self._now, self.deadline = now, math.inf
        usable = {name for name, each in state.connections.items() if each.overlaps} | retained
        if state.broadcast is not self._trees:
            self._note_trees(state.broadcast, usable, retained)
        self._note_routes({route.dst: route.via for route in state.unicast})
        self._stop_ageing(persistent)
        self._lost = self._unexpired_losses(usable)
        via = {dst: held.neighbour for dst, held in self._lost.items()}
        via |= {name: name for name in retained if name not in relayed or name not in via}
        via |= self._wanted | {name: name for name in preferred}
        u_turns = self._move_to(via, usable)
        absent = {name: self._known[name] for name in self._lost if name not in state.known}
        self._known = known = state.known | absent if absent else state.known
        unicast = state.unicast
        if via != self._wanted:
            unicast = tuple(UnicastRoute(dst, hop) for dst, hop in via.items())
        broadcast = self._with_branches(state, retained) if self._branches else state.broadcast
        return RoutingState(state.name, known, state.connections, unicast, broadcast, u_turns)

    def _lasts(self, until: float) -> bool:
        """Return whether a time is still to come; if so, it counts for :attr:`deadline`."""
        if until <= self._now:
            return False
        self.deadline = min(self.deadline, until)
        return True

    def _stop_ageing(self, persistent: AbstractSet[bytes]) -> None:
        """Renew the held routes and floods of peers that are persistent, or were until now."""
        before, lost = self._persistent, self._lost.items()
        self._persistent = persistent | {dst for dst, held in lost if held.neighbour in persistent}
        if not (renewed := before | self._persistent):
            return
        for dst in renewed & self._lost.keys():
            self._lost[dst] = self._lost[dst]._replace(renewed_at=self._now)
        for ends, held in self._branches.items():
            if not renewed.isdisjoint(ends):
                self._branches[ends] = held._replace(since=self._now)

    # --- unicast ---------------------------------------------------------------------------------

    def _note_routes(self, wanted: dict[bytes, bytes]) -> None:
        before, self._wanted, now = self._wanted, wanted, self._now
        if before == wanted:
            return
        for times in (self._returned_at, self._direct_at):
            for name in [name for name, at in times.items() if now > at + RETENTION_S]:
                del times[name]
        for dst in before.keys() - wanted.keys():
            self._lost[dst] = self._moved[dst] = _Held(self._settled_hop(dst), now)
        for dst, hop in wanted.items() - before.items():
            if self._lost.pop(dst, None) is not None:
                self._returned_at[dst] = now
            if dst == hop:
                self._direct_at[dst] = now

    def _unexpired_losses(self, usable: AbstractSet[bytes]) -> dict[bytes, _Held]:
        return {
            dst: held
            for dst, held in self._lost.items()
            if held.neighbour in usable
            and (
                dst in self._persistent
                or self._lasts(max(held.since, held.renewed_at) + RETENTION_S)
            )
        }

    def _settled_hop(self, dst: bytes) -> bytes:
        """Return the next hop that a destination had before the change that is going on."""
        moved = self._moved.get(dst)
        if moved is None or self._now >= moved.since + SETTLED_S:
            return self._via[dst]
        lost = self._lost.get(moved.neighbour)
        may_have_stopped = lost is not None and self._now >= lost.since + SETTLED_S / 2
        return self._via[dst] if may_have_stopped else moved.neighbour

    def _move_to(self, via: dict[bytes, bytes], usable: AbstractSet[bytes]) -> dict[bytes, bytes]:
        """Apply ``via``, less the moves that have to wait; return the next hops for U-turns."""
        waiting: dict[bytes, bytes] = {}
        for dst, hop in via.items() - self._via.items():
            if (before := self._via.get(dst)) is None:
                continue
            can_wait = dst != hop and before in usable and self._wanted.get(before) == before
            if can_wait and self._lasts(self._direct_at.get(hop, -math.inf) + WARM_UP_S):
                via[dst], waiting[dst] = before, hop
            else:
                settled = self._settled_hop(dst)
                self._moved[dst] = _Held(before if settled == hop else settled, self._now)
        self._via = via
        # A closed next hop stays noted, or the passing detour around it would count as settled.
        self._moved = {
            dst: held for dst, held in self._moved.items() if self._now < _hold_end(held.since)
        }
        previous = {
            dst: held.neighbour
            for dst, held in self._moved.items()
            if dst in via and held.neighbour in usable and self._lasts(_hold_end(held.since))
        }
        # no update would end a loop of two routers that hold routes through each other
        dropped = dict.fromkeys(self._lost, b"")
        return dropped | previous | waiting

    # --- floods ----------------------------------------------------------------------------------

    def _note_trees(
        self,
        trees: tuple[BroadcastRoute, ...],
        usable: AbstractSet[bytes],
        retained: AbstractSet[bytes],
    ) -> None:
        before, self._trees = self._trees, trees
        hops = {route.src: route.via for route in trees}
        for src, hop in [key for key in self._branches if key[1] in hops.get(key[0], ())]:
            del self._branches[src, hop]
        for old in before:
            if old.via != (current := hops.get(old.src, ())):
                for hop in set(old.via).difference(current):
                    if hop in usable or self._via.get(old.src) in retained:
                        self._branches[old.src, hop] = _Held(old.parent, self._now)

    def _with_branches(
        self, state: RoutingState, retained: AbstractSet[bytes]
    ) -> tuple[BroadcastRoute, ...]:
        routes = {route.src: route for route in state.broadcast}
        for (src, hop), held in list(self._branches.items()):
            unrouted = [end for end in (src, hop) if end != state.name and end not in self._wanted]
            until = held.since + RETENTION_S
            if src in self._persistent or hop in self._persistent:
                until = math.inf  # a router without control keeps to its old tree
            elif not unrouted:
                returns = (self._returned_at.get(end, -math.inf) for end in (src, hop))
                until = min(until, _hold_end(max(held.since, *returns)))
            connection = state.connections.get(hop)
            if connection is None or src not in self._known or not self._lasts(until):
                del self._branches[src, hop]
            elif connection.overlaps or any(self._via.get(end) in retained for end in unrouted):
                route = routes.get(src) or BroadcastRoute(src, ())
                routes[src] = BroadcastRoute(src, (*route.via, hop), route.parent or held.neighbour)
        return tuple(routes.values())
