"""Builder of the nftables table of the bridge family, as a node installs it."""

from __future__ import annotations

from weftnet.host.firewall import bridge_table, network_sets
from weftnet.host.firewall.ruleset import HostRules
from weftnet.linux.packet_filter.nft import Command


def filled_table(rules: HostRules) -> list[Command]:
    """Return the transaction that replaces the table, with the elements of its sets."""
    inputs = rules.isolation, rules.anycast, rules.host_addresses, rules.ports
    elements = network_sets.Contents().elements(*inputs, port_security=rules.port_security)
    filling = network_sets.fill_sets(bridge_table.FAMILY, rules.table, elements)
    return bridge_table.replace_table(rules) + filling
