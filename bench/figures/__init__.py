"""The calculation of the published figures from the raw measurements. Sans-IO.

A ratio divides one median by another median of the same run. Its spread is the smallest and the
largest ratio within a single round. :mod:`bench.targets` describes each figure. Each module of this
package calculates the figures of one subject.
"""

from __future__ import annotations

import statistics
from dataclasses import dataclass, field

from bench.targets.goal import Goal


@dataclass(slots=True)
class Figures:
    """The figures by key, with ``spread`` (lowest, highest) where rounds were repeated."""

    values: dict[str, float] = field(default_factory=dict)
    spread: dict[str, tuple[float, float]] = field(default_factory=dict)

    def put(self, key: str, value: float, singles: list[float] | None = None) -> None:
        """Add one figure. ``singles`` are the values of single rounds."""
        self.values[key] = round(value, 4)
        if singles:
            self.spread[key] = (min(singles), max(singles))

    def put_ratio(self, key: str, ours: list[float], theirs: list[float]) -> None:
        """Add the ratio of two medians, from the values of the same rounds."""
        singles = [one / other for one, other in zip(ours, theirs, strict=True)]
        self.put(key, statistics.median(ours) / statistics.median(theirs), singles)

    def put_worst(self, key: str, among: list[str]) -> None:
        """Add the lowest of some figures under another key."""
        if worst := min(among, key=self.values.__getitem__, default=""):
            self.put(key, self.values[worst], list(self.spread[worst]))

    def verdict(self, goal: Goal) -> str:
        """Return the verdict: ``aim``, ``reach``, ``missed``, ``not measured`` or ``no target``."""
        value = self.values.get(goal.key)
        if value is None:
            return "not measured"
        if goal.reach is None:
            return "no target"
        aimed = self.values[goal.aim_key or goal.key]
        if goal.aim is not None and goal.meets(aimed, goal.aim):
            return "aim"
        return "reach" if goal.meets(value, goal.reach) else "missed"
