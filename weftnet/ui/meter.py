"""Traffic from counters of bytes that are read now and then. Sans-IO."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from weftnet.ui.overview import Traffic

#: Readings that are closer together change nothing, so that several readers share one.
LEAST_S: Final = 0.9
#: A longer pause says nothing about the traffic of now.
LONGEST_S: Final = 30.0

#: Bytes sent and received, by host or interface.
Counts = Mapping[str, tuple[int, int]]


class Meter:
    """The traffic of many at once, as the difference of the last two readings."""

    def __init__(self) -> None:
        self._counts: Counts = {}
        self._read_at = float("-inf")
        self._traffic: dict[str, Traffic] = {}

    def is_fresh(self, now: float) -> bool:
        """Return whether a reading at ``now`` (seconds of any clock) gives traffic."""
        return now - self._read_at <= LONGEST_S

    def read(self, counts: Counts, now: float) -> Mapping[str, Traffic]:
        """Take a reading at ``now``; return the traffic of all that were read twice."""
        passed_s = now - self._read_at
        if passed_s < LEAST_S:
            return self._traffic
        before = self._counts if passed_s <= LONGEST_S else {}
        self._traffic = {
            name: Traffic(
                8 * (sent - before[name][0]) / passed_s, 8 * (got - before[name][1]) / passed_s
            )
            for name, (sent, got) in counts.items()
            # a counter that begins again belongs to a new connection
            if name in before and before[name][0] <= sent and before[name][1] <= got
        }
        self._counts, self._read_at = dict(counts), now
        return self._traffic
