"""The node's nftables table of the bridge family, whose rules can match ports of a bridge.

Source of truth: docs/protocol/packet-filter.md#bridged-frames.
"""

from __future__ import annotations

from typing import Final

from weftnet.host.firewall import advertisements, multicast, port_security
from weftnet.host.firewall.ruleset import HostRules, empty_table
from weftnet.linux.packet_filter.nft import Command

FAMILY: Final = "bridge"


def replace_table(rules: HostRules) -> list[Command]:
    """Return one transaction that replaces the whole table."""
    where = {"family": FAMILY, "table": rules.table}
    return [
        *empty_table(FAMILY, rules.table),
        *advertisements.refuse_advertisements(where, rules),
        *multicast.isolate(where, rules.ports),
        *(multicast.drop_echoes(where) if rules.with_ipv6 else ()),
        *(port_security.secure(where, rules) if rules.port_security else ()),
    ]


def refill_table(old: list[Command], new: list[Command]) -> list[Command]:
    """Return a transaction from one result of :func:`replace_table` to another.

    It keeps the chains if both have the same. When a base chain goes, the kernel drops the packets
    in all netfilter queues of the namespace, such as the DNS responses that network policy reads.
    """
    if _added(old, "chain") != _added(new, "chain"):
        return new
    sets = ({key: each[key] for key in ("family", "table", "name")} for each in _added(old, "set"))
    return [
        {"flush": {"table": _added(old, "table")[0]}},
        *({"delete": {"set": each}} for each in sets),
        *(each for each in new if "add" in each),
    ]


def _added(commands: list[Command], kind: str) -> list[Command]:
    return [each["add"][kind] for each in commands if kind in each.get("add", ())]
