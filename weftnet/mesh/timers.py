"""The deadlines of the mesh core, and rate limits by source."""

from __future__ import annotations

import enum
from collections import OrderedDict

from weftnet.base.timers import Timers


class Due(enum.Enum):
    """The delayed and the periodic tasks of the mesh core."""

    GOSSIP = enum.auto()
    UPDATE = enum.auto()
    BACKUP = enum.auto()
    COLLECT = enum.auto()
    ROUTES = enum.auto()
    DIAL = enum.auto()
    LOOK_UP = enum.auto()
    DECIDE = enum.auto()
    DIRECTORY = enum.auto()
    DETOURS = enum.auto()
    UPGRADE = enum.auto()


#: The core's deadlines. The key is one of its tasks, or the number of a connection.
CoreTimers = Timers[Due | int]


class RateLimits:
    """A rate limit for each source: ``burst`` actions at once, and one more every ``interval_s``.

    If there are more than ``sources_max`` sources, the one that was idle longest is evicted. It
    starts with a full burst when it returns.
    """

    def __init__(self, burst: int, interval_s: float, sources_max: int) -> None:
        self._allowance_s = burst * interval_s
        self._interval_s = interval_s
        self._sources_max = sources_max
        self._full_at: OrderedDict[str, float] = OrderedDict()

    def allow(self, source: str, now: float) -> bool:
        """Count an action of ``source``; return False if it is over the limit."""
        full_at = max(self._full_at.get(source, now), now) + self._interval_s
        if full_at - now > self._allowance_s + self._interval_s / 2:
            return False
        self._full_at[source] = full_at
        self._full_at.move_to_end(source)
        if len(self._full_at) > self._sources_max:
            self._full_at.popitem(last=False)
        return True
