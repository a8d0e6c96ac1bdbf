"""Bridge rules that keep containers from changing the routes of a host. Sans-IO.

IPv6 router advertisements, and ICMP redirects of both families, change the routes and addresses of
a host that accepts them. Containers may exchange such messages among themselves. The rules drop a
message that arrives on a bridge port of the overlay, and goes either to the host itself or to an
uplink, which is a port that leads to other hosts. This also applies on bridges that are joined to
the overlay. Advertisements from the host's real routers arrive on other ports and are not affected.

The rules must also match frames with a VLAN tag, which the kernel has removed before the rules run.
They therefore match the ICMP type as a raw byte. For a named ICMP field, nft would add a check of
the EtherType that assumes the tag is still in place.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Iterable, Iterator
from typing import Final

from weftnet.host.firewall.expressions import chain, match, transport_bytes
from weftnet.host.firewall.ruleset import HostRules
from weftnet.host.joined_bridges import THEIR_END
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.tables import PORTS, Chain, Set, Table

UNMANAGED_SET: Final = "foreign-ports"
UPLINKS_SET: Final = "uplinks"
TO_HOST: Final = "to-host"
TO_UPLINKS: Final = "to-uplinks"
_PRIORITY: Final = -250
_PORTS: Final = "vethwe*"
#: Usual names of a joined bridge's ports that lead to containers and virtual machines.
_GUESTS: Final = ("veth*", "vnet*", "tap*")
#: Matches the start of an interface name, up to the first character that nft would interpret
#: specially or could not list again.
_LITERAL: Final = re.compile(r'(?!@)[^*\\"\ufffd]*|')
#: Protocol → types of its messages that change routes.
_MESSAGES: Final[dict[int, list[int]]] = {
    socket.IPPROTO_ICMPV6: [134, 137],
    socket.IPPROTO_ICMP: [5],
}
_NAMES: Final[dict[int, str]] = {
    socket.IPPROTO_ICMPV6: "router advertisements and redirects",
    socket.IPPROTO_ICMP: "redirects of IPv4",
}


def refuse_advertisements(rules: HostRules) -> Table:
    """Return the sets and chains for the table of the family bridge."""
    into, out_of = {"meta": {"key": "iifname"}}, {"meta": {"key": "oifname"}}
    sets: dict[str, Set] = {}
    to_host = [("the network", [match(into, _PORTS)])]
    if rules.unmanaged_ports:
        sets[UNMANAGED_SET] = _name_set(rules.unmanaged_ports)
        to_host += _match_ports("its other ports", into, UNMANAGED_SET, rules.unmanaged_ports)
    chains = {TO_HOST: _chain("input", to_host)}
    to_uplinks: list[tuple[str, list[Command]]] = []
    if rules.uplinks:
        sets[UPLINKS_SET] = _name_set(rules.uplinks)
        to_uplinks += _match_ports(
            "the network, by its uplinks", out_of, UPLINKS_SET, rules.uplinks
        )
    if rules.joined:
        crossing = [match(into, f"{THEIR_END}*"), *(match(out_of, each, "!=") for each in _GUESTS)]
        to_uplinks.append(("the network, by joined bridges", crossing))
    if to_uplinks:
        chains[TO_UPLINKS] = _chain("forward", to_uplinks)
    return Table(sets=sets, chains=chains)


def _chain(hook: str, sources: Iterable[tuple[str, list[Command]]]) -> Chain:
    rules = (
        (f"{_NAMES[protocol]} from {source}", [*ports, *_is_message(protocol, types)])
        for source, ports in sources
        for protocol, types in _MESSAGES.items()
    )
    return chain(rules, hook, _PRIORITY)


def _is_message(protocol: int, types: list[int]) -> list[Command]:
    return [
        match({"meta": {"key": "l4proto"}}, protocol),
        match(transport_bytes(0, 1), {"set": types}),
        {"counter": None},
        {"drop": None},
    ]


def _match_ports(
    source: str, port: Command, set_name: str, names: Iterable[str]
) -> Iterator[tuple[str, list[Command]]]:
    """Yield a label and the conditions for each rule that is needed to match the ports ``names``.

    Most ports are matched by the set. A name that nft cannot express is matched by its prefix.
    """
    yield source, [match(port, f"@{set_name}")]
    starts = {_LITERAL.findall(name)[0] for name in names if not _LITERAL.fullmatch(name)}
    for start in sorted(starts):
        yield f"{source}, {start}*", [match(port, f"{start}*")] if start else []


def _name_set(names: Iterable[str]) -> Set:
    return PORTS, frozenset(filter(_LITERAL.fullmatch, names))
