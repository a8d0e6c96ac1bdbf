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
from typing import Any, Final

from weftnet.host.firewall.expressions import match, transport_bytes
from weftnet.host.firewall.ruleset import HostRules
from weftnet.host.joined_bridges import THEIR_END
from weftnet.linux.packet_filter.nft import Command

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


def refuse_advertisements(where: Command, rules: HostRules) -> list[Command]:
    """Return the commands that add the sets and chains to the new table ``where``."""
    into, out_of = {"meta": {"key": "iifname"}}, {"meta": {"key": "oifname"}}
    commands: list[Command] = []
    to_host = [("the network", [match(into, _PORTS)])]
    if rules.unmanaged_ports:
        commands += _name_set(where, UNMANAGED_SET, rules.unmanaged_ports)
        to_host += _match_ports("its other ports", into, UNMANAGED_SET, rules.unmanaged_ports)
    commands += _chain(where, TO_HOST, "input", to_host)
    to_uplinks: list[tuple[str, list[Command]]] = []
    if rules.uplinks:
        commands += _name_set(where, UPLINKS_SET, rules.uplinks)
        to_uplinks += _match_ports(
            "the network, by its uplinks", out_of, UPLINKS_SET, rules.uplinks
        )
    if rules.joined:
        crossing = [match(into, f"{THEIR_END}*"), *(match(out_of, each, "!=") for each in _GUESTS)]
        to_uplinks.append(("the network, by joined bridges", crossing))
    if to_uplinks:
        commands += _chain(where, TO_UPLINKS, "forward", to_uplinks)
    return commands


def _chain(
    where: Command, name: str, hook: str, sources: Iterable[tuple[str, list[Command]]]
) -> list[Command]:
    hooked = {"type": "filter", "hook": hook, "prio": _PRIORITY, "policy": "accept"}
    commands: list[Command] = [{"add": {"chain": where | {"name": name} | hooked}}]
    for source, ports in sources:
        for protocol, types in _MESSAGES.items():
            expression: list[Any] = [*ports, *_is_message(protocol, types)]
            comment = f"{_NAMES[protocol]} from {source}"
            rule = where | {"chain": name, "comment": comment, "expr": expression}
            commands.append({"add": {"rule": rule}})
    return commands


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


def _name_set(where: Command, name: str, elements: Iterable[str]) -> list[Command]:
    commands = [{"add": {"set": where | {"name": name, "type": "ifname"}}}]
    if literal := sorted(filter(_LITERAL.fullmatch, elements)):
        commands.append({"add": {"element": where | {"name": name, "elem": literal}}})
    return commands
