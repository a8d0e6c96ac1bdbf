"""Free addresses that are not given out yet, because another host may have a better claim.

Space is *contested* for some seconds if it comes from a take-over, from a host that leaves, or from
an old state file. Another host may have taken over the same space in the same moment, may have been
granted it since, or may run containers that use addresses in it. Meanwhile these hosts send their
rings and ask for the addresses that they use. Only then is the space given out, here and to other
peers, whose requests wait for the end of the contest.

Addresses that other hosts report as in use (:mod:`ipam.allocator.outside`) are withheld for as long
as these hosts report them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from weftnet.ipam.address import Range
from weftnet.ipam.allocator.outside import Outside
from weftnet.ipam.allocator.state import LocalState
from weftnet.ipam.rangeset import RangeSet

#: The time for which space is contested: some round trips, and one more attempt of a peer whose
#: message was lost.
CONTEST_S: Final = 5.0
#: The time for which space of an old state file is still contested after a peer has sent its ring:
#: peers ask for the addresses that they use as soon as they are connected.
HEARD_S: Final = 1.0
#: The time for which the first division is contested: the other hosts may have had a ring before,
#: and lost their state.
FIRST_S: Final = 0.5
_REQUESTS_MAX: Final = 4096


class _Open(NamedTuple):
    """A contested range; with ``stale`` the contest ends early when a peer has sent its ring."""

    until: float
    where: Range
    stale: bool


class Contest:
    """The contested ranges of this node, and the requests of peers that wait for them."""

    def __init__(self, state: LocalState, outside: Outside) -> None:
        self._state = state
        self._outside = outside
        self._open: list[_Open] = []
        #: True while another host has our name, and so the same space: then nothing is given out.
        self.has_duplicate_name = False
        #: Peers' requests that wait for the end of the contest, oldest first.
        self._requests: dict[tuple[int, Range], None] = {}

    def __bool__(self) -> bool:
        return bool(self._open)

    def begin(self, ranges: Iterable[Range], until: float, *, stale: bool = False) -> None:
        """Contest ``ranges``, which became ours, until the time ``until``.

        ``stale`` marks ranges that are ours by an old state file. While such ranges are contested,
        new ones are contested for at least as long, because this node does not know yet what
        happened during its absence.
        """
        until = max([until, *(one.until for one in self._open if one.stale)])
        self._open += [_Open(until, one, stale) for one in ranges]
        self.withhold()

    def set_duplicate_name(self, *, exists: bool) -> None:
        """Withhold all addresses while another host has our name."""
        self.has_duplicate_name = exists
        self.withhold()

    def heard(self, now: float) -> None:
        """Shorten the contest of stale ranges, because a peer has sent its ring."""
        until = now + HEARD_S
        self._open = [
            one._replace(until=min(one.until, until)) if one.stale else one for one in self._open
        ]

    def holds(self, where: Range) -> bool:
        """Return whether free addresses of ours inside ``where`` are contested."""
        is_free = self._state.space.free_in
        if self.has_duplicate_name:
            return is_free(where) > 0
        return any(
            one.where.overlaps(where)
            and is_free(Range(max(one.where.start, where.start), min(one.where.end, where.end)))
            for one in self._open
        )

    def postpone(self, source: int, where: Range) -> None:
        """Keep a peer's request until the contest ends, unless another host has our name."""
        if not self.has_duplicate_name and len(self._requests) < _REQUESTS_MAX:
            self._requests[source, where] = None

    def next_deadline(self) -> float | None:
        """Return the time at which the next part of the contest ends."""
        return min((one.until for one in self._open), default=None)

    def expire(self, now: float) -> list[tuple[int, Range]] | None:
        """End the contests that are due, and return the peers' requests to answer now.

        Requests of hosts that already use the address that they ask for come first. The result is
        None if no contest has ended.
        """
        still = [one for one in self._open if one.until > now]
        if len(still) == len(self._open):
            return None
        self._open = still
        self.withhold()
        if still:
            return []
        requests, self._requests = list(self._requests), {}
        users = self._outside.users
        return sorted(
            requests, key=lambda one: (one[1].size > 1, one[0] not in users(one[1].start))
        )

    def withhold(self) -> None:
        """Keep contested addresses, and those on the lists of peers, out of the free space."""
        withheld = RangeSet(one.where for one in self._open)
        if self.has_duplicate_name:
            withheld.add(*self._state.universe)
        for addr in self._outside.listed_inside():
            withheld.add(addr, addr + 1)
        self._state.space.withheld = withheld
