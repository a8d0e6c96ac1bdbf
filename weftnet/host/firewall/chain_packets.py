"""Traces the node's own packets through other programs' firewall chains. Sans-IO.

``weft doctor`` uses this to find rules that block the node's ports. A condition of a rule is true,
false or undecidable. To avoid false alarms, a packet counts as refused only if it is refused
however the undecidable conditions turn out.

The packets of all remote hosts are traced together. A set of hosts is an integer with one bit for
each host, so a rule is evaluated only once, however many peers there are.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from weftnet.base.ip import Family, pack
from weftnet.host.firewall.chain_analysis import DEPTH_MAX, Chain, reachable
from weftnet.host.firewall.chain_flows import NEW, address_span, covers
from weftnet.host.firewall.chain_rules import (
    ACCEPT,
    ADDRESS_TYPE,
    DESTINATION,
    DESTINATION_PORT,
    DROP,
    FLAGS,
    FRAME_TYPE,
    GOTO,
    IN,
    L4_PROTOCOL,
    LOG,
    MARK,
    OUT,
    PROTOCOL,
    RETURN,
    SOURCE,
    SOURCE_PORT,
    STATE,
    Condition,
    Rule,
    Table,
)

INBOUND_HOOKS: Final = ("ingress", "prerouting", "input")
OUTBOUND_HOOKS: Final = ("output", "postrouting")
UNTRACKED: Final = "untracked"
#: Linux's default range of source ports.
EPHEMERAL: Final = range(32768, 61000)
#: The keys of conditions whose results are the same for all packets to or from a host.
_HOST_KEYS: Final = (SOURCE, DESTINATION, IN, OUT, PROTOCOL)
_TCP_FLAGS: Final = frozenset({"fin", "syn", "rst", "psh", "ack", "urg", "ecn", "cwr"})

#: Looks up keys in a named set. The arguments are the chain, the set ("@SET" or "@@IPSET") and the
#: keys. The result is the keys that the set contains, or None if the set cannot be read.
Lookup = Callable[[Chain, str, Sequence[bytes]], set[bytes] | None]
#: Two bit sets: the hosts for which a condition is certainly true, and those for which it may be.
_Result = tuple[int, int]


class Packet(msgspec.Struct, frozen=True):
    """A kind of packet. For TCP, a packet in the state NEW is a SYN, and any other is an ACK."""

    is_inbound: bool
    protocol: str
    source_ports: range
    ports: range
    state: str = NEW


class Remote(msgspec.Struct, frozen=True):
    """A remote host, and the local interface that leads to it. An ``address`` of "" means any."""

    address: str
    interface: str


class Refusal(msgspec.Struct, frozen=True):
    """The reason why a base chain refuses a packet.

    ``path`` has the jumps that lead to the refusing rule, followed by that rule. It is empty if the
    chain's policy refuses the packet. ``visited`` names all chains that the packet traverses.
    """

    chain: Chain
    path: tuple[Rule, ...]
    remotes: frozenset[Remote]
    visited: tuple[str, ...]

    @property
    def cause(self) -> Rule | None:
        """The last rule with conditions on the path; None for a default."""
        return next((each for each in reversed(self.path) if each.conditions), None)


def parts_of(rule: Rule) -> list[Condition]:
    """Return the conditions of a rule as they apply to a single packet."""
    return [part for each in rule.conditions for part in each.parts or (each,)]


class Tracer:
    """Follows packets between this host and remote hosts of one family.

    ``own`` has this host's addresses of that family by interface, without the loopback's.
    """

    def __init__(
        self,
        tables: Mapping[Chain, Table],
        family: Family,
        remotes: Iterable[Remote],
        own: Mapping[str, Sequence[str]],
        lookup: Lookup,
    ) -> None:
        self._tables = {
            chain: table
            for chain, table in tables.items()
            if chain.family in (family.nft, "inet", "netdev")
        }
        self._family, self._lookup = family, lookup
        self._remotes = sorted(set(remotes), key=lambda one: pack(one.address or "0.0.0.0"))
        self._packed = [pack(each.address) for each in self._remotes if each.address]
        self._remote_ints = [int.from_bytes(each) for each in self._packed]
        self._all = (1 << len(self._remotes)) - 1
        self._own = {
            name: [pack(address) for address in addresses] for name, addresses in own.items()
        }
        self._by_interface: dict[str, int] = {}
        for at, each in enumerate(self._remotes):
            self._by_interface[each.interface] = self._by_interface.get(each.interface, 0) | 1 << at
        self._relevant: dict[Chain, dict[str, list[tuple[Rule, int, int]]]] = {}
        self._sets: dict[tuple[Chain, str, bool], _Result] = {}

    def trace(self, packet: Packet) -> list[Refusal]:
        """Return the refusals of a packet. A host appears in at most one refusal per base chain."""
        hooks = INBOUND_HOOKS if packet.is_inbound else OUTBOUND_HOOKS
        chains = [each for each in self._tables if each.hook in hooks]
        walks = [self._walk(each, packet, 0) for each in chains]
        # The order of the base chains is unknown. So if any chain may alter a packet, for example
        # by setting a mark, walk all chains again and assume that the packet may be altered.
        if altered := _union(each.altered for each in walks):
            walks = [self._walk(each, packet, altered) for each in chains]
        return [
            refusal for pair in zip(chains, walks, strict=True) for refusal in self._refusals(*pair)
        ]

    def _walk(self, chain: Chain, packet: Packet, altered: int) -> _Walk:
        def evaluate(rule: Rule, sure: int, may: int) -> _Result:
            for each in parts_of(rule):
                if each.key not in _HOST_KEYS:
                    holds = self._match_packet(chain, each, packet)
                    unsure = altered if _can_be_altered(each, packet) else 0
                    sure &= ~unsure if holds else 0
                    may &= unsure if holds is False else self._all
                    if not may:
                        break
            return sure, may

        walk = _Walk(self._rules(chain), evaluate)
        hosts = self._all
        if chain.hook == "ingress":
            hosts = _union(self._by_interface.get(each, 0) for each in chain.devices)
        left = walk.returns(chain.name, hosts, ())
        if self._tables[chain].policies.get(chain.name) == DROP:
            walk.refused.append(((), left))
        else:
            walk.passed |= left
        return walk

    def _refusals(self, chain: Chain, walk: _Walk) -> Iterator[Refusal]:
        unexplained = self._all & ~walk.passed
        # If several rules may refuse a host's packet, report the last one. It is certain to refuse
        # the packet if no earlier rule does.
        for path, hosts in reversed(walk.refused):
            if hosts := hosts & unexplained:
                unexplained &= ~hosts
                visited = tuple(name for name, each in walk.visited.items() if each & hosts)
                remotes = frozenset(self._remotes[at] for at in _bits(hosts))
                yield Refusal(chain, path, remotes, visited)

    def _rules(self, chain: Chain) -> dict[str, list[tuple[Rule, int, int]]]:
        """Return, by chain, the rules that may match any of the hosts.

        This leaves out most rules of a ban list, since they name other addresses.
        """
        if chain not in self._relevant:
            table = self._tables[chain]
            self._relevant[chain] = {
                name: [
                    (rule, *found)
                    for rule in table.chains[name]
                    if rule.verdict != LOG and (found := self._matching_hosts(chain, rule))[1]
                ]
                for name in reachable(table, chain.name) & table.chains.keys()
            }
        return self._relevant[chain]

    def _matching_hosts(self, chain: Chain, rule: Rule) -> _Result:
        sure = may = self._all
        for each in parts_of(rule):
            if each.key in _HOST_KEYS:
                is_sure, is_possible = self._match_host(chain, each)
                sure, may = sure & is_sure, may & is_possible
                if not may:
                    break
        return sure, may

    def _match_host(self, chain: Chain, condition: Condition) -> _Result:
        is_inbound = chain.hook in INBOUND_HOOKS
        if condition.key == PROTOCOL:
            sure = may = self._all if self._family.nft in condition.values else 0
        elif condition.key == (OUT if is_inbound else IN):
            sure = may = 0
        elif condition.key in (IN, OUT):
            sure = may = _union(
                hosts
                for name, hosts in self._by_interface.items()
                if any(covers(value, name) for value in condition.values)
            )
        else:
            is_remote = (condition.key == SOURCE) == is_inbound
            try:
                spans = [address_span(value) for value in condition.values if value[:1] != "@"]
            except OSError, ValueError:  # a mask with gaps, or an element with a comment
                return 0, self._all
            if not spans:
                sure, may = self._in_set(chain, "".join(condition.values), is_remote=is_remote)
            elif spans[0][0] != self._family.nft:
                return 0, 0
            else:
                sure, may = self._in_spans([value[1:] for value in spans], is_remote=is_remote)
        return (self._all & ~may, self._all & ~sure) if condition.negated else (sure, may)

    def _in_spans(self, spans: list[tuple[int, int]], *, is_remote: bool) -> _Result:
        if not is_remote:
            return self._match_own_address(
                lambda address: any(a <= int.from_bytes(address) <= b for a, b in spans)
            )
        if not self._remote_ints:
            if any(last - first + 1 == 1 << self._family.bits for first, last in spans):
                return self._all, self._all
            loopback = address_span("127.0.0.0/8" if self._family is Family.IPV4 else "::1")
            is_loopback = all(loopback[1] <= a and b <= loopback[2] for a, b in spans)
            return 0, 0 if is_loopback else self._all
        found = 0
        for first, last in spans:
            start, end = (
                bisect_left(self._remote_ints, first),
                bisect_right(self._remote_ints, last),
            )
            if start < end:
                found |= (1 << end) - (1 << start)
        return found, found

    def _in_set(self, chain: Chain, name: str, *, is_remote: bool) -> _Result:
        if (key := (chain, name, is_remote)) not in self._sets:
            keys = self._packed if is_remote else [a for each in self._own.values() for a in each]
            if not keys or (found := self._lookup(chain, name, keys)) is None:
                self._sets[key] = 0, self._all
            elif is_remote:
                hosts = _union(1 << at for at, each in enumerate(keys) if each in found)
                self._sets[key] = hosts, hosts
            else:
                self._sets[key] = self._match_own_address(found.__contains__)
        return self._sets[key]

    def _match_own_address(self, matches: Callable[[bytes], bool]) -> _Result:
        """Evaluate a condition on this host's address. A peer may use any of our addresses."""
        if not any(matches(address) for own in self._own.values() for address in own):
            return 0, 0
        sure = (
            hosts
            for name, hosts in self._by_interface.items()
            if (addresses := self._own.get(name)) and all(map(matches, addresses))
        )
        return _union(sure), self._all

    def _match_packet(self, chain: Chain, condition: Condition, packet: Packet) -> bool | None:
        """Return whether a condition holds; None if that is unknown."""
        holds: bool | None = None
        if condition.key in (SOURCE_PORT, DESTINATION_PORT):
            ports = packet.source_ports if condition.key == SOURCE_PORT else packet.ports
            holds = self._has_ports(chain, condition.values, ports)
        elif any(value[:1] == "@" for value in condition.values):
            return None
        elif condition.key == FLAGS:
            mask, wanted = (
                set(value.replace("|", " ").split()) - {"none"} for value in condition.values
            )
            flag = "syn" if packet.state == NEW else "ack"
            holds = mask & {flag} == wanted if mask | wanted <= _TCP_FLAGS else None
        elif condition.key == MARK:
            marks = {value.partition("/")[0].partition("-")[0] for value in condition.values}
            holds = not marks.isdisjoint(("0", "0x0"))
        elif condition.key in (L4_PROTOCOL, STATE):
            holds = (
                packet.state if condition.key == STATE else packet.protocol
            ) in condition.values
        elif condition.key == ADDRESS_TYPE:
            holds = ("local" if packet.is_inbound else "unicast") in condition.values
        elif condition.key == FRAME_TYPE:
            holds = "host" in condition.values or "unicast" in condition.values
        return None if holds is None else holds != condition.negated

    def _has_ports(self, chain: Chain, values: tuple[str, ...], ports: range) -> bool | None:
        if values and values[0][:1] == "@":
            found = self._lookup(chain, values[0], [ports[0].to_bytes(2)])
            if found is None or len(ports) > 1:
                return None
            return bool(found)
        try:
            spans = [(int(value.split("-")[0]), int(value.split("-")[-1])) for value in values]
        except ValueError:
            return None
        if any(first <= ports[0] and ports[-1] <= last for first, last in spans):
            return True
        return None if any(a <= ports[-1] and ports[0] <= b for a, b in spans) else False


