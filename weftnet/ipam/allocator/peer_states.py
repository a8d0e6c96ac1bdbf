"""This module processes the rings, deltas and election votes that other peers send.

A *delta* is a few entries of a ring. A ring's *seeds* are the peers among which the range was first
divided, so two rings with different seeds were initialised separately.

A peer's ring is accepted even if it takes away addresses that are in use on this host, because the
peer that changed the ring last knows more than an old state file does. The containers keep their
addresses, and this node claims each address from its new owner. Weave Net instead refuses such a
ring forever, and with it the connection to the peer.

Ref: docs/protocol/addresses.md#reactions, docs/protocol/addresses.md#merging-rings.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from enum import Enum
from typing import Final

from weftnet.base.go import gob
from weftnet.base.names import PeerName, format_peer
from weftnet.ipam import wire
from weftnet.ipam.address import Range
from weftnet.ipam.allocator.context import Context
from weftnet.ipam.allocator.donations import Donations
from weftnet.ipam.allocator.event_buffer import EventBuffer
from weftnet.ipam.allocator.hold_down import HOLD_DOWN_S
from weftnet.ipam.allocator.shares import Shares
from weftnet.ipam.ring.delta import Delta
from weftnet.ipam.ring.merge import (
    MergeConflictError,
    Outcome,
    gained_unasked,
    merge,
    merge_foreign,
    seed_mismatch,
)
from weftnet.ipam.ring.ring import Ring, RingError, check_entries, ring_name
from weftnet.ipam.store import RingEntry
from weftnet.ipam.wire import GossipState, RingState

#: Minimum interval between two requests for a whole ring after deltas that could not be merged.
_INQUIRY_PAUSE_S: Final = 0.5
#: The advice for two clusters with separately seeded rings, if neither can adopt the other's ring.
_REMEDY: Final = (
    "; to join them, on each host of one side run 'weft stop', remove the state file "
    "(/var/lib/weave/weft-data.db) and run 'weft launch' with a host of the other side "
    "and the previous options: containers keep their addresses"
)
_SAME_RANGE: Final = (
    "; on the host whose range differs from the network's, run 'weft stop', and launch it with the "
    "network's --ipalloc-range"
)
#: The time for which a refusal is shown if the peer does not connect again. It is longer than the
#: longest pause between two connections.
REFUSAL_S: Final = 900.0
_REFUSALS_MAX: Final = 16
#: Seconds that this node waits for a peer with a separately seeded ring to adopt our ring.
YIELD_S: Final = 10.0
#: A peer whose ring has not been seen for this long counts as new.
_FORGET_S: Final = 60.0


class Refusals:
    """The reason why each peer's ring was last refused, which status shows until it is resolved."""

    def __init__(self, out: EventBuffer) -> None:
        self._out = out
        self._known: dict[int, tuple[str, float]] = {}

    def record(self, peer: int, text: str, now: float) -> None:
        """Record why a peer's ring is refused, and log the reason if it is new.

        Each connection to the peer breaks for the same reason, which is logged only once.
        """
        if text not in self.texts():
            self._out.notice(text, warning=True)
        self._known.pop(peer, None)
        if len(self._known) >= _REFUSALS_MAX:
            del self._known[next(iter(self._known))]
        self._known[peer] = text, now + REFUSAL_S

    def clear(self, peer: int) -> None:
        """Clear the refusal of a peer whose ring is accepted."""
        self._known.pop(peer, None)

    def texts(self) -> list[str]:
        """List the reasons, each of them once."""
        return list(dict.fromkeys(text for text, _ in self._known.values()))

    def next_deadline(self) -> float | None:
        """Return the time at which the next refusal expires; None if there is none."""
        return min((until for _, until in self._known.values()), default=None)

    def expire(self, now: float) -> None:
        """Expire refusals that have not recurred."""
        self._known = {peer: one for peer, one in self._known.items() if one[1] > now}


class Reaction(Enum):
    """The reaction to a ring with other seeds."""

    JOIN = "we take theirs"
    WAIT = "they will take ours"
    REFUSE = "neither can"


