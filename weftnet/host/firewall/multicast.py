"""Bridge rules that keep multicast within its subnet, and from its sender. Without I/O.

Containers of different subnets share one Ethernet, so each would receive the multicast of all.
Weave Net drops the multicast of other subnets inside every container. Here one table of the
``bridge`` family does it, and only while more than one subnet is in use. A multicast packet leaves
by a container's port only if its source is in a subnet of that container. IPv6 groups with link
scope (``ff02::/16``) reach all, since their senders are link-local and have no subnet. So do the
router's IGMP queries, which come from 0.0.0.0.

Source of truth: docs/protocol/packet-filter.md#bridged-frames.
"""

from __future__ import annotations

import socket
from typing import Final

from weftnet.base.ip import Family
from weftnet.host.firewall.expressions import ACCEPT, address_type, match, payload, prefix
from weftnet.host.firewall.ports import Ports
from weftnet.host.firewall.ruleset import MULTICAST
from weftnet.linux.interface_names import HOST_PREFIX
from weftnet.linux.packet_filter.nft import Command

PORTS_SET: Final = "ports"
MEMBERS_SETS: Final = {Family.IPV4: "members", Family.IPV6: "members6"}
_SENDERS_SET: Final = "multicast-senders"
_SENDERS_KEPT_S: Final = 60
#: Just before ebtables' filter. br_netfilter takes IP packets at priority -1 or 0, depending on the
#: kernel, and chains of these priorities may never see them.
_PRIORITY: Final = -201
_IIFNAME: Final[Command] = {"meta": {"key": "iifname"}}
_OIFNAME: Final[Command] = {"meta": {"key": "oifname"}}
_BEYOND_LINK: Final = match({"&": [payload("ip6", "daddr"), "ff0f::"]}, "ff02::", "!=")
_QUERIES: Final = [
    match(payload("ip", "saddr"), "0.0.0.0"),
    match(payload("ip", "protocol"), socket.IPPROTO_IGMP),
    ACCEPT,
]


def isolate(where: Command, ports: Ports) -> list[Command]:
    """Return commands for sets and chains in the new table ``where`` (family and table).

    While each family has a single subnet there are none.
    """
    families = [each for each in Family if _has_subnets(ports, each)]
    if not families:
        return []
    commands: list[Command] = [
        {"add": {"set": where | {"name": PORTS_SET, "type": "ifname"}}},
        {"add": {"element": where | {"name": PORTS_SET, "elem": sorted(ports)}}},
    ]
    for family in families:
        pairs = [
            {"concat": [name, prefix(network)]}
            for name in sorted(ports)
            for network in ports[name].networks(family)
        ]
        members = where | {"name": MEMBERS_SETS[family]}
        kind = {"type": ["ifname", address_type(family)], "flags": ["interval"]}
        commands += [
            {"add": {"set": members | kind}},
            {"add": {"element": members | {"elem": pairs}}},
        ]
    for hook in ("forward", "output"):  # from other ports, from the host itself
        commands.append({"add": {"chain": where | _chain(hook, hook)}})
        if hook == "forward" and Family.IPV4 in families:
            rule = {"chain": hook, "comment": "IGMP queries of the router", "expr": _QUERIES}
            commands.append({"add": {"rule": where | rule}})
        for family in families:
            comment = f"{family} multicast of other subnets, {hook}"
            rule = {"chain": hook, "comment": comment, "expr": _rule(family)}
            commands.append({"add": {"rule": where | rule}})
    return commands


def drop_echoes(where: Command) -> list[Command]:
    """Return commands that keep IPv6 multicast from leaving by the port that it came from.

    Hairpin mode reflects flooded frames, and IPv6, unlike IPv4, accepts packets with its own
    source. nft cannot compare two interfaces, so the rule records each sender's port as a pair with
    itself. A set of all ports would change the table with every container.
    """
    # by name: a saved ruleset with interface indexes does not load while the interfaces are absent
    pairs = {"type": ["ifname"] * 2, "flags": ["timeout"], "timeout": _SENDERS_KEPT_S}
    chain = _chain("echoes", "forward")
    statements = [
        match(payload("ip6", "daddr"), prefix(MULTICAST[Family.IPV6])),
        match(_IIFNAME, f"{HOST_PREFIX}*"),
        {"set": {"op": "update", "elem": {"concat": [_IIFNAME] * 2}, "set": f"@{_SENDERS_SET}"}},
        match({"concat": [_IIFNAME, _OIFNAME]}, f"@{_SENDERS_SET}"),
        {"drop": None},
    ]
    rule = {"chain": chain["name"], "comment": "IPv6 multicast to its sender", "expr": statements}
    return [
        {"add": {"set": where | {"name": _SENDERS_SET} | pairs}},
        {"add": {"chain": where | chain}},
        {"add": {"rule": where | rule}},
    ]


def _chain(name: str, hook: str) -> Command:
    return {"name": name, "type": "filter", "hook": hook, "prio": _PRIORITY, "policy": "accept"}


def _has_subnets(ports: Ports, family: Family) -> bool:
    return len({each.network for port in ports.values() for each in port.addresses_in(family)}) > 1


def _rule(family: Family) -> list[Command]:
    sender = {"concat": [_OIFNAME, payload(family.nft, "saddr")]}
    return [
        match(_OIFNAME, f"@{PORTS_SET}"),
        match(payload(family.nft, "daddr"), prefix(MULTICAST[family])),
        *([_BEYOND_LINK] if family is Family.IPV6 else []),
        match(sender, f"@{MEMBERS_SETS[family]}", "!="),
        {"drop": None},
    ]