def _can_be_altered(condition: Condition, packet: Packet) -> bool:
    """Return whether a rule that sets a mark, or exempts from conntrack, can change the result."""
    if condition.key == STATE:
        return (UNTRACKED in condition.values) != (packet.state in condition.values)
    return condition.key == MARK


class _Walk:
    """Traces one kind of packet through a base chain, for all hosts together.

    ``passed`` are the hosts whose packet may be accepted, and ``altered`` are the hosts whose
    packet a rule may change. ``refused`` has an entry for each rule that is certain to refuse the
    packets of some hosts if they reach it: the path to the rule, and those hosts.
    """

    def __init__(
        self,
        rules: Mapping[str, list[tuple[Rule, int, int]]],
        evaluate: Callable[[Rule, int, int], _Result],
    ) -> None:
        self._rules, self._evaluate = rules, evaluate
        self._walked: dict[tuple[str, int], tuple[int, int]] = {}
        self.passed = self.altered = 0
        self.refused: list[tuple[tuple[Rule, ...], int]] = []
        self.visited: dict[str, int] = {}

    def returns(self, name: str, hosts: int, path: tuple[Rule, ...]) -> int:
        """Walk a chain. Return the hosts whose packets may return to the calling chain."""
        if name not in self._rules or len(path) > DEPTH_MAX:
            self.passed |= hosts
            return 0
        self.visited[name] = self.visited.get(name, 0) | hosts
        if (name, hosts) in self._walked:
            back, last = self._walked[name, hosts]
            if last >= 0 and not back:  # Record the cached refusal again, with the current path.
                self.refused.append(((*path, self.refused[last][0][-1]), self.refused[last][1]))
            return back
        before = len(self.refused)
        back = self._walk(name, hosts, path)
        self._walked[name, hosts] = back, len(self.refused) - 1 if self.refused[before:] else -1
        return back

    def _walk(self, name: str, hosts: int, path: tuple[Rule, ...]) -> int:
        back = 0
        for rule, certain, possible in self._rules[name]:
            if not possible & hosts:
                continue
            sure, may = self._evaluate(rule, certain & hosts, possible & hosts)
            if not may:
                continue
            goes_on = 0
            self.altered |= may if rule.alters else 0
            if rule.refuses:
                self.refused += [((*path, rule), sure)] if sure else []
            elif rule.verdict == RETURN:
                back |= may
            elif rule.verdict == GOTO:
                back |= self.returns(rule.target, may, (*path, rule))
            elif rule.target:
                goes_on = self.returns(rule.target, may, (*path, rule))
            elif rule.verdict == ACCEPT:
                self.passed |= may
            else:
                self.passed |= may if rule.verdict else 0  # an unknown verdict may accept
                goes_on = may
            hosts = hosts & ~sure | goes_on
        return back | hosts


def _union(sets: Iterable[int]) -> int:
    found = 0
    for each in sets:
        found |= each
    return found


def _bits(hosts: int) -> Iterator[int]:
    while hosts:
        yield (hosts & -hosts).bit_length() - 1
        hosts &= hosts - 1
