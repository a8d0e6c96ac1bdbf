"""Statements and expressions of nftables rules, in the form of ``man 5 libnftables-json``."""

from __future__ import annotations

import socket
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Network, IPv6Network
from typing import Any, Final

from weftnet.base.ip import Address, Family, Network
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.tables import Chain

#: The comment and the statements of a rule.
Rule = tuple[str, list[Any]]
Rules = Iterator[Rule]

IIFNAME: Final[Command] = {"meta": {"key": "iifname"}}
OIFNAME: Final[Command] = {"meta": {"key": "oifname"}}
MULTICAST: Final[dict[Family, Network]] = {
    Family.IPV4: IPv4Network("224.0.0.0/4"),
    Family.IPV6: IPv6Network("ff00::/8"),
}
ACCEPT: Final[Command] = {"accept": None}
DROP: Final[Command] = {"drop": None}
RETURN: Final[Command] = {"return": None}
NOTRACK: Final[Command] = {"notrack": None}
MASQUERADE: Final[Command] = {"masquerade": {"flags": "fully-random"}}
PACKET_MARK: Final[Command] = {"meta": {"key": "mark"}}


def chain(rules: Iterable[Rule], hook: str = "", priority: int = 0, kind: str = "filter") -> Chain:
    """Return a chain of rules, each given as comment and statements. A base chain has a hook."""
    hooked = {"type": kind, "hook": hook, "prio": priority, "policy": "accept"} if hook else None
    return Chain(tuple({"comment": comment, "expr": each} for comment, each in rules), hooked)


def goto(name: str) -> Command:
    """Return the verdict that continues in another chain, and does not come back."""
    return {"goto": {"target": name}}


def jump(name: str) -> Command:
    """Return the verdict that calls another chain."""
    return {"jump": {"target": name}}


def match(left: Any, right: Any, op: str = "==") -> Command:
    """Return a match statement."""
    return {"match": {"op": op, "left": left, "right": right}}


def payload(protocol: str, name: str) -> Command:
    """Return an expression for a header field."""
    return {"payload": {"protocol": protocol, "field": name}}


def transport_bytes(offset: int, length: int) -> Command:
    """Return an expression for bytes from the start of the transport header on."""
    return {"payload": {"base": "th", "offset": 8 * offset, "len": 8 * length}}


def saddr(network: Network, op: str = "==") -> Command:
    """Return a match of the source address."""
    return match(payload(Family.of(network).nft, "saddr"), prefix(network), op)


def daddr(to: Address | Network, op: str = "==") -> Command:
    """Return a match of the destination address."""
    right = prefix(to) if isinstance(to, Network) else str(to)
    return match(payload(Family.of(to).nft, "daddr"), right, op)


def dport(protocol: str, right: Any) -> Command:
    """Return a match of the destination port."""
    return match(payload(protocol, "dport"), right)


def meta(key: str, right: Any, op: str = "==") -> Command:
    """Return a match of a packet's metadata."""
    return match({"meta": {"key": key}}, right, op)


def prefix(network: Network) -> Any:
    """Return a network as an expression; a single address has no prefix length in nft."""
    address = str(network.network_address)
    if network.prefixlen == network.max_prefixlen:
        return address
    return {"prefix": {"addr": address, "len": network.prefixlen}}


#: Rules give protocols by number: nft finds names in /etc/protocols, which a minimal host lacks.
TCP_OR_UDP: Final = meta("l4proto", {"set": [socket.IPPROTO_TCP, socket.IPPROTO_UDP]})
_STATE, _STATUS = {"ct": {"key": "state"}}, {"ct": {"key": "status"}}
REPLY: Final = match({"ct": {"key": "direction"}}, "reply")
ESTABLISHED: Final = match(_STATE, ["established", "related"], "in")
#: NAT skips a packet that conntrack calls invalid, such as a FIN after the entry has expired.
INVALID: Final = match(_STATE, "invalid", "in")
NO_FLOW: Final = match(_STATE, ["invalid", "untracked"], "in")
DNATED: Final = match(_STATUS, "dnat", "in")
NOT_DNATED: Final = match({"&": [_STATUS, "dnat"]}, 0)
TO_HOST: Final = match({"fib": {"result": "type", "flags": ["daddr"]}}, "local")
NOT_TO_HOST: Final[Command] = {"match": TO_HOST["match"] | {"op": "!="}}
#: Conditions that match bridged packets at the postrouting hook. A bridged packet has no incoming
#: interface, unlike a routed one. It has a link-layer header, unlike the host's own packets, for
#: which loading that header fails. Packets with a translated destination (DNAT) do not match.
BRIDGED: Final = [
    meta("iif", 0),
    match({"payload": {"base": "ll", "offset": 0, "len": 48}}, 0, "!="),
    NOT_DNATED,
]
