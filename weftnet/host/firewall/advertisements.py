"""Bridge rules that keep containers from changing the routes of a host. Without I/O.

IPv6 router advertisements, and redirects of IPv6 and IPv4, change routes and addresses of hosts
that accept them. Containers may exchange such messages among themselves. The rules drop them if
they go from any port of the network, on any bridge, to the host itself or to uplinks, which lead to
other hosts. Advertisements of the host's own routers arrive by other ports and pass.

The rules also apply to frames with a VLAN tag, which the kernel has removed by then. They match the
message's type as a plain byte, since nft would otherwise compare the EtherType as if the tag were
still in place.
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
#: The start of a name, as far as nft takes it literally and can list it.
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
    """Return commands for sets and chains in the new table ``where`` (family and table)."""
    into, out_of = {"meta": {"key": "iifname"}}, {"meta": {"key": "oifname"}}
    commands: list[Command] = []
    to_host = [("the network", [match(into, _PORTS)])]
    if rules.unmanaged_ports:
        commands += _names(where, UNMANAGED_SET, rules.unmanaged_ports)
        to_host += _among("its other ports", into, UNMANAGED_SET, rules.unmanaged_ports)
    commands += _chain(where, TO_HOST, "input", to_host)
    to_uplinks: list[tuple[str, list[Command]]] = []
    if rules.uplinks:
        commands += _names(where, UPLINKS_SET, rules.uplinks)
        to_uplinks += _among("the network, by its uplinks", out_of, UPLINKS_SET, rules.uplinks)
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


def _among(
    source: str, port: Command, set_name: str, names: Iterable[str]
) -> Iterator[tuple[str, list[Command]]]:
    """Yield the conditions for some ports. A name that nft cannot spell is matched by its start."""
    yield source, [match(port, f"@{set_name}")]
    starts = {_LITERAL.findall(name)[0] for name in names if not _LITERAL.fullmatch(name)}
    for start in sorted(starts):
        yield f"{source}, {start}*", [match(port, f"{start}*")] if start else []


def _names(where: Command, name: str, elements: Iterable[str]) -> list[Command]:
    commands = [{"add": {"set": where | {"name": name, "type": "ifname"}}}]
    if literal := sorted(filter(_LITERAL.fullmatch, elements)):
        commands.append({"add": {"element": where | {"name": name, "elem": literal}}})
    return commands
