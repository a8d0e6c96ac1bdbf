"""The hosts' addresses in the pod network, which blocks treat as their Nodes. Without I/O."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property

from weftnet.base.ip import Family
from weftnet.policy.kernel.tables import name_for
from weftnet.policy.rules.addresses import Range, address_of, number_of, ranges_in
from weftnet.policy.rules.fields import merged, subtract
from weftnet.policy.rules.model import Block

#: The name of a set, and the first and last address of each of its ranges.
RangeSet = tuple[str, frozenset[tuple[str, str]]]


@dataclass(frozen=True)
class Hosts:
    """The Node's address for each address of a host in the pod network, and those of our own Node.

    ``own`` is empty while they are not known. ``pod_ranges`` are the addresses that pods may have,
    and ``only_pods`` those that nothing else has.
    """

    aliases: Mapping[str, str]
    own: tuple[str, ...] = ()
    pod_ranges: tuple[Range, ...] = ()
    only_pods: tuple[Range, ...] = ()

    @cached_property
    def _pairs(self) -> list[tuple[int, int]]:
        return sorted((number_of(node), number_of(alias)) for alias, node in self.aliases.items())

    @cached_property
    def left_to_pods(self) -> Mapping[Family, RangeSet]:
        """The sets of ``pod_ranges`` without the hosts' addresses."""
        return _sets(subtract(self.pod_ranges, merged((each, each) for _, each in self._pairs)))

    @cached_property
    def of_pods(self) -> Mapping[Family, RangeSet]:
        """The sets of ``only_pods``."""
        return _sets(self.only_pods)

    def ranges(self, blocks: Iterable[Block], family: Family) -> tuple[Range, ...]:
        """Return the addresses of a family that any of the blocks matches."""
        found: list[Range] = []
        whole: list[Range] = []
        for block in set(blocks):
            ranges, without = (ranges_in(each, family) for each in (block.ranges, block.without))
            found += subtract(ranges, merged(self._aliases(without)))
            # a selected Node may have no address of this family, though its host has
            whole += ranges if block.nodes is None else block.ranges
        return ranges_in(merged([*found, *self._aliases(merged(whole))]), family)

    def _aliases(self, ranges: Iterable[Range]) -> Iterator[Range]:
        """Yield the aliases of the Nodes in these ranges, each as a range."""
        for first, last in ranges:
            start, end = (bisect_left(self._pairs, (each,)) for each in (first, last + 1))
            yield from ((alias, alias) for _, alias in self._pairs[start:end])


def _sets(ranges: Iterable[Range]) -> dict[Family, RangeSet]:
    """Return a set for each family that has ranges."""
    texts: dict[Family, list[tuple[str, str]]] = {}
    for first, last in ranges:
        ends = address_of(first), address_of(last)
        texts.setdefault(Family.of(ends[0]), []).append(ends)
    return {family: (name_for("b", each), frozenset(each)) for family, each in texts.items()}
