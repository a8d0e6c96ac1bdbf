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
from collections.abc import Collection, Iterator
from typing import Final

from weftnet.base.ip import Family
from weftnet.host.firewall.expressions import (
    ACCEPT,
    IIFNAME,
    MULTICAST,
    OIFNAME,
    chain,
    match,
    payload,
    prefix,
)
from weftnet.host.firewall.ports import Port
from weftnet.linux.interface_names import HOST_PREFIX
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.tables import (
    EMPTY,
    PORT_BLOCKS,
    PORTS,
    Element,
    Set,
    SetOf,
    Table,
    name_in,
)

PORTS_SET: Final = "ports"
MEMBERS_SET: Final = "members"
#: The subnets that containers use. No table has this set; only its size matters.
SUBNETS: Final = "subnets"
_SENDERS_SET: Final = "multicast-senders"
_SENDERS_KEPT_S: Final = 60
#: Just before ebtables' filter table. br_netfilter takes over IP packets at priority -1 or 0,
#: depending on the kernel, so a chain with one of those priorities might never see them.
_PRIORITY: Final = -201
_BEYOND_LINK: Final = match({"&": [payload("ip6", "daddr"), "ff0f::"]}, "ff02::", "!=")
_QUERIES: Final = [
    match(payload("ip", "saddr"), "0.0.0.0"),
    match(payload("ip", "protocol"), socket.IPPROTO_IGMP),
    ACCEPT,
]


def isolate(families: Collection[Family]) -> Table:
    """Return the chains and empty sets for the families in which containers use several subnets."""
    if not families:
        return Table()
    sets: dict[str, Set] = {PORTS_SET: (PORTS, EMPTY)}
    sets |= {name_in(each, MEMBERS_SET): (PORT_BLOCKS[each], EMPTY) for each in families}
    chains = {}
    for hook in ("forward", "output"):  # from other ports, from the host itself
        rules = [(f"{each} multicast of other subnets, {hook}", _rule(each)) for each in families]
        if hook == "forward" and Family.IPV4 in families:
            rules.insert(0, ("IGMP queries of switches", _QUERIES))
        chains[hook] = chain(rules, hook, _PRIORITY)
    return Table(sets=sets, chains=chains)


def elements_of(name: str, port: Port) -> Iterator[tuple[str, Element]]:
    """Yield a port's elements, each with the name of its set."""
    yield PORTS_SET, name
    for family in Family:
        for each in port.networks(family):
            yield name_in(family, MEMBERS_SET), (name, str(each[0]), str(each[-1]))


def drop_echoes() -> Table:
    """Return the chain that keeps IPv6 multicast from leaving by the port that it came from.

    Hairpin mode sends flooded frames back to their sender, and IPv6, unlike IPv4, accepts packets
    that have its own source address. nft cannot compare two interfaces directly. So the rule adds
    the pair (incoming port, incoming port) to a set, and then looks up (incoming port, outgoing
    port). A static set of all ports would need an update for every container.
    """
    # The set holds interface names. With indexes, a saved ruleset would fail to load once one of
    # those interfaces is gone.
    pairs = SetOf(("ifname", "ifname"), timeout_s=_SENDERS_KEPT_S, size=0)
    statements = [
        match(payload("ip6", "daddr"), prefix(MULTICAST[Family.IPV6])),
        match(IIFNAME, f"{HOST_PREFIX}*"),
        {"set": {"op": "update", "elem": {"concat": [IIFNAME] * 2}, "set": f"@{_SENDERS_SET}"}},
        match({"concat": [IIFNAME, OIFNAME]}, f"@{_SENDERS_SET}"),
        {"drop": None},
    ]
    echoes = chain([("IPv6 multicast to its sender", statements)], "forward", _PRIORITY)
    return Table(sets={_SENDERS_SET: (pairs, EMPTY)}, chains={"echoes": echoes})


def _rule(family: Family) -> list[Command]:
    sender = {"concat": [OIFNAME, payload(family.nft, "saddr")]}
    return [
        match(OIFNAME, f"@{PORTS_SET}"),
        match(payload(family.nft, "daddr"), prefix(MULTICAST[family])),
        *([_BEYOND_LINK] if family is Family.IPV6 else []),
        match(sender, f"@{name_in(family, MEMBERS_SET)}", "!="),
        {"drop": None},
    ]
