"""Bridge rules that keep multicast within its subnet. Without I/O.

Containers of different subnets share one Ethernet, so each would receive the multicast of all.
Weave Net drops the multicast of other subnets inside every container. Here one table of the
``bridge`` family does it, and only while more than one subnet is in use. A multicast packet leaves
by a container's port only if its source is in a subnet of that container.

Source of truth: docs/protocol/node.md#bridged-frames.
"""

from __future__ import annotations

from ipaddress import collapse_addresses
from typing import Final

from weftnet.host.firewall.ports import Ports
from weftnet.host.firewall.ruleset import MULTICAST, match, payload, prefix
from weftnet.linux.packet_filter.nft import Command

PORTS_SET: Final = "ports"
MEMBERS_SET: Final = "members"


def isolation_needed(ports: Ports) -> bool:
    """Return whether more than one subnet is in use."""
    return len({network for port in ports.values() for network in port.networks}) > 1


def isolate(where: Command, ports: Ports) -> list[Command]:
    """Return commands for sets and chains in the new table ``where`` (family and table).

    With a single subnet there are none.
    """
    if not isolation_needed(ports):
        return []
    names = sorted(ports)
    pairs = [
        {"concat": [name, prefix(network)]}
        for name in names
        # nested networks would overlap in the set
        for network in collapse_addresses(ports[name].networks)
    ]
    oifname = {"meta": {"key": "oifname"}}
    rule = [
        match(oifname, f"@{PORTS_SET}"),
        match(payload("ip", "daddr"), prefix(MULTICAST)),
        match({"concat": [oifname, payload("ip", "saddr")]}, f"@{MEMBERS_SET}", "!="),
        {"drop": None},
    ]
    commands: list[Command] = [
        {"add": {"set": where | {"name": PORTS_SET, "type": "ifname"}}},
        {"add": {"element": where | {"name": PORTS_SET, "elem": names}}},
        {
            "add": {
                "set": where
                | {"name": MEMBERS_SET, "type": ["ifname", "ipv4_addr"], "flags": ["interval"]}
            }
        },
    ]
    if pairs:
        commands.append({"add": {"element": where | {"name": MEMBERS_SET, "elem": pairs}}})
    for hook in ("forward", "output"):  # from other ports, from the host itself
        chain = {"name": hook, "type": "filter", "hook": hook, "prio": 0, "policy": "accept"}
        comment = f"multicast of other subnets, {hook}"
        commands += [
            {"add": {"chain": where | chain}},
            {"add": {"rule": where | {"chain": hook, "comment": comment, "expr": rule}}},
        ]
    return commands
