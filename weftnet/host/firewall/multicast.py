"""Bridge rules that confine multicast to its subnet, and keep it from returning to its sender.

Containers of different subnets share one Ethernet, so each would receive the multicast of all
subnets. Weave Net drops the multicast of other subnets inside every container. Here the node's
``bridge`` table does that, and only while more than one subnet is in use. A multicast packet leaves
by a container's port only if its source is in a subnet of that container.

There are two exceptions, which reach every container. One is IPv6 groups with link scope
(``ff02::/16``), whose senders use link-local addresses and so have no subnet. The other is IGMP
from 0.0.0.0, the address from which the snooping switches of a joined LAN send their queries.

Sans-IO. Ref: docs/protocol/packet-filter.md#bridged-frames.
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
#: Just before ebtables' filter table. br_netfilter takes over IP packets at priority -1 or 0,
#: depending on the kernel, so a chain with one of those priorities might never see them.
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
    """Return the commands that add the sets and chains to the new table ``where``.

    The result is empty while the containers use only one subnet in each family.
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
            rule = {"chain": hook, "comment": "IGMP queries of switches", "expr": _QUERIES}
            commands.append({"add": {"rule": where | rule}})
        for family in families:
            comment = f"{family} multicast of other subnets, {hook}"
            rule = {"chain": hook, "comment": comment, "expr": _rule(family)}
            commands.append({"add": {"rule": where | rule}})
    return commands


def drop_echoes(where: Command) -> list[Command]:
    """Return commands that keep IPv6 multicast from leaving by the port that it came from.

    Hairpin mode sends flooded frames back to their sender, and IPv6, unlike IPv4, accepts packets
    that have its own source address. nft cannot compare two interfaces directly. So the rule adds
    the pair (incoming port, incoming port) to a set, and then looks up (incoming port, outgoing
    port). A static set of all ports would need an update for every container.
    """
    # The set holds interface names. With indexes, a saved ruleset would fail to load once one of
    # those interfaces is gone.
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
