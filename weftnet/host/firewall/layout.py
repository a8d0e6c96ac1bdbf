"""Assembles the node's nftables tables ``bridge``, ``ip`` and ``ip6`` for one bridge. Sans-IO.

Ref: docs/protocol/packet-filter.md#tables.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

import msgspec

from weftnet.base.ip import Family
from weftnet.host.firewall import (
    advertisements,
    isolation,
    multicast,
    port_security,
    ruleset,
)
from weftnet.host.firewall.network_sets import BRIDGE, LOCAL, Place, of_member, of_networks
from weftnet.host.firewall.network_spans import Isolation
from weftnet.host.firewall.ports import Port
from weftnet.host.firewall.ruleset import HostRules
from weftnet.linux.packet_filter.tables import Element, Table

_Placed = tuple[Place, Element]
Elements = Mapping[Place, frozenset[Element]]


class Layout:
    """Builds the tables. If only the containers have changed, it reuses the last rules."""

    def __init__(self, families: Sequence[Family] = tuple(Family)) -> None:
        self._families = families
        self._contents = Contents()
        self._inputs: tuple[HostRules, list[Family]] | None = None
        #: The tables for those inputs, without the elements that ``_contents`` computes.
        self._tables: list[Table] = []

    def tables(self, rules: HostRules) -> list[Table]:
        """Return the table of the family bridge, and then the table of each IP family."""
        elements = self._contents.elements(rules)
        divided = [at for at in Family if len(elements.get((at.nft, multicast.SUBNETS), ())) > 1]
        # Only port security for IPv6 has rules for each container.
        has_ipv6 = rules.has_prefix or elements.get((BRIDGE, port_security.WITH_IPV6))
        if not (rules.port_security and has_ipv6):
            rules = replace(rules, ports={})
        if self._inputs != (rules, divided):
            routed = (ruleset.table(rules, each) for each in self._families)
            self._inputs, self._tables = (rules, divided), [_bridge_table(rules, divided), *routed]
        return [_filled(each, elements) for each in self._tables]


def _bridge_table(rules: HostRules, divided: list[Family]) -> Table:
    """Return the rules for the bridge's ports, which only the family bridge can match."""
    table = Table(BRIDGE, rules.table) | advertisements.refuse_advertisements(rules)
    if rules.with_ipv6:
        table |= multicast.drop_echoes()
    table |= isolation.isolate(rules) | multicast.isolate(divided)
    return table | port_security.secure(rules) if rules.port_security else table


def _filled(table: Table, elements: Elements) -> Table:
    """Return ``table`` with those of ``elements`` for which it has a set."""
    sets = {
        name: (kind, elements.get((table.family, name), given))
        for name, (kind, given) in table.sets.items()
    }
    return msgspec.structs.replace(table, sets=sets)


class Contents:
    """Computes the elements of all sets, and reuses the results whose inputs have not changed."""

    def __init__(self) -> None:
        self._inputs: tuple[object, ...] = ()
        self._isolation: Isolation | None = None
        self._of_networks: Elements = {}
        self._ports: dict[str, tuple[Port, list[_Placed]]] = {}
        #: For each set, how many ports have each element.
        self._counts = defaultdict[Place, Counter[Element]](Counter)
        self._of_ports: dict[Place, frozenset[Element]] = {}

    def elements(self, rules: HostRules) -> Elements:
        """Return the elements for ``rules``, by the family of their table and their set's name."""
        isolation, has_local = rules.isolation, rules.no_masq_local or bool(rules.no_masq_cidrs)
        inputs = (rules.port_security, has_local, isolation, rules.anycast, rules.host_addresses)
        known = self._ports
        stale = {name for name, (port, _) in known.items() if rules.ports.get(name) is not port}
        stale = {name for name in stale if rules.ports.get(name) != known[name][0]}
        if self._inputs != inputs:
            stale.update(self._affected(isolation) if self._inputs[:2] == inputs[:2] else known)
            self._inputs, self._isolation = inputs, isolation
            self._of_networks = dict(of_networks(isolation, *inputs[3:]) if isolation else ())
        changes = [(each, -1) for name in stale for each in known.pop(name)[1]]
        for name in rules.ports.keys() - known.keys():
            known[name] = rules.ports[name], list(_of_port(rules, name, has_local=has_local))
            changes += ((each, 1) for each in known[name][1])
        for (place, element), step in changes:
            counts = self._counts[place]
            counts[element] += step
            if not counts[element]:
                del counts[element]
        self._of_ports |= {at: frozenset(self._counts[at]) for at in {at for (at, _), _ in changes}}
        return {**self._of_networks, **self._of_ports}

    def _affected(self, new: Isolation | None) -> Iterable[str]:
        """Return the ports whose own networks are not the same in ``new``."""
        old = self._isolation
        if old is None or new is None or (old.plan, old.subnets6) != (new.plan, new.subnets6):
            return self._ports
        changed = {subnet for subnet, _ in old.subnets.items() ^ new.subnets.items()}
        return [
            name
            for name, (port, _) in (self._ports.items() if changed else ())
            if changed & {one.subnet_of(each) for one in (old, new) for each in port.addresses}
        ]


def _of_port(rules: HostRules, name: str, *, has_local: bool) -> Iterator[_Placed]:
    port, isolation = rules.ports[name], rules.isolation
    bridged = [] if isolation is None else list(of_member(isolation, name, port))
    if isolation is None or isolation.open_addresses(port) or not port.addresses:
        bridged += multicast.elements_of(name, port)
        for each in port.addresses:
            yield (Family.of(each).nft, multicast.SUBNETS), str(each.network)
    if rules.port_security:
        bridged += port_security.elements_of(name, port)
    yield from (((BRIDGE, at), element) for at, element in bridged)
    if has_local:
        yield from (((Family.of(each).nft, LOCAL), str(each.ip)) for each in port.addresses)
