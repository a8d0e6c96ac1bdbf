"""The type that describes one benchmark figure and its target values."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True, frozen=True)
class Goal:
    """The targets of a figure: ``reach`` is required, ``aim`` is better. None: there is none.

    ``at_least`` False means that smaller values are better. ``aim_key`` names the figure that
    ``aim`` applies to, if that is another one.
    """

    key: str
    label: str
    reach: float | None = None
    aim: float | None = None
    at_least: bool = True
    digits: int = 2
    unit: str = ""
    aim_key: str = ""
    aim_unit: str = ""

    def meets(self, value: float, mark: float) -> bool:
        """Return True if ``value`` is as good as ``mark`` or better."""
        return value >= mark if self.at_least else value <= mark

    def text(self, value: float) -> str:
        """Return a value of this figure with its digits and unit."""
        return f"{value:,.{self.digits}f} {self.unit}".rstrip()
