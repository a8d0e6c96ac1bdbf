"""Keeps old routes in use for a short time after control has replaced them. Sans-IO.

This is make-before-break. Routers never change their routes at the same instant, so frames would be
lost in between. Each router therefore *holds* its previous routes:

- Floods also go to their previous next hops, for HOLD_S. The old *broadcast tree*, along which a
  peer's floods reach all peers, thus stays complete until the new tree is complete. Receivers
  suppress the second copy of a frame.
- Unicast frames take their new next hop. If that neighbour still has the old routes, it may send a
  frame back to us (a *U-turn*). Such a frame then takes the previous next hop.
- If control has no route to a peer any more, the peer keeps its last routes for RETENTION_S. Its
  router may still forward while its control restarts, as in the graceful restart of RFC 3623. That
  timer is stopped while any router reaches the peer over a *retained* connection, one that stays
  in use after its TCP side has ended (:mod:`weftnet.router.retention`).

A route is held only if its next hop follows these rules too (``ConnectionSpec.overlaps``), or is
reached over a retained connection. Any other neighbour cannot suppress duplicates. So it gets a
flood by a held route only if it would not get that flood by a current tree.

Ref: docs/protocol/sleeve.md#changes-of-routes.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

import msgspec

from weftnet.contract.ipc import BroadcastRoute, ConnectionSpec, PeerSpec, UnicastRoute

#: The time for which a connection or route is kept without any sign that its peer still forwards.
RETENTION_S: Final = 10.0
#: The time for which a replaced route is held. All peers must learn of a change within this time,
#: although the change may be announced a second late.
HOLD_S: Final = 3.0
#: A route that is replaced within this time was only an intermediate step of a single change. It is
#: not held as the previous route.
SETTLED_S: Final = 1.5
#: Time that a new neighbour gets to compute its own routes, before we use it to relay unicast.
WARM_UP_S: Final = 0.5


class RoutingState(msgspec.Struct, frozen=True):
    """The peers (``known``), connections and routes of a router. ``name`` is its own peer name.

    ``u_turns`` applies to a frame that arrives from the neighbour to which we would forward it. It
    maps the frame's destination peer to an alternate next hop, or to b"" to drop the frame.
    """

    name: bytes
    known: dict[bytes, PeerSpec]
    connections: dict[bytes, ConnectionSpec]
    unicast: tuple[UnicastRoute, ...] = ()
    broadcast: tuple[BroadcastRoute, ...] = ()
    u_turns: dict[bytes, bytes] = {}

    def without(self, peers: AbstractSet[bytes]) -> RoutingState:
        """Return a copy without these peers, their connections, and the routes through them."""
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
    """A route that control has replaced or withdrawn, with the time at which that happened.

    ``neighbour`` is the next hop of a unicast route, or our parent in a broadcast tree.
    """

    neighbour: bytes
    since: float
    #: The last time at which a retained connection led to the route's destination.
    renewed_at: float = -math.inf


def _hold_end(since: float) -> float:
    # Round up to a whole second, so that holds end together and the tables are rebuilt only once.
    return math.ceil(since + HOLD_S)


class HeldRoutes:
    """The recent history of control's routes. Every new state must be passed to :meth:`apply`."""

    def __init__(self) -> None:
        #: The time at which the result of :meth:`apply` changes even without a new state.
        self.deadline = math.inf
        self._now = 0.0
        self._known: Mapping[bytes, PeerSpec] = {}
        #: The next hop that control has chosen, by destination.
        self._wanted: dict[bytes, bytes] = {}
        #: The next hop that is applied, by destination.
        self._via: dict[bytes, bytes] = {}
        #: The previous next hop of each destination whose route was replaced or withdrawn recently.
        self._moved: dict[bytes, _Held] = {}
        #: The last next hop of each destination to which control has no route.
        self._lost: dict[bytes, _Held] = {}
        #: The time at which each lost peer got a route again.
        self._returned_at: dict[bytes, float] = {}
        #: The time at which each neighbour got its direct route.
        self._direct_at: dict[bytes, float] = {}
        #: The peers whose held routes and floods had their timers stopped in the last ``apply``.
        self._persistent: AbstractSet[bytes] = frozenset()
        #: Control's last broadcast routes.
        self._trees: tuple[BroadcastRoute, ...] = ()
        #: The held branches of old broadcast trees, by source peer and next hop, oldest first.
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
        """Return ``state`` with the held routes added, and with the peers that they lead to.

        Args:
            state: control's state, with the retained connections added.
            retained: the neighbours whose connection is retained.
            preferred: the retained neighbours that we reach directly even if control has a detour.
            now: the current time.
            relayed: the retained neighbours that we reached through a relay before, for example
                because UDP is blocked. They keep their last route.
            persistent: the peers whose routers forward without their control. Routes to these peers
                and through them do not expire.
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

    def _is_ahead(self, until: float) -> bool:
        """Return whether ``until`` is in the future. If it is, lower :attr:`deadline` to it."""
        if until <= self._now:
            return False
        self.deadline = min(self.deadline, until)
        return True

    def _stop_ageing(self, persistent: AbstractSet[bytes]) -> None:
        """Restart the timers of the routes and floods of peers that are or just were persistent."""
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
                or self._is_ahead(max(held.since, held.renewed_at) + RETENTION_S)
            )
        }

    def _settled_hop(self, dst: bytes) -> bytes:
        """Return the next hop that a destination had before the current change began."""
        moved = self._moved.get(dst)
        if moved is None or self._now >= moved.since + SETTLED_S:
            return self._via[dst]
        lost = self._lost.get(moved.neighbour)
        may_have_stopped = lost is not None and self._now >= lost.since + SETTLED_S / 2
        return self._via[dst] if may_have_stopped else moved.neighbour

    def _move_to(self, via: dict[bytes, bytes], usable: AbstractSet[bytes]) -> dict[bytes, bytes]:
        """Apply the next hops in ``via``, and return the alternate next hops for U-turns.

        A move to a new neighbour is postponed for its WARM_UP_S, which changes ``via`` in place.
        """
        waiting: dict[bytes, bytes] = {}
        for dst, hop in via.items() - self._via.items():
            if (before := self._via.get(dst)) is None:
                continue
            can_wait = dst != hop and before in usable and self._wanted.get(before) == before
            if can_wait and self._is_ahead(self._direct_at.get(hop, -math.inf) + WARM_UP_S):
                via[dst], waiting[dst] = before, hop
            else:
                settled = self._settled_hop(dst)
                self._moved[dst] = _Held(before if settled == hop else settled, self._now)
        self._via = via
        # Keep the entry even if the connection to its next hop has closed. Otherwise the temporary
        # detour around that neighbour would count as a settled route.
        self._moved = {
            dst: held for dst, held in self._moved.items() if self._now < _hold_end(held.since)
        }
        previous = {
            dst: held.neighbour
            for dst, held in self._moved.items()
            if dst in via and held.neighbour in usable and self._is_ahead(_hold_end(held.since))
        }
        # Drop frames that come back to us for a peer to which control has no route. Two routers may
        # hold routes through each other, and no update from control would end that loop.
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
                until = math.inf  # A router without control keeps flooding along its old tree.
            elif not unrouted:
                returns = (self._returned_at.get(end, -math.inf) for end in (src, hop))
                until = min(until, _hold_end(max(held.since, *returns)))
            connection = state.connections.get(hop)
            if connection is None or src not in self._known or not self._is_ahead(until):
                del self._branches[src, hop]
            elif connection.overlaps or any(self._via.get(end) in retained for end in unrouted):
                route = routes.get(src) or BroadcastRoute(src, ())
                routes[src] = BroadcastRoute(src, (*route.via, hop), route.parent or held.neighbour)
        return tuple(routes.values())
