"""The result of ``weft policy explain``. The fields of these records are the keys of its JSON."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import StrEnum

import msgspec


class Outcome(StrEnum):
    """What happens to a connection."""

    ALLOWED = "allowed"
    DENIED = "denied"
    #: Policies deny it, and audit mode lets it pass.
    AUDITED = "audited"
    #: The query has several cases with different outcomes.
    DEPENDS = "depends"


class SelectingPolicy(msgspec.Struct, rename="pascal", frozen=True):
    """A policy that selects one end, with its rules as text."""

    policy: str
    pods: str
    rules: list[str]


class Side(msgspec.Struct, rename="pascal", frozen=True):
    """The decision about one end of a connection, or what is known about one direction of a pod.

    ``policies`` is empty if ``reason`` is a sufficient explanation. ``audited`` means that audit
    mode lets the denied traffic pass.
    """

    name: str
    direction: str
    allowed: bool
    reason: str
    policies: list[SelectingPolicy]
    audited: bool = False


class Explanation(msgspec.Struct, rename="pascal", frozen=True):
    """The result of a query; ``subject`` repeats the query.

    A query can stand for several concrete connections, its cases. ``allowed`` is true if policies
    allow all of them. If their results differ, ``cases`` has examples, and ``sides`` belong to the
    first case.
    """

    subject: str
    allowed: bool
    result: str
    sides: list[Side]
    outcome: Outcome
    cases: list[Explanation] = []
    assumed: list[str] = []
    notes: list[str] = []

    def lines(self) -> Iterator[str]:
        """Yield the result as lines of text. Names in them are not escaped."""
        yield f"{self.subject}: {self.result}"
        yield from (f"  {line}" for case in self.cases for line in case.lines())
        for side in () if self.cases else self.sides:
            verdict = "allowed" if side.allowed else "denied"
            mode = " (audit mode)" if side.audited else ""
            yield f"  {side.direction} of {side.name}: {verdict}{mode}; {side.reason}"
            for each in side.policies:
                yield f"    {each.policy}, for {each.pods}"
                yield from (f"      {rule}" for rule in each.rules or ["no rules"])
        yield from remarks(self.assumed, self.notes)


def remarks(assumed: Iterable[str], notes: Iterable[str]) -> Iterator[str]:
    """Yield the lines for assumptions and notes, which are printed below a result."""
    yield from (f"assumed: {line}" for line in assumed)
    yield from (f"note: {line}" for line in notes)