class SeparateRings:
    """The decision which of two separately seeded rings survives.

    To *yield* means to replace one's own ring with the other node's ring. The containers keep their
    addresses, which the node claims from the new owners. A node can yield if no other peer depends
    on its ring: either it owns the whole range, or the other owners have adopted another ring. If
    both nodes can yield, the node with fewer addresses in use does. Weave Net never yields, so this
    node yields after a timeout if it can.

    If two clusters meet, neither node yields, because that would join their containers into one
    network with many duplicate addresses. An operator has to decide, as
    docs/protocol/addresses.md#design describes. On Kubernetes the API server says which ring is the
    cluster's, and nodes with any other ring yield.
    """

    def __init__(self, peer: int) -> None:
        self._peer = peer
        #: Peers with a separately seeded ring, and the first and last time that the ring was seen.
        self._met: dict[int, tuple[float, float]] = {}
        #: The name of the ring to which all others yield; "" if nothing prescribes one.
        self.prescribed = ""

    def agreed(self, peer: int) -> None:
        """Record that a peer's ring has the same seeds as ours."""
        self._met.pop(peer, None)

    def decide(self, ours: Ring, theirs: RingState, now: float) -> Reaction:
        """Decide between two rings; both nodes come to the same result."""
        first, last = self._met.get(theirs.peer, (now, now))
        if last + _FORGET_S < now:
            first = now
        self._met[theirs.peer] = first, now
        is_late = first + YIELD_S < now
        if self.prescribed:
            we_can = ring_name(theirs.seeds) == self.prescribed
            they_can = ring_name(ours.seeds) == self.prescribed
            # Restart the timeout. The peer can yield only if it receives our ring, so its next
            # connection must not be refused at once.
            if is_late:
                del self._met[theirs.peer]
        else:
            we_can = ours.peers() <= {self._peer, *self._met}
            they_can = {entry.peer for entry in theirs.entries} <= {theirs.peer}
        if we_can and (
            not they_can
            or is_late
            or _weight(ours.universe, ours.entries) < _weight(ours.universe, theirs.entries)
        ):
            self._met.clear()
            return Reaction.JOIN
        return Reaction.WAIT if they_can and not is_late else Reaction.REFUSE


def _weight(universe: Range, entries: Sequence[RingEntry]) -> tuple[int, int]:
    """Return a ring's rank: more addresses in use win, and then the lower name of an owner."""
    free = sum(entry.free for entry in entries)
    return universe.size - free, -min(entry.peer for entry in entries)


