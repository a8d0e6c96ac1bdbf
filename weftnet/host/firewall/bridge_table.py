"""The node's nftables table of the bridge family, whose rules can match ports of a bridge.

Source of truth: docs/protocol/packet-filter.md#bridged-frames.
"""

from __future__ import annotations

from typing import Final

from weftnet.host.firewall import advertisements, isolation, multicast, port_security
from weftnet.host.firewall.ports import Ports
from weftnet.host.firewall.ruleset import HostRules, empty_table
from weftnet.linux.packet_filter.nft import Command

FAMILY: Final = "bridge"


def replace_table(rules: HostRules) -> list[Command]:
    """Return one transaction that replaces the whole table, with empty sets for networks."""
    where = {"family": FAMILY, "table": rules.table}
    return [
        *empty_table(FAMILY, rules.table),
        *advertisements.refuse_advertisements(where, rules),
        *(multicast.drop_echoes(where) if rules.with_ipv6 else ()),
        *isolation.isolate(where, rules),
        *for_ports(rules),
    ]


def for_ports(rules: HostRules) -> list[Command]:
    """Return the part of the table that depends on ports; usually there is none."""
    where = {"family": FAMILY, "table": rules.table}
    return [
        *multicast.isolate(where, _on_open_networks(rules)),
        *(port_security.secure(where, rules) if rules.port_security else ()),
    ]


def _on_open_networks(rules: HostRules) -> Ports:
    if (known := rules.isolation) is None:
        return rules.ports
    ports = rules.ports.items()
    return {name: port for name, port in ports if known.open_addresses(port) or not port.addresses}
