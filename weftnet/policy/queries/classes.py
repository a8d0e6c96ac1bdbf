"""Groups pods, and addresses, into equivalence classes that all policies treat alike. Sans-IO.

A policy query about thousands of pods, or about a pod whose address is unknown, then needs only one
evaluation for each class.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Hashable, Iterable, Iterator
from ipaddress import ip_network
from typing import Final

from weftnet.base.ip import Family
from weftnet.policy.rules.addresses import Range, address_of, number_of, range_of
from weftnet.policy.rules.fields import merged, subtract
from weftnet.policy.rules.labels import Selector
from weftnet.policy.rules.model import Block, Pod, PodSelector, Policy, Rule

#: The addresses that external hosts may have: unicast, without special and link-local IPv6 ones.
_UNICAST: Final = {
    Family.IPV4: [(number_of("1.0.0.0"), number_of("223.255.255.255"))],
    Family.IPV6: [range_of(ip_network(each)) for each in ("2000::/3", "fc00::/7", "64:ff9b::/32")],
}
_LOOPBACK: Final = range_of(ip_network("127.0.0.0/8"))


def rules_of(policies: Iterable[Policy]) -> Iterator[Rule]:
    """Yield the rules of both directions."""
    return (rule for policy in policies for rules in policy.rules.values() for rule in rules)


class PodClasses:
    """Classifies pods by namespace, named ports, and the labels that these policies mention."""

    def __init__(self, policies: Iterable[Policy]) -> None:
        selectors: set[Selector] = set()
        for policy in policies:
            peers = (peer for rule in rules_of([policy]) for peer in rule.peers or ())
            selectors.update(each.pods for each in peers if isinstance(each, PodSelector))
            selectors.add(policy.subject.pods)
        self._values: dict[str, set[str]] = {}
        for each in (
            requirement for selector in selectors for requirement in selector.requirements
        ):
            self._values.setdefault(each.key, set()).update(each.values)

    def of(self, pod: Pod) -> Hashable:
        """Return the class of a pod, apart from its address."""
        labels = frozenset(
            (key, value if value in self._values[key] else None)
            for key, value in pod.labels.items()
            if key in self._values
        )
        return pod.namespace, labels, pod.ports


class AddressClasses:
    """Classifies addresses: two are in one class if the blocks of each rule treat them alike."""

    def __init__(self, rules: Iterable[Rule]) -> None:
        sets: set[tuple[tuple[int, int], ...]] = set()
        for rule in rules:
            blocks = [peer for peer in rule.peers or () if isinstance(peer, Block)]
            sets.add(tuple(merged(span for block in blocks for span in block.ranges)))
            sets.add(tuple(merged(span for block in blocks for span in block.without)))
        edges = {0: 0}
        for bit, ranges in enumerate(sets):
            for edge in (point for first, last in ranges for point in (first, last + 1)):
                edges[edge] = edges.get(edge, 0) ^ 1 << bit
        self._starts = sorted(edges)
        self._classes: list[int] = []
        numbers: dict[int, int] = {}
        inside = 0
        for start in self._starts:
            inside ^= edges[start]
            self._classes.append(numbers.setdefault(inside, len(numbers)))

    def of(self, address: str) -> int:
        """Return the class of an address."""
        return self._classes[bisect_right(self._starts, number_of(address)) - 1]

    def within(self, *ranges: Range) -> list[str]:
        """Return one address of each class that occurs in these ranges."""
        found: dict[int, int] = {}
        for first, last in ranges:
            begin, end = bisect_right(self._starts, first) - 1, bisect_right(self._starts, last)
            for at in range(begin, end):
                found.setdefault(self._classes[at], max(first, self._starts[at]))
        return list(map(address_of, found.values()))

    def outside(self, pods: Range) -> list[str]:
        """Return one address of each class that a host outside of the pods' range can have."""
        unicast = _UNICAST[Family.of(address_of(pods[0]))]
        return self.within(*subtract(unicast, merged([pods, _LOOPBACK])))
