"""Computes the address ranges of policy rules, taking the hosts' own addresses into account.

A host reaches pods from its address in the pod network, its *alias*. Policies, however, name a host
by the address of its Node. So a block of addresses (``ipBlock``, ``networks`` or ``nodes``) that
contains a Node's address must match the Node's aliases too. Sans-IO.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from weftnet.base.ip import Family
from weftnet.linux.packet_filter.tables import name_for
from weftnet.policy.rules.addresses import Range, address_of, number_of, ranges_in
from weftnet.policy.rules.fields import merged, subtract
from weftnet.policy.rules.model import Block

#: Two ranges with a gap of at most this many addresses are merged, and the gap is listed as holes.
_HOLES_MAX: Final = 16


class RangeSet(NamedTuple):
    """A set of addresses, stored as two nftables sets: a few ranges, and the holes in those ranges.

    The number of ranges is kept small because each run of ``nft`` reads all sets of ranges from the
    kernel. It does not read sets of single addresses, such as the holes.
    """

    ranges_name: str
    ranges: frozenset[tuple[str, str]]
    holes_name: str
    holes: frozenset[str]


@dataclass(frozen=True)
class Hosts:
    """The addresses of the cluster's hosts, and the ranges that are left for pods.

    ``aliases`` maps each alias to the address of its Node. ``own`` are the addresses of this host's
    Node, and is empty until they are known. ``pod_ranges`` are the addresses that pods may have.
    ``only_pods`` are the addresses that nothing but a pod can have.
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
            # a selected Node may have an alias in this family, but no address of its own in it
            whole += ranges if block.nodes is None else block.ranges
        return ranges_in(merged([*found, *self._aliases(merged(whole))]), family)

    def _aliases(self, ranges: Iterable[Range]) -> Iterator[Range]:
        """Yield the aliases of the Nodes in these ranges, each as a range."""
        for first, last in ranges:
            start, end = (bisect_left(self._pairs, (each,)) for each in (first, last + 1))
            yield from ((alias, alias) for _, alias in self._pairs[start:end])


def _sets(ranges: Iterable[Range]) -> dict[Family, RangeSet]:
    """Return a :class:`RangeSet` for each family that occurs in the ranges."""
    found, ordered = {}, list(ranges)
    for family in Family:
        spans: list[Range] = []
        holes: list[str] = []
        for first, last in ranges_in(ordered, family):
            if spans and first - spans[-1][1] - 1 <= _HOLES_MAX:
                holes += map(address_of, range(spans[-1][1] + 1, first))
                spans[-1] = spans[-1][0], last
            else:
                spans.append((first, last))
        if texts := [(address_of(first), address_of(last)) for first, last in spans]:
            names = name_for("b", texts), name_for("h", holes)
            found[family] = RangeSet(names[0], frozenset(texts), names[1], frozenset(holes))
    return found
