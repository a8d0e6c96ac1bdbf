"""This module requests free addresses ("space") from other peers, and donates space to them.

For each subnet only one request is in flight, to one peer, until that peer responds or the request
times out. So a burst of allocations does not fragment the ring. A requesting peer gets at most half
of our free addresses. Its requests are also rate-limited, because a peer that requests in a loop
would otherwise take all of our space.

A peer is *lost* if it is unreachable, or has not responded within ``SILENT_S`` to a request for
addresses of an isolated network.

Ref: docs/protocol/addresses.md#donation, docs/protocol/addresses.md#denials.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from typing import Final

import msgspec

from weftnet.base.names import PeerName
from weftnet.ipam import wire
from weftnet.ipam.address import Range
from weftnet.ipam.allocator.context import Context

#: The timeout of a request, and the time for which a peer that denied one is skipped.
REQUEST_TIMEOUT_S: Final = 5.0
#: A peer counts as lost if it does not respond within this time to a request for addresses of an
#: isolated network. The topology is too slow: a failed host stays in it for up to a minute.
SILENT_S: Final = 3.0
#: The rate limit of each peer's requests: the burst size, and the seconds to refill one request.
#: The SINGLE values apply to requests for one address, or for addresses of an isolated network.
BURST: Final = 64
BURST_SINGLE: Final = 1024
REFILL_S: Final = 0.5
REFILL_SINGLE_S: Final = 0.02
#: The minimum interval between log lines saying that no peer has free addresses.
LOG_INTERVAL_S: Final = 60.0
#: A node keeps this number of free addresses in each of its networks, and denies requests for them
#: while a third peer has more free addresses to donate.
RESERVE: Final = 4
#: A peer that repeats a denied request within this time has found no other donor.
_REPEAT_S: Final = 3 * REQUEST_TIMEOUT_S
#: A denial is sent with the ring entries of the requested range. If the range has more entries than
#: this, only our own entries are sent.
_DENIAL_ENTRIES_MAX: Final = 64


class _SpaceRequest(msgspec.Struct):
    peer: int
    until: float


class Donations:
    """This node's requests for space, and its responses to those of other peers."""

    def __init__(self, context: Context, counters: Counter[str]) -> None:
        self._context = context
        self._counters = counters
        self._requests: dict[Range, _SpaceRequest] = {}
        self._refused: dict[tuple[Range, int], float] = {}
        #: Address → the owner that denied our claim for it.
        self.denied: dict[int, int] = {}
        #: The requests that were denied to keep a reserve, by peer and range. If the peer repeats
        #: its request before the given time, the request is granted.
        self._deferred: dict[tuple[int, Range], float] = {}
        self._buckets: dict[tuple[int, bool], float] = {}
        self._logged_no_donor: dict[Range, float] = {}
        #: The peers whose response is outstanding, each with the time from which it counts as lost.
        self._awaited: dict[int, float] = {}
        self._silent: set[int] = set()

    # --- requesting ------------------------------------------------------------------------------

    def request_space(self, parts: list[Range], now: float) -> bool:
        """Request free addresses from a peer if necessary; return whether a request is in flight.

        ``parts`` are the parts of a subnet that are not reserved. Larger parts are tried first.
        """
        return any(self.in_flight(part, now) for part in parts) or any(
            self.request_part(part, now) for part in sorted(parts, key=lambda one: -one.size)
        )

    def request_part(self, where: Range, now: float, among: Container[int] | None = None) -> bool:
        """Request free addresses from the best donor; return False if there is none."""
        for peer in self._donors(where):
            is_fit = (among is None or peer in among) and self._context.peers.reachable(peer)
            if is_fit and self._refused.get((where, peer), 0.0) <= now:
                self._send_request(where, peer, now)
                return True
        return False

    def _donors(self, where: Range) -> list[int]:
        """List the peers that may donate addresses in ``where``, the best first.

        In an isolated network the largest expected donation comes first, and lost peers come last.
        """
        context = self._context
        donors = context.state.ring.donors(where, context.rng.random)
        if (network := context.subnets.around(where)) is not None:
            free, hosts = context.free_of_peers(where), set(map(int, network.hosts))
            donors.sort(key=lambda peer: -free.get(peer, 0) / (3 if peer in hosts else 1))
            donors.sort(key=self.is_lost)
        return donors

    def log_no_donor(self, where: Range, now: float) -> None:
        """Warn that no peer has free addresses of a subnet, unless that was done recently."""
        if self._logged_no_donor.get(where, 0.0) <= now:
            self._logged_no_donor[where] = now + LOG_INTERVAL_S
            text = f"no reachable peer has free addresses in {where.as_cidr_text()}"
            self._context.out.notice(text, warning=True)

    def request_address(self, addr: int, owner: int, now: float) -> bool:
        """Request one address from its owner if necessary; return False if it is unreachable."""
        where = Range(addr, addr + 1)
        if self.in_flight(where, now):
            return True
        if not self._context.peers.reachable(owner):
            return False
        self._send_request(where, owner, now)
        return True

    def inquire(self, peer: int) -> None:
        """Request a peer's ring."""
        peers = self._context.peers
        data = wire.encode_inquiry(
            self._context.options.unix_now, {peers.peer: peers.nick(peers.peer)}
        )
        self._context.out.send(PeerName.from_int(peer), data)

    def in_flight(self, where: Range, now: float) -> bool:
        """Return whether a request for exactly this range awaits its response."""
        request = self._requests.get(where)
        return request is not None and request.until > now

    def expects(self, where: Range, now: float) -> bool:
        """Return whether a request for this range is in flight to a peer that is not lost."""
        return self.in_flight(where, now) and not self.is_lost(self._requests[where].peer)

    def is_lost(self, peer: int) -> bool:
        """Return whether a peer is unreachable, or has stopped responding."""
        return peer in self._silent or not self._context.peers.reachable(peer)

    def note_message_from(self, peer: int) -> None:
        """Record that a message of a peer has arrived."""
        self._awaited.pop(peer, None)
        self._silent.discard(peer)

    def next_deadline(self) -> float | None:
        """Return the time at which the next peer that does not respond counts as lost."""
        return min(self._awaited.values(), default=None)

    def find_silent(self, now: float) -> bool:
        """Count the peers whose response is overdue as lost; return whether there are any."""
        overdue = {peer for peer, until in self._awaited.items() if until <= now}
        self._awaited = {
            peer: until for peer, until in self._awaited.items() if peer not in overdue
        }
        self._silent |= overdue
        self._requests = {
            where: request
            for where, request in self._requests.items()
            if request.peer not in overdue or self._context.subnets.around(where) is None
        }
        return bool(overdue)

    def topology_changed(self) -> None:
        """Forget that departed peers failed to respond, so that they are not lost on returning."""
        for peer in {*self._awaited, *self._silent} - self._context.peers.known.keys():
            self.note_message_from(peer)

    def _send_request(self, where: Range, peer: int, now: float) -> None:
        self._requests[where] = _SpaceRequest(peer, now + REQUEST_TIMEOUT_S)
        if peer not in self._silent and self._context.subnets.around(where) is not None:
            self._awaited.setdefault(peer, now + SILENT_S)
        self._context.out.send(PeerName.from_int(peer), wire.encode_space_request(where))

    def send_failed(self, peer: int, now: float) -> None:
        """Abandon the requests to an unreachable peer, so that another peer is tried."""
        for where, request in list(self._requests.items()):
            if request.peer == peer:
                del self._requests[where]
                self._refused[where, peer] = now + REQUEST_TIMEOUT_S

    def drop_requests(self) -> None:
        """Drop all requests: their messages were rolled back before they were sent."""
        self._requests.clear()
        self._awaited.clear()

    def gained(self, ranges: list[Range]) -> None:
        """Complete the requests for addresses inside ``ranges``, which have been granted."""
        for where in list(self._requests):
            if any(where.overlaps(one) for one in ranges):
                del self._requests[where]

    def expire(self, now: float) -> None:
        """Expire old requests, denials and rate limits."""
        self._requests = {
            where: request for where, request in self._requests.items() if request.until > now
        }
        self._refused = {key: until for key, until in self._refused.items() if until > now}
        self._buckets = {key: full for key, full in self._buckets.items() if full > now}
        self._logged_no_donor = {
            w: until for w, until in self._logged_no_donor.items() if until > now
        }
        self.denied = {
            addr: owner
            for addr, owner in self.denied.items()
            if addr in self._context.state.unconfirmed
        }

    def is_denied(self, addr: int) -> bool:
        """Return whether an address is in use here although its owner has denied the claim."""
        state = self._context.state
        is_claimed = bool(state.ring) and addr in state.unconfirmed
        return is_claimed and self.denied.get(addr) == state.ring.owner(addr)

    def on_denied(self, source: int, where: Range, now: float) -> bool:
        """Handle a denial from ``source``; return whether it denies a single address.

        A response to a request that was not sent to ``source`` is ignored. Weave Net instead fails
        every claim inside the range, even claims that wait for other owners.
        """
        request = self._requests.get(where)
        if request is None or request.peer != source:
            return False
        del self._requests[where]
        self._refused[where, source] = now + REQUEST_TIMEOUT_S
        if where.size == 1 and where.start in self._context.state.unconfirmed:
            self.denied[where.start] = source
        return where.size == 1

    # --- donating --------------------------------------------------------------------------------

    def on_request(self, source: int, where: Range, now: float) -> None:
        """Serve a peer's request for free addresses.

        Requests are served even after this node has left. The requesting peer may not know yet who
        got our space, or a peer may have donated space to us while our last message was in flight.
        """
        context = self._context
        state, out = context.state, context.out
        if source == state.peer:
            return
        if not state.ring:
            if where.size == 1:
                # The peer most likely uses the address already. Keep the request, so that it is
                # served before this node can allocate the address.
                context.hold_down.postpone(source, where)
            return
        name = PeerName.from_int(source)
        universe = state.universe
        wanted = Range(max(where.start, universe.start), min(where.end, universe.end))
        chunk = None
        if wanted.start < wanted.end:
            if wanted.size == 1 and state.ring.owner(wanted.start) == source:
                out.send_state(name, [wanted])  # a duplicate request
                return
            # Isolated networks get the higher rate limit, since a host may create hundreds at once.
            has_high_limit = wanted.size == 1 or context.subnets.around(wanted) is not None
            if self._within_rate(source, has_high_limit, now):
                if (
                    where.size == 1
                    and context.peers.reachable(source)
                    and context.contest(where.start)
                ):
                    context.contested[where.start].add(source)
                    # Respond at once with our ring, or the peer would count this node as lost.
                    out.send_state(name, [wanted])
                    return
                chunk = self._chunk_for(source, wanted, now)
            if chunk is None and context.hold_down.covers(wanted):
                context.hold_down.postpone(source, where)
                return
        if chunk is None:
            out.send(name, wire.encode_denial(where))
            out.send_state(name, self._reasons_to_deny(wanted))
        else:
            state.grant(chunk, source)
            out.broadcast([chunk])
            out.send_state(name, [chunk])

    def end_contest(self, addr: int, now: float) -> None:
        """Respond to the peers that wait for an address, after the host has freed or kept it."""
        context, where = self._context, Range(addr, addr + 1)
        for peer in sorted(context.contested.pop(addr, ())):
            if context.state.allocations.at(addr) is not None:
                context.out.send(PeerName.from_int(peer), wire.encode_denial(where))
            elif context.state.is_mine(addr):
                self.on_request(peer, where, now)
            else:
                context.outside.hurry(now)

    def _reasons_to_deny(self, wanted: Range) -> list[Range]:
        """Return the parts of the ring that correct the view of a peer whose request is denied."""
        ring = self._context.state.ring
        if wanted.start < wanted.end and len(ring.touching(wanted)) <= _DENIAL_ENTRIES_MAX:
            return [wanted]
        return [one for one in ring.owned(ring.peer) if one.overlaps(wanted)]

    def _chunk_for(self, source: int, wanted: Range, now: float) -> Range | None:
        """Return the range to donate to a peer, or None.

        An address that peers announce as in use is normally not donated. But if only the requesting
        peer uses the address, that peer gets it, unless the address is in :mod:`.hold_down`.
        """
        if wanted.size > 1:
            return self._block_for(source, wanted, now)
        context = self._context
        users = context.outside.users(wanted.start)
        if users == [source] and not context.hold_down.covers(wanted):
            return wanted if context.state.space.is_free(wanted.start) else None
        return context.state.chunk_for(source, wanted)

    def _block_for(self, source: int, wanted: Range, now: float) -> Range | None:
        """Choose a donation outside of other networks and reserved ranges.

        Three kinds of address are donated only if the requesting peer has no better donor: those
        whose last use began with a claim (*fixed* ones), recently freed ones (:mod:`.cooldown`),
        and the last ``RESERVE`` addresses of a network. Of the other addresses, those that
        containers have had come last (:mod:`.former`).
        """
        context, state = self._context, self._context.state
        others, network = context.subnets.others_in(wanted), context.subnets.around(wanted)
        others = context.reservations.skipped_in(wanted).joined(others)
        kept = others.joined((*state.fixed.ranges.clipped(wanted), *state.cooldown.at(now)))
        is_member = network is not None and state.name in network.hosts
        if network is not None and not is_member and state.space.first_used([wanted]) is None:
            # Donate a whole run of free addresses, not half of it. When other hosts reuse the
            # subnet of an earlier network, such a donation adds no entries to the ring.
            runs = state.space.spare_runs(wanted, kept)
            block = max(runs, key=lambda run: run.size, default=None)
        else:
            unused = state.chunk_for(source, wanted, kept.joined(state.former.ranges))
            block = unused or state.chunk_for(source, wanted, kept)
        if block is not None and not (is_member and context.usable_in(wanted) <= RESERVE):
            return block
        block = block or state.chunk_for(source, wanted, others)
        return None if block is None or self._defer(source, wanted, now) else block

    def _defer(self, source: int, wanted: Range, now: float) -> bool:
        """Return whether to deny a request for now, because a third peer has more free addresses.

        If the requesting peer repeats the request within ``_REPEAT_S``, the result is False.
        """
        self._deferred = {key: until for key, until in self._deferred.items() if until > now}
        if self._deferred.pop((source, wanted), None) is not None:
            return False
        usable, free = self._context.usable_in(wanted), self._context.free_of_peers(wanted)
        if any(count > usable for peer, count in free.items() if peer != source):
            self._deferred[source, wanted] = now + _REPEAT_S
        return (source, wanted) in self._deferred

    def _within_rate(self, source: int, single: bool, now: float) -> bool:
        """Return whether a peer's request is within its rate limit, and count it.

        Each peer has a token bucket, stored as the time at which it is full again. All unreachable
        peers share one bucket, so a host that invents names gains nothing and cannot exhaust our
        memory. Legitimate peers are unreachable only briefly, while they connect.
        """
        key = (source if self._context.peers.reachable(source) else 0, single)
        burst, refill = (BURST_SINGLE, REFILL_SINGLE_S) if single else (BURST, REFILL_S)
        full_at = max(self._buckets.get(key, now), now)
        if full_at - now > (burst - 1) * refill:
            self._counters["space requests beyond the rate"] += 1
            return False
        self._buckets[key] = full_at + refill
        return True
