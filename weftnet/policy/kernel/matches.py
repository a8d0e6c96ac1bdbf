"""Translates the peers and ports of a policy rule to nftables match expressions. Sans-IO.

The kernel looks up a set's name by a linear search, so the duration of a transaction grows with the
square of the number of sets. This module therefore uses few sets. A short list of addresses or
ports becomes one nftables rule for each item. A longer list becomes a named set, which all rules
with the same list share. No anonymous sets are used.

The kernel tests rules one after the other for each new connection. If a NetworkPolicy has many
rules, they are therefore *pooled*: their networks and ports become the elements of hash sets, one
set for each prefix length. This is possible because the rules of a NetworkPolicy have no order.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import islice
from typing import Any, Final

from msgspec.structs import replace

from weftnet.base.ip import Family
from weftnet.host.firewall.expressions import match, payload
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.tables import (
    ADDRESSES,
    BLOCKS,
    PORT_NUMBERS,
    SERVICES,
    USED_PAIRS,
    Element,
    SetOf,
    name_for,
    name_in,
)
from weftnet.policy.kernel.hosts import Hosts, RangeSet
from weftnet.policy.kernel.parts import Parts, Path, Traffic
from weftnet.policy.rules.addresses import Range, address_of, preferred, range_of
from weftnet.policy.rules.fields import merged
from weftnet.policy.rules.labels import EXISTS, NAME_LABEL, Requirement, Selector
from weftnet.policy.rules.model import (
    ALL_PODS,
    Action,
    Block,
    Direction,
    Domains,
    NamedPort,
    PodSelector,
    PortRange,
    Rule,
)
from weftnet.policy.rules.nodes import DNS_PORT, judge_own_host

#: A list of conditions, all of which must be true.
Match = list[Command]

#: The set of (pod address, destination) pairs that a ``domainNames`` rule has recently matched.
USED_SET: Final = "used"
SADDR: Final = {each: payload(each.nft, "saddr") for each in Family}
DADDR: Final = {each: payload(each.nft, "daddr") for each in Family}
_PROTOCOL: Final[Command] = {"meta": {"key": "l4proto"}}
_DPORT: Final = payload("th", "dport")
#: Maximum number of ranges or selectors that are tested one by one, instead of in a common set.
_COMPARED_MAX: Final = 4
#: Minimum number of rules in a policy for pooling.
POOLED_MIN: Final = 32
#: A rule that would need more set elements than this is not pooled.
_POOLED_ELEMENTS_MAX: Final = 16
#: Selects every pod whose labels, and whose namespace's labels, are known.
_ATTRIBUTED: Final = (PodSelector(namespaces=Selector((Requirement(NAME_LABEL, EXISTS),))),)


class Matcher:
    """Builds match conditions for one kind of traffic, and adds the sets they need to ``parts``."""

    def __init__(self, traffic: Traffic, hosts: Hosts, parts: Parts) -> None:
        self._path, self._family = traffic.path, traffic.family
        self._hosts = hosts
        self._parts = parts
        self._saddr, self._daddr = SADDR[self._family], DADDR[self._family]
        self._peer = self._saddr if self._path.direction is Direction.INGRESS else self._daddr
        #: True once a condition depends on ``hosts``.
        self.uses_hosts = False

    def matches(self, rule: Rule) -> Iterator[Match]:
        """Yield alternative matches. The rule matches a packet if and only if one of them does.

        Each match tests the ports first, since comparing numbers is faster than a set lookup.
        """
        if peers := list(self._peers(rule)):
            for ports in self._ports(rule):
                yield from ([*ports, *each] for each in peers)

    def matches_unattributed(self, rule: Rule) -> Iterator[Match]:
        """Yield a rule's matches, restricted to peers whose address is *unattributed*.

        Such an address is in the pods' range, but no known pod or host has it.
        """
        if self._path is not Path.TO_NODE and self._unattributed:
            yield from ([*each, *self._unattributed] for each in self.matches(rule))

    @cached_property
    def _unattributed(self) -> Match:
        self.uses_hosts = True
        if not (ranges := self._hosts.left_to_pods.get(self._family)):
            return []
        known = self._follow(self._parts.followed, "p", _ATTRIBUTED)
        return [match(self._peer, f"@{known}", "!="), *self._is_within(ranges)]

    def _is_within(self, found: RangeSet) -> Match:
        self._parts.sets[found.ranges_name] = BLOCKS[self._family], found.ranges
        conditions = [match(self._peer, f"@{found.ranges_name}")]
        if found.holes:
            self._parts.sets[found.holes_name] = ADDRESSES[self._family], found.holes
            conditions.append(match(self._peer, f"@{found.holes_name}", "!="))
        return conditions

    def pool(self, rules: Sequence[Rule]) -> tuple[list[Match], Sequence[Rule]]:
        """Pool the address blocks of those rules whose ports are all single numbers.

        Return the matches for the pools, and the rules or parts of rules that were not pooled.
        """
        if len(rules) < POOLED_MIN or self._path is Path.TO_NODE:
            return [], rules
        pools: dict[int, set[Element]] = {}
        unpooled: list[Rule] = []
        for rule in rules:
            ports = [e for e in rule.ports or () if isinstance(e, PortRange) and e.first == e.last]
            blocks = [each for each in rule.peers or () if isinstance(each, Block)]
            is_plain = blocks and ports and len(ports) == len(rule.ports or ())
            self.uses_hosts |= bool(blocks)
            ranges = self._hosts.ranges(blocks, self._family) if is_plain else ()
            networks = list(islice(_networks(ranges, self._family), _POOLED_ELEMENTS_MAX + 1))
            if not 0 < len(networks) * len(ports) <= _POOLED_ELEMENTS_MAX:
                unpooled.append(rule)
                continue
            for address, length in networks:
                elements = ((address, each.protocol.lower(), each.first) for each in ports)
                pools.setdefault(length, set()).update(elements)
            if others := tuple(each for each in rule.peers or () if not isinstance(each, Block)):
                unpooled.append(replace(rule, peers=others))
        return [self._in_pool(length, pools[length]) for length in sorted(pools)], unpooled

    def _in_pool(self, length: int, elements: set[Element]) -> Match:
        name = name_for("k", elements)
        self._parts.sets[name] = SERVICES[self._family], frozenset(elements)
        host_bits, (_, all_ones) = self._family.bits - length, range_of(self._family.everywhere)
        mask = address_of(all_ones >> host_bits << host_bits)
        network = {"&": [self._peer, mask]} if host_bits else self._peer
        return [match({"concat": [network, _PROTOCOL, _DPORT]}, f"@{name}")]

    def _peers(self, rule: Rule) -> Iterator[Match]:
        if rule.peers is None:
            yield []
            return
        selectors = sorted({each for each in rule.peers if isinstance(each, PodSelector)}, key=repr)
        # Prefer one set for each selector. More rules can share such a set than a set for a
        # combination of selectors.
        is_many = len(selectors) > _COMPARED_MAX
        for wanted in [tuple(selectors)] if is_many else [(each,) for each in selectors]:
            name = self._follow(self._parts.followed, "p", wanted)
            yield [match(self._peer, f"@{name}")]
        if ALL_PODS in selectors:
            self.uses_hosts = True
            if ranges := self._hosts.of_pods.get(self._family):
                yield self._is_within(ranges)
        for domains in dict.fromkeys(each for each in rule.peers if isinstance(each, Domains)):
            name = self._follow(self._parts.domains, "d", domains)
            ends, used = {"concat": [self._saddr, self._daddr]}, name_in(self._family, USED_SET)
            self._parts.sets[used] = USED_PAIRS[self._family], frozenset()
            note_use = {"set": {"op": "update", "elem": ends, "set": f"@{used}"}}
            yield [match(ends, f"@{name}"), note_use]
        if blocks := [each for each in rule.peers if isinstance(each, Block)]:
            self.uses_hosts = True
            is_own = self._path is Path.TO_NODE and self._hosts.own
            yield from self._own_host(blocks) if is_own else self._blocks(blocks)

    def _follow[T](self, sets: dict[str, tuple[T, Family]], prefix: str, content: T) -> str:
        """Declare a set whose elements the compiler will fill in; return its name."""
        name = name_for(name_in(self._family, prefix), content)
        sets[name] = content, self._family
        return name

    def _blocks(self, blocks: Iterable[Block]) -> Iterator[Match]:
        found = self._hosts.ranges(blocks, self._family)
        ranges = [(address_of(first), address_of(last)) for first, last in found]
        return self._ranges(self._peer, "b", BLOCKS[self._family], ranges)

    def _own_host(self, blocks: list[Block]) -> Iterator[Match]:
        """Yield the matches for connections to this host (:mod:`weftnet.policy.rules.nodes`)."""
        node = preferred(self._hosts.own, self._family)
        judged = [(each, judge_own_host(each, node, self._family)) for each in blocks]
        if any(has_all for _, has_all in judged):
            yield [match(_DPORT, DNS_PORT, "!=")]
        yield from self._blocks(each for each, has_all in judged if has_all is not False)
        for each in self._blocks(each for each, has_all in judged if has_all is False):
            yield [match(_DPORT, DNS_PORT), *each]

    def _ports(self, rule: Rule) -> Iterator[Match]:
        if rule.ports is None:
            yield []
            return
        ranges = [each for each in rule.ports if isinstance(each, PortRange)]
        for protocol in sorted({each.protocol for each in ranges}):
            is_protocol = match(_PROTOCOL, protocol.lower())
            ours = [each for each in ranges if each.protocol == protocol]
            if any(each.is_all for each in ours):
                yield [is_protocol]
                continue
            ends = merged((each.first, each.last) for each in ours)
            for numbers in self._ranges(_DPORT, "r", PORT_NUMBERS, ends):
                yield [is_protocol, *numbers]
        names = list(dict.fromkeys(each for each in rule.ports if isinstance(each, NamedPort)))
        if self._path is not Path.GROUPS:
            yield from map(self._named_port, names)
        # Named ports cannot be resolved for multicast, so a Deny or Pass rule matches all ports.
        elif names and rule.action is not Action.ACCEPT:
            yield []

    def _named_port(self, port: NamedPort) -> Match:
        if self._path is Path.INGRESS:
            name = self._follow(self._parts.local_ports, "l", port)
        else:
            name = self._follow(self._parts.followed, "n", port)
        return [match({"concat": [self._daddr, _PROTOCOL, _DPORT]}, f"@{name}")]

    def _ranges(
        self, field: Command, prefix: str, kind: SetOf, ranges: Sequence[tuple[Any, Any]]
    ) -> Iterator[Match]:
        if len(ranges) <= _COMPARED_MAX:
            yield from ([match(field, kind.encode(each))] for each in ranges)
            return
        name = name_for(prefix, ranges)
        self._parts.sets[name] = kind, frozenset(ranges)
        yield [match(field, f"@{name}")]


def _networks(ranges: Iterable[Range], family: Family) -> Iterator[tuple[str, int]]:
    """Yield address and prefix length of the fewest networks that make up these ranges."""
    for first, last in ranges:
        start = first
        while start <= last:
            aligned = (start & -start).bit_length() - 1 if start else family.bits
            bits = min(aligned, (last - start + 1).bit_length() - 1)
            yield address_of(start), family.bits - bits
            start += 1 << bits
