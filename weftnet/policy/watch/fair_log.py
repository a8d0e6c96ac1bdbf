"""A bounded list of denied connections that is shared fairly between tenants. Sans-IO.

A *tenant* is usually the namespace of the sender (:func:`weftnet.policy.watch.records.tenant_of`).
A tenant that causes a flood of denials displaces its own entries, not those of quieter tenants.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import takewhile
from operator import attrgetter

from msgspec.structs import replace

from weftnet.policy.watch.records import Denial


class FairLog:
    """Up to ``capacity`` numbered denials. When full, it evicts the largest tenant's oldest entry.

    A denial that is omitted uses up a number too, so a reader can tell how many it has missed.
    """

    def __init__(self, capacity: int) -> None:
        self._free = capacity
        self._tenants: dict[str, deque[Denial]] = {}
        #: The last number that was used, and that of the last denial that was kept.
        self.number = 0
        self.newest = 0

    def add(self, denial: Denial) -> None:
        """Keep a denial under the next number."""
        self.newest = self.number = self.number + 1
        self._tenants.setdefault(denial.tenant, deque()).append(replace(denial, number=self.number))
        if self._free:
            self._free -= 1
            return
        largest = max(self._tenants.values(), key=len)
        evicted = largest.popleft()
        if not largest:
            del self._tenants[evicted.tenant]

    def omit(self, count: int = 1) -> None:
        """Count denials that are not kept."""
        self.number += count

    def after(self, number: int, limit: int) -> list[Denial]:
        """Return a fair selection of at most ``limit`` denials after a number, in order."""
        new = (
            takewhile(lambda each: each.number > number, reversed(kept))
            for kept in self._tenants.values()
        )
        return sorted(_share(map(list, new), limit), key=attrgetter("number"))


def fair_selection(denials: Iterable[Denial], limit: int) -> list[Denial]:
    """Return at most ``limit`` denials, shared fairly between tenants, in no particular order.

    If a tenant has more denials than its share, its first ones are chosen.
    """
    tenants: dict[str, list[Denial]] = {}
    for each in denials:
        tenants.setdefault(each.tenant, []).append(each)
    return _share(tenants.values(), limit)


def _share(tenants: Iterable[list[Denial]], limit: int) -> list[Denial]:
    """Select ``limit`` denials by max-min fairness: small tenants get all, others equal shares."""
    waiting = sorted(filter(None, tenants), key=len)
    found: list[Denial] = []
    for served, denials in enumerate(waiting):
        found += denials[: -((len(found) - limit) // (len(waiting) - served))]
    return found
