"""Requests for space between peers, and donations.

For each subnet only one request is under way, to one peer, until the peer answers or some seconds
have passed. So a burst of allocations does not cut the ring into pieces. A peer that asks us gets
at most half of the free addresses, and may ask only so often: a peer that asks in a loop would take
all of our space.

Source of truth: docs/protocol/addresses.md#donation, docs/protocol/addresses.md#refusals.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

import msgspec

from weftnet.base.names import PeerName
from weftnet.ipam import wire
from weftnet.ipam.address import Range
from weftnet.ipam.allocator.context import Context

#: The time to wait for an answer, and the time for which a refusal counts.
ASK_S: Final = 5.0
#: The number of requests that a peer may make at once, and the seconds until it may make another
#: one.
BURST: Final = 64
BURST_SINGLE: Final = 1024
REFILL_S: Final = 0.5
REFILL_SINGLE_S: Final = 0.02
#: The time before the log repeats that no peer has free addresses.
TOLD_S: Final = 60.0


class _Ask(msgspec.Struct):
    peer: int
    until: float


class Exchange:
    """The requests for space that this node has sent, and its answers to those of other peers."""

    def __init__(self, context: Context, counters: Counter[str]) -> None:
        self._context = context
        self._counters = counters
        self._asks: dict[Range, _Ask] = {}
        self._refused: dict[tuple[Range, int], float] = {}
        #: Addresses that their owner refused to give us, by owner.
        self.denied: dict[int, int] = {}
        self._buckets: dict[tuple[int, bool], float] = {}
        self._told_no_donor: dict[Range, float] = {}

    # --- asking ----------------------------------------------------------------------------------

    def request_space(self, where: Range, now: float) -> None:
        """Ask a peer for free addresses inside ``where``, unless such a request is under way."""
        if self._in_flight(where, now):
            return
        context = self._context
        for peer in context.state.ring.donors(where, context.rng.random):
            if context.peers.reachable(peer) and self._refused.get((where, peer), 0.0) <= now:
                self._ask(where, peer, now)
                return
        if self._told_no_donor.get(where, 0.0) <= now:
            self._told_no_donor[where] = now + TOLD_S
            text = f"no reachable peer has free addresses in {where.as_cidr_text()}"
            context.out.notice(text, warning=True)

    def ask_owner(self, addr: int, owner: int, now: float) -> bool:
        """Ask an owner for one address if necessary; return False if it cannot be reached."""
        where = Range(addr, addr + 1)
        if self._in_flight(where, now):
            return True
        if not self._context.peers.reachable(owner):
            return False
        self._ask(where, owner, now)
        return True

    def inquire(self, peer: int) -> None:
        """Ask a peer to send its ring."""
        peers = self._context.peers
        data = wire.encode_inquiry(
            self._context.options.unix_now, {peers.peer: peers.nick(peers.peer)}
        )
        self._context.out.send(PeerName.from_int(peer), data)

    def _in_flight(self, where: Range, now: float) -> bool:
        ask = self._asks.get(where)
        return ask is not None and ask.until > now

    def _ask(self, where: Range, peer: int, now: float) -> None:
        self._asks[where] = _Ask(peer, now + ASK_S)
        self._context.out.send(PeerName.from_int(peer), wire.encode_space_request(where))

    def send_failed(self, peer: int, now: float) -> None:
        """End the requests to a peer that cannot be reached, so that another peer is asked."""
        for where, ask in list(self._asks.items()):
            if ask.peer == peer:
                del self._asks[where]
                self._refused[where, peer] = now + ASK_S

    def forget_asks(self) -> None:
        """Forget all requests: their messages were undone before they were sent."""
        self._asks.clear()

    def gained(self, ranges: list[Range]) -> None:
        """End the requests for addresses inside ``ranges``, which have been answered."""
        for where in list(self._asks):
            if any(where.overlaps(one) for one in ranges):
                del self._asks[where]

    def expire(self, now: float) -> None:
        """Forget requests, refusals and limits that no longer matter."""
        self._asks = {where: ask for where, ask in self._asks.items() if ask.until > now}
        self._refused = {key: until for key, until in self._refused.items() if until > now}
        self._buckets = {key: full for key, full in self._buckets.items() if full > now}
        self._told_no_donor = {w: until for w, until in self._told_no_donor.items() if until > now}
        self.denied = {a: p for a, p in self.denied.items() if a in self._context.state.strays}

    def on_denied(self, source: int, where: Range, now: float) -> bool:
        """Handle the refusal of ``source``; return whether it refuses a single address.

        The answer to a request that was not sent to ``source`` is ignored. Weave Net instead fails
        every claim inside the range, even claims that wait for other owners.
        """
        ask = self._asks.get(where)
        if ask is None or ask.peer != source:
            return False
        del self._asks[where]
        self._refused[where, source] = now + ASK_S
        if where.size == 1 and where.start in self._context.state.strays:
            self.denied[where.start] = source
        return where.size == 1

    # --- giving ----------------------------------------------------------------------------------

    def on_request(self, source: int, where: Range, now: float) -> None:
        """Answer a peer that asks us for free addresses.

        This also works after this node has left: the peer may not know yet which peer got our
        space, or space may have been given to us while our last message was under way.
        """
        context = self._context
        state, out = context.state, context.out
        if source == state.peer:
            return
        if not state.ring:
            if where.size == 1:
                # the peer most likely uses the address: nobody may get it here before this request
                # is answered
                context.contest.postpone(source, where)
            return
        name = PeerName.from_int(source)
        universe = state.universe
        asked = Range(max(where.start, universe.start), min(where.end, universe.end))
        chunk = None
        if asked.start < asked.end:
            if asked.size == 1 and state.ring.owner(asked.start) == source:
                out.send_state(name)  # the peer asked twice
                return
            if self._may_ask(source, asked.size == 1, now):
                chunk = self._chunk_for(source, asked)
            if chunk is None and context.contest.holds(asked):
                context.contest.postpone(source, where)
                return
        if chunk is None:
            out.send(name, wire.encode_denial(where))
        else:
            state.grant(chunk, source)
            out.broadcast()
        out.send_state(name)

    def _chunk_for(self, source: int, asked: Range) -> Range | None:
        """Return the range to give to a peer, or None.

        A single address that the peer already uses, and no other peer does, is given although it is
        withheld, unless it is contested.
        """
        context = self._context
        users = context.outside.users(asked.start) if asked.size == 1 else []
        if users == [source] and not context.contest.holds(asked):
            return asked if context.state.space.is_free(asked.start) else None
        return context.state.chunk_for(source, asked)

    def _may_ask(self, source: int, single: bool, now: float) -> bool:
        """Return whether a peer may ask now, and count the request.

        Each peer has a token bucket, noted as the time at which it is full again. All peers that
        are not in sight share one bucket, so a host that invents names gains nothing and does not
        fill our memory. Honest peers are out of sight only for a moment, when they connect.
        """
        key = (source if self._context.peers.reachable(source) else 0, single)
        burst, refill = (BURST_SINGLE, REFILL_SINGLE_S) if single else (BURST, REFILL_S)
        full_at = max(self._buckets.get(key, now), now)
        if full_at - now > (burst - 1) * refill:
            self._counters["space requests beyond the rate"] += 1
            return False
        self._buckets[key] = full_at + refill
        return True
