"""Assembles the node's nftables tables ``bridge``, ``ip`` and ``ip6`` for one bridge. Sans-IO.

Ref: docs/protocol/packet-filter.md#tables.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from weftnet.base.ip import Family
from weftnet.host.firewall import (
    advertisements,
    isolation,
    multicast,
    port_security,
    port_sets,
    ruleset,
)
from weftnet.host.firewall.network_sets import Contents, filled
from weftnet.host.firewall.ruleset import HostRules
from weftnet.linux.packet_filter.tables import Table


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
        has_ipv6 = rules.has_prefix or elements.get((ruleset.BRIDGE, port_sets.WITH_IPV6))
        if not (rules.port_security and has_ipv6):
            rules = replace(rules, ports={})
        if self._inputs != (rules, divided):
            routed = (ruleset.table(rules, each) for each in self._families)
            self._inputs, self._tables = (rules, divided), [_bridge_table(rules, divided), *routed]
        return [filled(each, elements) for each in self._tables]


def _bridge_table(rules: HostRules, divided: list[Family]) -> Table:
    """Return the rules for the bridge's ports, which only the family bridge can match."""
    table = Table(ruleset.BRIDGE, rules.table) | advertisements.refuse_advertisements(rules)
    if rules.with_ipv6:
        table |= multicast.drop_echoes()
    table |= isolation.isolate(rules) | multicast.isolate(divided)
    return table | port_security.secure(rules) if rules.port_security else table
