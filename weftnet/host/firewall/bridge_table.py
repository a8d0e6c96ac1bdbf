"""Assembles the node's nftables table of the bridge family. Sans-IO.

Only rules of this family can match the individual ports of a bridge. The table combines the rules
of the modules ``advertisements``, ``multicast``, ``isolation`` and ``port_security``.

Ref: docs/protocol/packet-filter.md#bridged-frames.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Final

from weftnet.base.ip import Family, Network
from weftnet.host.firewall import advertisements, isolation, multicast, port_security
from weftnet.host.firewall.network_spans import Isolation
from weftnet.host.firewall.ports import Ports
from weftnet.host.firewall.ruleset import HostRules, empty_table
from weftnet.linux.packet_filter.nft import Command

FAMILY: Final = "bridge"


def replace_table(rules: HostRules) -> list[Command]:
    """Return one transaction that replaces the whole table; ``network_sets`` fills its sets."""
    where = {"family": FAMILY, "table": rules.table}
    return [
        *empty_table(FAMILY, rules.table),
        *advertisements.refuse_advertisements(where, rules),
        *(multicast.drop_echoes(where) if rules.with_ipv6 else ()),
        *isolation.isolate(where, rules),
        *for_ports(rules),
    ]


def for_ports(rules: HostRules) -> list[Command]:
    """Return the commands that depend on the containers' ports. Usually there are none."""
    where = {"family": FAMILY, "table": rules.table}
    return [
        *multicast.isolate(where, _on_open_networks(rules.ports, rules.isolation)),
        *(port_security.secure(where, rules) if rules.port_security else ()),
    ]


class PortRules:
    """Computes :func:`for_ports` incrementally. Usually only the changed ports are examined."""

    def __init__(self) -> None:
        self._ports: Ports = {}
        self._isolation: Isolation | None = None
        #: For each subnet, how many addresses the ports on open (not isolated) networks have in it.
        self._subnets = Counter[Network]()
        self._with_ipv6: set[str] = set()

    def of(self, rules: HostRules) -> list[Command]:
        """Return the part of the table that depends on ports."""
        if rules.isolation is not self._isolation:
            self._ports, self._isolation, self._subnets = {}, rules.isolation, Counter()
            self._with_ipv6.clear()
        for name in {name for name, _ in self._ports.items() ^ rules.ports.items()}:
            self._subnets.subtract(self._open_subnets(self._ports, name))
            self._subnets.update(self._open_subnets(rules.ports, name))
            self._with_ipv6.discard(name)
            if name in rules.ports and rules.ports[name].addresses_in(Family.IPV6):
                self._with_ipv6.add(name)
        self._ports, self._subnets = rules.ports, +self._subnets
        has_subnets = len(self._subnets) > len({each.version for each in self._subnets})
        secures_ipv6 = rules.port_security and (rules.has_prefix or self._with_ipv6)
        return for_ports(rules if has_subnets or secures_ipv6 else replace(rules, ports={}))

    def _open_subnets(self, ports: Ports, name: str) -> list[Network]:
        found = _on_open_networks({name: ports[name]} if name in ports else {}, self._isolation)
        return [each.network for port in found.values() for each in port.addresses]


def _on_open_networks(ports: Ports, known: Isolation | None) -> Ports:
    if known is None:
        return ports
    return {
        name: port
        for name, port in ports.items()
        if known.open_addresses(port) or not port.addresses
    }
