"""The node's nftables table of the bridge family, whose rules can match ports of a bridge.

Source of truth: docs/protocol/node.md#bridged-frames.
"""

from __future__ import annotations

from typing import Final

from weftnet.host.firewall import advertisements, multicast, port_security
from weftnet.host.firewall.ports import Ports
from weftnet.host.firewall.ruleset import HostRules
from weftnet.linux.packet_filter.nft import Command

FAMILY: Final = "bridge"


def replace_table(rules: HostRules, ports: Ports) -> list[Command]:
    """Return one transaction that replaces the whole table."""
    named = {"family": FAMILY, "name": rules.table}
    where = {"family": FAMILY, "table": rules.table}
    return [
        {"add": {"table": named}},
        {"delete": {"table": named}},
        {"add": {"table": named}},
        *advertisements.refuse_advertisements(where, rules),
        *multicast.isolate(where, ports),
        *(port_security.secure(where, ports) if rules.port_security else ()),
    ]