class PeerStates:
    """The part of the allocator that processes the gossip of other peers."""

    def __init__(
        self, context: Context, donations: Donations, shares: Shares, counters: Counter[str]
    ) -> None:
        self._context = context
        self._donations = donations
        self._shares = shares
        self._counters = counters
        self._repeats = gob.Repeats()
        self.refusals = Refusals(context.out)
        self.separate_rings = SeparateRings(context.state.peer)
        #: The time from which a peer that has to adopt our ring may get our ring again.
        self._resend_at: dict[int, float] = {}
        self._inquire_at = 0.0

    def on_state(self, data: bytes, source: PeerName | None, now: float) -> bool:
        """Process a peer's state; return whether the ring changed.

        ``source`` is None for gossip, else the sender of the broadcast or unicast.

        Raises:
            RemoteProtocolError: the state is malformed, or has another range or other seeds.
        """
        context = self._context
        state = wire.decode_state(data, self._repeats)
        if context.peers.learn(state.nicknames):
            context.gossip_changed()
        if state.ring is not None:
            return self._merge(state.ring, now)
        if context.state.ring:
            if source is not None and int(source) != context.state.peer:
                context.out.send_state(source)
            return False
        return self._elect(state, source, now)

    def on_delta(self, data: bytes, source: PeerName, now: float, *, is_unicast: bool) -> bool:
        """Process a peer's delta; return whether the ring changed.

        An invalid delta is only counted, because the neighbour that forwarded it is not at fault.
        """
        ring = self._context.state.ring
        try:
            delta = Delta.decode(data)
            is_ours = not delta.is_of(ring) or delta.concerns(ring)
            if delta.is_of(ring) and delta.fits(ring):
                if not is_ours:
                    return merge_foreign(ring, delta.entries)
                theirs = RingState(ring.universe, int(source), delta.entries)
                return self._apply(self._outcome(theirs), now)
        except RingError:
            self._counters["deltas refused"] += 1
            return False
        self._counters["deltas after a gap"] += 1
        # Request the whole ring only if the delta concerns this node or was sent to it. Other nodes
        # wait for the periodic gossip, since thousands of them may have missed the same delta.
        if (is_ours or is_unicast) and now >= self._inquire_at:
            self._inquire_at = now + _INQUIRY_PAUSE_S
            self._donations.inquire(int(source))
        return False

    def _merge(self, theirs: RingState, now: float) -> bool:
        context = self._context
        try:
            if self._has_other_seeds(theirs):
                return self._resolve_separate_ring(theirs, now)
            outcome = self._outcome(theirs)
        except RingError as err:
            self._counters["rings refused"] += 1
            needs_operator = self._has_other_seeds(theirs) and not context.options.in_cluster
            remedy = _REMEDY if needs_operator else ""
            if theirs.universe != context.state.ring.universe and not context.options.in_cluster:
                remedy = _SAME_RANGE
            self.refusals.record(theirs.peer, f"a peer's ring is refused: {err}{remedy}", now)
            raise
        self.refusals.clear(theirs.peer)
        self.separate_rings.agreed(theirs.peer)
        if theirs.entries:
            context.hold_down.ring_received(now)
        return self._apply(outcome, now)

    def _apply(self, outcome: Outcome, now: float) -> bool:
        context = self._context
        state = context.state
        if not outcome.changed and outcome.seeds == state.ring.seeds:
            return False
        is_first = not state.ring
        left = gained_unasked(state.ring, outcome)
        state.apply_outcome(outcome)
        if left:
            context.hold_down.begin(left, now + HOLD_DOWN_S)
            state.cooldown.begin(left, now)
        if is_first:
            context.hold_down_new_ring(now)
        if outcome.lost:
            self._log_lost(outcome.lost)
            self._shares.renew()
        self._donations.gained(outcome.gained)
        if outcome.won:
            context.out.broadcast()
        context.election.over()
        return True

    def _has_other_seeds(self, theirs: RingState) -> bool:
        """Return whether the peer's ring has the same range but was seeded separately."""
        ring = self._context.state.ring
        return bool(
            theirs.universe == ring.universe
            and ring
            and theirs.entries
            and theirs.seeds
            and ring.seeds
            and theirs.seeds != ring.seeds
        )

    def _resolve_separate_ring(self, theirs: RingState, now: float) -> bool:
        """Adopt the peer's ring, wait for the peer to adopt ours, or refuse its ring."""
        check_entries(theirs.universe, theirs.entries)
        context = self._context
        state, peer = context.state, PeerName.from_int(theirs.peer)
        reaction = self.separate_rings.decide(state.ring, theirs, now)
        if reaction is Reaction.REFUSE:
            raise RingError(seed_mismatch(state.ring, theirs.seeds, context.peers.nick))
        if reaction is Reaction.WAIT:
            if self._resend_at.get(theirs.peer, 0.0) <= now:
                self._resend_at[theirs.peer] = now + 1.0
                context.out.send_state(peer)
            return False
        state.join(theirs.entries, theirs.seeds)
        self._shares.renew()
        context.hold_down.ring_received(now)
        context.hold_down.begin(state.ring.owned_joined(state.peer), now + HOLD_DOWN_S)
        who = format_peer(peer, context.peers.nick(theirs.peer))
        text = f"this node's ring was seeded separately; it has adopted the ring of {who}"
        context.out.notice(text)
        self.refusals.expire(math.inf)  # The refusals referred to the ring that was just replaced.
        context.out.broadcast()
        return True

    def _outcome(self, theirs: RingState) -> Outcome:
        state, nick = self._context.state, self._context.peers.nick
        used = state.space.first_used
        try:
            return merge(state.ring, theirs.universe, theirs.entries, theirs.seeds, used, nick)
        except MergeConflictError as conflict:
            self._counters["conflicting rings"] += 1
            self._context.out.notice(str(conflict), warning=True)
            return conflict.outcome

    def _log_lost(self, lost: list[Range]) -> None:
        """Log that other peers own ranges that were ours."""
        context = self._context
        owner = context.state.ring.owner(lost[0].start)
        who = format_peer(PeerName.from_int(owner), context.peers.nick(owner))
        more = f" and {len(lost) - 1} more ranges" if len(lost) > 1 else ""
        context.out.notice(
            f"addresses of this node now belong to {who}: {lost[0].as_cidr_text()}{more}"
        )

    def _elect(self, state: GossipState, source: PeerName | None, now: float) -> bool:
        """Process the votes of a peer without a ring; return whether the ring is now seeded."""
        context = self._context
        election = context.election
        if state.paxos is not None:
            if election.learn(state.paxos):
                # Update our gossip even if our own vote is unchanged, because our gossip may be the
                # only path on which a peer's vote reaches the other nodes.
                context.gossip_changed()
                if election.think():
                    context.out.broadcast()
            return context.seed_if_decided(now)
        if source is not None and election.elector:
            return context.establish(now)
        return False
