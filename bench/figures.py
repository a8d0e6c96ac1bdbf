"""The results of a measurement: figures with their texts and targets, tables and charts. Sans-IO.

A measurement states each figure once, by a method of :class:`Figures`. ``summary.json``, the report
of a run and the performance page are all made from these statements.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import Any, Literal, Self

import msgspec

#: The values of single rounds, by variant.
type Rounds = dict[str, list[float]]
type Verdict = Literal["aim", "reach", "missed", "no target"]


class Target(msgspec.Struct, frozen=True):
    """The value that a figure has to reach, and a better one to aim at. None: there is none."""

    sign: Literal["≥", "≤"]
    reach: float | None
    aim: float | None

    def judge(self, value: float) -> Verdict:
        """Return the best mark that ``value`` meets."""

        def meets(mark: float) -> bool:
            return value >= mark if self.sign == "≥" else value <= mark

        if self.aim is not None and meets(self.aim):
            return "aim"
        return "reach" if self.reach is None or meets(self.reach) else "missed"


def at_least(reach: float, aim: float | None = None) -> Target:
    """Return the target of a figure for which more is better."""
    return Target("≥", reach, aim)


def at_most(reach: float | None, aim: float | None = None) -> Target:
    """Return the target of a figure for which less is better."""
    return Target("≤", reach, aim)


class Figure(msgspec.Struct, frozen=True):
    """One number of ``summary.json``. Only a figure with a ``text`` is printed and published.

    ``form`` shows digits and unit by an example, such as "0.0 ms". ``rounds`` has the values of
    single rounds, if there are any. ``region`` names the figure's table on the performance page;
    "" is the table that has the measurement's name.
    """

    value: float
    text: str
    target: Target | None
    form: str
    rounds: list[float]
    region: str

    def verdict(self) -> Verdict:
        """Compare the value with the target."""
        return self.target.judge(self.value) if self.target else "no target"

    def format(self, value: float) -> str:
        """Return a value with the figure's digits and unit."""
        return f"{self._number(value)} {self.form.partition(' ')[2]}".rstrip()

    def spread(self) -> str:
        """Return the lowest and the highest round; "" if there are no rounds."""
        if not self.rounds:
            return ""
        return f"{self._number(min(self.rounds))} to {self._number(max(self.rounds))}"

    def _number(self, value: float) -> str:
        decimals = self.form.split()[0].partition(".")[2]
        return f"{value:,.{len(decimals)}f}"


class Table(msgspec.Struct, frozen=True):
    """A table of texts, with the sentences that introduce it. Either may be absent."""

    head: list[str] = []
    rows: list[list[str]] = []
    lead: str = ""


class Series(msgspec.Struct, frozen=True):
    """One measurement of several variants, and the digits to show."""

    title: str
    rounds: Rounds
    digits: int = 0

    def text(self, value: float) -> str:
        """Return a value with this series' digits."""
        return f"{value:,.{self.digits}f}"

    def median(self, variant: str) -> float:
        """Return the median of a variant's rounds."""
        return statistics.median(self.rounds[variant])


class Chart(msgspec.Struct, frozen=True):
    """A comparison of the variants in ``labels``. ``ours`` are the variants of Weftnet."""

    title: str
    labels: dict[str, str]
    ours: list[str]
    series: list[Series]

    def table(self) -> Table:
        """Return the medians, with a row for each variant."""
        rows = [
            [label, *(each.text(each.median(variant)) for each in self.series)]
            for variant, label in self.labels.items()
        ]
        return Table(["Path", *(each.title for each in self.series)], rows)


class Figures(msgspec.Struct, frozen=True):
    """All that one measurement has found."""

    by_key: dict[str, Figure] = {}
    #: Further entries of ``summary.json``: settings and versions.
    facts: dict[str, str | int] = {}
    #: Tables and charts, by their region of the performance page.
    tables: dict[str, Table] = {}
    charts: dict[str, Chart] = {}
    #: Tables that only the report of a run prints.
    notes: list[Table] = []
    #: Points (frame bytes, Gbit/s) for the plot, by panel and curve.
    curves: dict[str, dict[str, list[tuple[int, float]]]] = {}
    #: What only the measurement's own file keeps, to explain a surprising figure.
    details: dict[str, Any] = {}
    _region: str = ""

    def __getitem__(self, key: str) -> Figure:
        return self.by_key[key]

    def under(self, region: str) -> Self:
        """Return a view of these results, whose new figures go into another table of the page."""
        return msgspec.structs.replace(self, _region=region)

    def put(
        self,
        key: str,
        value: float,
        text: str = "",
        target: Target | None = None,
        form: str = "0.00",
        *,
        rounds: Sequence[float] = (),
    ) -> None:
        """State a figure; :class:`Figure` explains the arguments.

        Raises:
            ValueError: the key is taken.
        """
        if key in self.by_key:
            raise ValueError(f"the figure {key} is stated twice")
        self.by_key[key] = Figure(round(value, 4), text, target, form, list(rounds), self._region)

    def median(
        self,
        key: str,
        rounds: Sequence[float],
        text: str = "",
        target: Target | None = None,
        form: str = "0.00",
    ) -> None:
        """State the median of some rounds."""
        self.put(key, statistics.median(rounds), text, target, form, rounds=rounds)

    def medians(self, pattern: str, rounds: Mapping[str, Sequence[float]]) -> None:
        """State the median of each variant, whose name replaces the braces of ``pattern``."""
        for variant, values in rounds.items():
            self.median(pattern.format(variant), values)

    def ratio(
        self,
        key: str,
        ours: Sequence[float],
        theirs: Sequence[float],
        text: str = "",
        target: Target | None = None,
        form: str = "0.00",
    ) -> None:
        """State the ratio of two medians. Its rounds are the ratios within each round."""
        rounds = [one / other for one, other in zip(ours, theirs, strict=True)]
        value = statistics.median(ours) / statistics.median(theirs)
        self.put(key, value, text, target, form, rounds=rounds)

    def difference(
        self,
        key: str,
        ours: Sequence[float],
        theirs: Sequence[float],
        text: str,
        target: Target,
        form: str,
    ) -> None:
        """State the difference of two medians. Its rounds are the differences within each round."""
        rounds = [one - other for one, other in zip(ours, theirs, strict=True)]
        value = statistics.median(ours) - statistics.median(theirs)
        self.put(key, value, text, target, form, rounds=rounds)

    def lowest(self, key: str, among: Sequence[str], text: str, target: Target) -> None:
        """State the lowest of some figures under another key."""
        worst = min((self[each] for each in among), key=lambda figure: figure.value)
        self.put(key, worst.value, text, target, worst.form, rounds=worst.rounds)

    def summary(self) -> dict[str, float | str]:
        """Return the entries of ``summary.json``."""
        flat: dict[str, float | str] = {}
        for key, figure in self.by_key.items():
            flat[key] = figure.value
            if figure.rounds:
                flat[f"{key}_min"] = round(min(figure.rounds), 4)
                flat[f"{key}_max"] = round(max(figure.rounds), 4)
        return flat | self.facts
