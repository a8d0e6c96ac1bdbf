"""Searches another program's table for a rule that the flow cache would break. Sans-IO.

The flow cache sends only some packets of a flow through the packet filter, and assumes the same
result for all others. That assumption is wrong for a *per-packet rule*, such as a rate limit. Such
a rule counts if cached packets may reach it, and may still be accepted after it. A flow that is
dropped anyway is never cached, so the usual log rule at the end of a chain does not count.

A condition that cannot be evaluated may be true or false, and the search follows both cases.

Ref: docs/reference/host.md#rules-and-the-flow-cache.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final

import msgspec

from weftnet.base.ip import Family
from weftnet.host.firewall import chain_rules as rules
from weftnet.host.firewall.chain_analysis import BRIDGE, DEPTH_MAX, FORWARD, Chain
from weftnet.host.firewall.chain_flows import ESTABLISHED, NEW, Match, address_span, covers
from weftnet.host.firewall.chain_rules import Condition, Rule, Table

#: Conditions that pick some packets by their rate or by chance. They do no harm if these packets
#: are only logged or counted.
_SAMPLERS: Final = ("hashlimit", "limit", "meta random", "numgen", "statistic")
_LOGGERS: Final = ("AUDIT", "LOG", "NFLOG", "TRACE", "log", "meta nftrace", "nflog")
#: A single name, number or port range. Sets, masks and elements with attributes do not match.
_PLAIN: Final = re.compile(r"(?!0x)[^@*\s]\S*")
#: A chain's name, and the name of a per-packet statement in that chain.
Finding = tuple[str, str]


class Traffic(msgspec.Struct, frozen=True):
    """What the flow cache forwards in one family: flows on ``bridge``, and VXLAN datagrams."""

    bridge: str
    vxlan_port: int
    family: Family


class _Packets(msgspec.Struct, frozen=True):
    """A class of cached packets at one hook. ``known`` has their values by the conditions' keys."""

    family: Family
    known: dict[str, str]

    def match(self, conditions: Iterable[Condition]) -> Match:
        """Return NONE, PERHAPS or ALL."""
        found = Match.ALL
        for part in (part for each in conditions for part in each.parts or (each,)):
            if (holds := self._holds(part)) is False:
                return Match.NONE
            found = found if holds else Match.PERHAPS
        return found

    def _holds(self, part: Condition) -> bool | None:
        if part.key in (rules.SOURCE, rules.DESTINATION):
            with suppress(OSError, ValueError, IndexError):
                return None if address_span(part.values[0])[0] == self.family.nft else False
        if (ours := self.known.get(part.key)) is None:
            return None
        holds: bool | None = None
        if part.key == rules.FLAGS:
            mask, wanted = (set(re.findall("[a-z]+", each)) - {"none"} for each in part.values)
            results = {mask & flags == wanted for flags in ({"ack"}, {"ack", "psh"})}
            holds = results.pop() if len(results) == 1 else None
        elif all(map(_PLAIN.fullmatch, part.values)):
            equal = {_is_equal(part.key, each, ours) for each in part.values}
            holds = True if True in equal else None if None in equal else False
        return None if holds is None else holds != part.negated


def _is_equal(key: str, value: str, ours: str) -> bool | None:
    if span := re.fullmatch(r"([0-9]{1,5})-([0-9]{1,5})", value):
        return int(span[1]) <= int(ours) <= int(span[2]) if key == rules.DESTINATION_PORT else None
    if key in (rules.STATE, rules.FRAME_TYPE) and value in ("dnat", "snat", "host", "other"):
        return None
    return covers(value, ours)


def _classes(chain: Chain, traffic: Traffic) -> Iterator[dict[str, str]]:
    """Yield the known values of each class of cached packets that passes a base chain."""
    known = {rules.PROTOCOL: traffic.family.nft, rules.EXTRA_HEADER: "no", rules.FLAGS: "ack"}
    if chain.family in (BRIDGE, "netdev") or chain.hook == "ingress":
        yield from (known | {rules.L4_PROTOCOL: each} for each in ("tcp", "udp"))
        return
    known[rules.FRAME_TYPE] = "unicast"
    is_tracked = not (chain.is_before_conntrack and chain.hook in ("prerouting", "output"))
    sides = {"prerouting": [rules.IN], FORWARD: [rules.IN, rules.OUT], "postrouting": [rules.OUT]}
    if chain.hook in sides:
        flow = known | dict.fromkeys(sides[chain.hook], traffic.bridge)
        flow |= {rules.STATE: ESTABLISHED} if is_tracked else {}
        yield from (flow | {rules.L4_PROTOCOL: each} for each in ("tcp", "udp"))
    if chain.hook != FORWARD:
        vxlan = known | {rules.L4_PROTOCOL: "udp", rules.DESTINATION_PORT: str(traffic.vxlan_port)}
        # VXLAN datagrams get no replies, so their state usually stays "new".
        for state in (NEW, ESTABLISHED, "untracked"):
            yield vxlan | {rules.STATE: state} if is_tracked else vxlan


