"""A hold-down keeps free addresses from being allocated while another host may still use them.

A range is *held down* for a few seconds if this node took it over from a dead peer, got it from a
host that leaves, or owns it according to an old state file. Another host may have taken over the
same range at the same moment, may have been granted the range since, or may run containers with
addresses in it. During the hold-down such hosts send their rings and claim the addresses that they
use. Only afterwards does this node allocate or donate from the range. Peers' requests for the range
are deferred until then.

A state file from a backup may be of any age. Its hold-down covers every address, including those
that the file lists as allocated, and no time limit ends it before a peer has sent its ring.

Addresses that other hosts announce as in use (:mod:`weftnet.ipam.allocator.outside`) are likewise
neither allocated nor donated, for as long as they are announced.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

from weftnet.ipam.address import Range
from weftnet.ipam.allocator.outside import OutsideLists
from weftnet.ipam.allocator.state import LocalState
from weftnet.ipam.rangeset import RangeSet

#: The hold-down time: a few round trips, and one retry by a peer whose message was lost.
HOLD_DOWN_S: Final = 5.0
#: When a peer's ring arrives, the hold-down of ranges from an old state file is cut to this time.
#: That is enough, because peers claim the addresses that they use as soon as they are connected.
AFTER_RING_S: Final = 1.0
#: The hold-down of a newly seeded ring: the other hosts may have had a ring before, and lost their
#: state.
NEW_RING_S: Final = 0.5
_REQUESTS_MAX: Final = 4096


class _HeldRange(NamedTuple):
    """A range in hold-down; with ``stale`` the hold-down ends early when a peer's ring arrives."""

    until: float
    where: Range
    stale: bool


class HoldDown:
    """This node's ranges in hold-down, and the peers' requests that wait for them."""

    def __init__(self, state: LocalState, outside: OutsideLists) -> None:
        self._state = state
        self._outside = outside
        self._ranges: list[_HeldRange] = []
        #: True while another host has our name, and so the same space: then nothing is allocated.
        self.has_duplicate_name = False
        #: True from :meth:`begin_restore` to the end of that hold-down.
        self.is_restoring = False
        #: Peers' requests that wait for the end of the hold-down, oldest first.
        self._requests: dict[tuple[int, Range], None] = {}

    def __bool__(self) -> bool:
        return bool(self._ranges)

    def begin(self, ranges: Iterable[Range], until: float, *, stale: bool = False) -> None:
        """Hold down ``ranges``, which became ours, until the time ``until``.

        ``stale`` marks ranges that are ours according to an old state file. While such ranges are
        held down, new ones are held down for at least as long, because this node does not know yet
        what happened while it was down.
        """
        until = max([until, *(one.until for one in self._ranges if one.stale)])
        self._ranges += [_HeldRange(until, one, stale) for one in ranges]
        self.withhold()

    def begin_restore(self) -> None:
        """Hold down all addresses until :meth:`ring_received`, since the state is a backup's."""
        self.is_restoring = True
        self.begin([self._state.universe], math.inf, stale=True)

    def set_duplicate_name(self, *, exists: bool) -> None:
        """Withhold all addresses while another host has our name."""
        self.has_duplicate_name = exists
        self.withhold()

    def ring_received(self, now: float) -> None:
        """Shorten the hold-down of stale ranges, because a peer's ring has arrived."""
        until = now + AFTER_RING_S
        self._ranges = [
            held._replace(until=min(held.until, until)) if held.stale else held
            for held in self._ranges
        ]

    def covers(self, where: Range) -> bool:
        """Return whether free addresses of ours inside ``where`` are held down."""
        is_free = self._state.space.free_in
        if self.has_duplicate_name:
            return is_free(where) > 0
        return self.is_restoring or any(
            held.where.overlaps(where)
            and is_free(Range(max(held.where.start, where.start), min(held.where.end, where.end)))
            for held in self._ranges
        )

    def postpone(self, source: int, where: Range) -> None:
        """Defer a peer's request until the hold-down ends, unless another host has our name."""
        if not self.has_duplicate_name and len(self._requests) < _REQUESTS_MAX:
            self._requests[source, where] = None

    def next_deadline(self) -> float | None:
        """Return the time at which the next hold-down ends."""
        return min((held.until for held in self._ranges), default=None)

    def expire(self, now: float) -> list[tuple[int, Range]] | None:
        """End the hold-downs that are due, and return the peers' requests to serve now.

        Requests of hosts that already use the address that they request come first. The result is
        None if no hold-down has ended.
        """
        remaining = [held for held in self._ranges if held.until > now]
        if len(remaining) == len(self._ranges):
            return None
        self._ranges = remaining
        self.is_restoring &= any(
            held.where == self._state.universe and held.stale for held in remaining
        )
        self.withhold()
        # Serve a request even if other ranges are still held down. Otherwise this node could
        # allocate a claimed address before it serves the claim.
        requests = [(peer, where) for peer, where in self._requests if not self.covers(where)]
        for request in requests:
            del self._requests[request]
        users = self._outside.users
        return sorted(
            requests, key=lambda one: (one[1].size > 1, one[0] not in users(one[1].start))
        )

    def withhold(self) -> None:
        """Exclude held-down addresses, and those that peers announce, from allocation."""
        withheld = RangeSet(held.where for held in self._ranges)
        if self.has_duplicate_name:
            withheld.add(*self._state.universe)
        for addr in self._outside.listed_inside():
            withheld.add(addr, addr + 1)
        self._state.space.withheld = withheld
