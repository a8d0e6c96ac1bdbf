"""Computes data rates from byte counters that are read at irregular intervals. Sans-IO."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

#: Minimum interval between readings. An earlier call gets the previous result, so that several
#: viewers share one reading.
LEAST_S: Final = 0.9
#: Maximum interval between readings. An average over a longer time would not be a current rate.
LONGEST_S: Final = 30.0

#: Bytes sent and received, by host or interface.
Counts = Mapping[str, tuple[int, int]]


class Traffic(msgspec.Struct, frozen=True):
    """Bits per second, sent and received by the host or container that has this traffic."""

    sent: float
    received: float

    @property
    def total(self) -> float:
        """Bits per second in both directions."""
        return self.sent + self.received


class Meter:
    """Computes the rates of many hosts or interfaces from the last two readings of each."""

    def __init__(self) -> None:
        self._counts: Counts = {}
        self._read_at = float("-inf")
        self._traffic: dict[str, Traffic] = {}

    def is_fresh(self, now: float) -> bool:
        """Return whether the last reading is recent enough to give rates at ``now``, in seconds."""
        return now - self._read_at <= LONGEST_S

    def read(self, counts: Counts, now: float) -> Mapping[str, Traffic]:
        """Take a reading at ``now``. Return the rates of the names that are in both readings."""
        passed_s = now - self._read_at
        if passed_s < LEAST_S:
            return self._traffic
        before = self._counts if passed_s <= LONGEST_S else {}
        self._traffic = {
            name: Traffic(
                8 * (sent - before[name][0]) / passed_s, 8 * (received - before[name][1]) / passed_s
            )
            for name, (sent, received) in counts.items()
            # A counter that has decreased was reset by a new connection, so it gives no rate.
            if name in before and before[name][0] <= sent and before[name][1] <= received
        }
        self._counts, self._read_at = dict(counts), now
        return self._traffic