def search(
    chains: Iterable[Chain], table: Table, traffic: Traffic, in_set: Callable[[str], str]
) -> Finding | None:
    """Return a per-packet rule that cached packets reach from these base chains, or None.

    ``in_set`` returns the name of a per-packet statement in the named set's elements, or "".
    """
    if not any(rule.per_packet for rule in table):
        return None
    for chain in chains:
        for known in _classes(chain, traffic):
            outcome = _Walk(table, _Packets(traffic.family, known), in_set).enter(chain.name)
            drops = table.policies.get(chain.name) == rules.DROP
            if found := outcome.before_accept or (None if drops else outcome.before_return):
                return found
    return None


class _Outcome(msgspec.Struct):
    """The possible fates of a packet in a chain: it may be accepted, or return to the caller.

    ``before_accept`` and ``before_return`` each hold a per-packet rule on a path to that fate.
    """

    accepts: bool = False
    returns: bool = False
    #: True if the chain may do more to the packet than count and log it.
    acts: bool = False
    before_accept: Finding | None = None
    before_return: Finding | None = None

    def accept(self, finding: Finding | None) -> None:
        self.accepts, self.before_accept = True, self.before_accept or finding

    def leave(self, finding: Finding | None) -> None:
        self.returns, self.before_return = True, self.before_return or finding


class _Walk:
    """The paths of one class of packets through a table."""

    def __init__(self, table: Table, packets: _Packets, in_set: Callable[[str], str]) -> None:
        self._table, self._packets, self._in_set = table, packets, in_set
        self._outcomes: dict[tuple[str, bool], _Outcome] = {}

    def enter(self, chain: str, depth: int = 0, *, is_sampled: bool = False) -> _Outcome:
        """Return the outcome of a chain. With ``is_sampled``, only some packets reach the chain."""
        key = chain, is_sampled
        if key not in self._outcomes:
            if depth > DEPTH_MAX:
                return _Outcome(accepts=True, before_accept=(chain, "too many jumps"))
            self._outcomes[key] = _Outcome(returns=True)  # A named map may seem to form a loop.
            self._outcomes[key] = self._follow(chain, depth, is_sampled=is_sampled)
        return self._outcomes[key]

    def _follow(self, chain: str, depth: int, *, is_sampled: bool) -> _Outcome:
        outcome = _Outcome()
        passed: Finding | None = None
        for rule in self._table.chains.get(chain, ()):
            sampler = logger = None
            for name, conditions in self._reached(rule):
                if name in _SAMPLERS:
                    sampler = chain, name
                elif name not in _LOGGERS:
                    passed = passed or (chain, name)
                elif not (is_sampled or sampler):
                    # Packets that fail a later condition are logged too, and go on.
                    logger = chain, name
                    passed = passed or (None if conditions == rule.conditions else logger)
            if not (match := self._packets.match(rule.conditions)):
                continue
            called = self._apply(rule, depth + 1, is_sampled=is_sampled or bool(sampler))
            outcome.acts |= called.acts
            leaves = rule.verdict in (rules.RETURN, rules.GOTO)
            passed = passed or (sampler if called.acts or leaves else None)
            if called.accepts:
                outcome.accept(passed or logger or called.before_accept)
            if called.returns and leaves:
                outcome.leave(passed or logger or called.before_return)
            elif called.returns:
                passed = passed or logger or called.before_return
                continue
            if match is Match.ALL:
                return outcome
        outcome.leave(passed)
        return outcome

    def _reached(self, rule: Rule) -> Iterator[rules.Statement]:
        for name, conditions in rule.per_packet:
            if not self._packets.match(conditions):
                continue
            if found := self._in_set(name[1:]) if name.startswith("@") else name:
                yield found, conditions

    def _apply(self, rule: Rule, depth: int, *, is_sampled: bool) -> _Outcome:
        """Return the outcome of a rule's verdict."""
        if rule.target:
            return self.enter(rule.target, depth, is_sampled=is_sampled)
        if rule.verdict in (rules.LOG, rules.RETURN):
            return _Outcome(returns=True)
        is_final = rule.refuses or rule.verdict == rules.ACCEPT
        outcome = _Outcome(accepts=not rule.refuses, returns=not is_final, acts=True)
        # The elements of a named verdict map are not read, so it may lead to any regular chain.
        for name, policy in self._table.policies.items() if rule.verdict == rules.JUMP else ():
            if not policy:
                called = self.enter(name, depth, is_sampled=is_sampled)
                outcome.accept(called.before_accept or called.before_return)
        return outcome
