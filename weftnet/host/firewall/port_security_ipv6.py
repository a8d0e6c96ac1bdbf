"""The IPv6 rules of port security, which also cover neighbour discovery. Sans-IO.

A container may send from its own addresses, and from the link-local address derived from its MAC.
From ``::`` it may send only solicitations and MLD reports. In neighbour discovery it may advertise
only its own addresses and its own MAC. It may not send router advertisements or redirects.

The rules accept only the packets that they can parse. So they drop neighbour discovery that is
fragmented or comes behind extension headers. They also drop a first fragment that ends before its
transport header (RFC 7112).

nft 1.0.6 has no field names for the target of an advertisement or for the MAC in an option. These
fields are therefore compared as raw bytes, with one rule for each allowed value. A set would load
faster, but nft 1.0.2 cannot create a set with raw bytes in its key, and aborts when it lists such a
set that a newer nft has created.

Ref: RFC 4861 §4 (messages), RFC 6980 (fragments), RFC 7527 §4 (nonce).
"""

from __future__ import annotations

import socket
from ipaddress import IPv6Address
from typing import Final

from weftnet.base.ip import Address, Family
from weftnet.host.firewall.drops import REFUSE
from weftnet.host.firewall.expressions import (
    ACCEPT,
    IIFNAME,
    Rule,
    Rules,
    goto,
    match,
    payload,
    transport_bytes,
)
from weftnet.host.firewall.ports import Port, Ports
from weftnet.linux.packet_filter.nft import Command

ADDRESSES_SET: Final = "own-addresses6"
_PACKETS, _DISCOVERY, _OPTIONS, _TARGETS = "ipv6", "discovery", "own-options", "own-targets"
_IS_IPV6: Final = match({"meta": {"key": "protocol"}}, "ip6")
#: The last rule of the base chain.
ENTRY: Final[Rule] = ("IPv6", [_IS_IPV6, goto(_PACKETS)])

_ROUTER_SOLICITATION, _SOLICITATION, _ADVERTISEMENT, _REDIRECT = 133, 135, 136, 137
_MLD_REPORTS: Final = (131, 132, 143)
#: Lengths in bytes: of a router solicitation without options, of a neighbour solicitation or
#: advertisement without options, and of one option.
_ROUTER_LEN, _NEIGHBOUR_LEN, _OPTION_LEN = 8, 24, 8
_TYPE: Final = transport_bytes(0, 1)
_TARGET: Final = transport_bytes(8, 16)
_OPTION_TYPE: Final = transport_bytes(_NEIGHBOUR_LEN, 1)
_OPTION_MAC: Final = transport_bytes(_NEIGHBOUR_LEN + 2, 6)
_NONCE: Final = 14
_L4PROTO: Final[Command] = {"meta": {"key": "l4proto"}}


def own_addresses(port: Port) -> list[Address]:
    """List the IPv6 addresses that a container may use; the link-local one is that of RFC 4291."""
    mac = _octets(port)
    identifier = bytes([mac[0] ^ 2]) + mac[1:3] + b"\xff\xfe" + mac[3:]
    link_local = IPv6Address(b"\xfe\x80" + bytes(6) + identifier)
    return list(dict.fromkeys([*(each.ip for each in port.addresses_in(Family.IPV6)), link_local]))


def chains(ports: Ports) -> dict[str, list[Rule]]:
    """Return the rules of the chains that :data:`ENTRY` leads to, by their names."""
    return {
        _PACKETS: list(_packets()),
        _DISCOVERY: list(_discovery()),
        _OPTIONS: list(_options(ports)),
        _TARGETS: list(_targets(ports)),
    }


def _packets() -> Rules:
    source, is_icmp = payload("ip6", "saddr"), match(_L4PROTO, socket.IPPROTO_ICMPV6)
    unspecified = [match(source, "::"), is_icmp]
    solicitations = match(_TYPE, {"set": [_ROUTER_SOLICITATION, _SOLICITATION]})
    yield "solicitations from ::", [*unspecified, solicitations, goto(_DISCOVERY)]
    yield "MLD from ::", [*unspecified, match(_TYPE, {"set": list(_MLD_REPORTS)}), ACCEPT]
    is_other = match({"concat": [IIFNAME, source]}, f"@{ADDRESSES_SET}", "!=")
    yield "IPv6 of another's address", [is_other, *REFUSE]
    offset = {"exthdr": {"name": "frag", "field": "frag-off"}}
    yield "later fragments", [_IS_IPV6, match(offset, 0, "!="), ACCEPT]
    yield "other protocols", [match(_L4PROTO, socket.IPPROTO_ICMPV6, "!="), ACCEPT]
    discovery = {"range": [_ROUTER_SOLICITATION, _REDIRECT]}
    yield "other ICMPv6", [is_icmp, match(_TYPE, discovery, "!="), ACCEPT]
    yield "discovery, or unreadable", [goto(_DISCOVERY)]


def _discovery() -> Rules:
    length = payload("ip6", "length")
    yield (
        "extension headers",
        [match(payload("ip6", "nexthdr"), socket.IPPROTO_ICMPV6, "!="), *REFUSE],
    )
    to_routers = [match(_TYPE, _ROUTER_SOLICITATION), match(length, _ROUTER_LEN)]
    yield "router solicitations", [*to_routers, ACCEPT]
    neighbours = match(_TYPE, {"set": [_SOLICITATION, _ADVERTISEMENT]})
    yield "no option", [neighbours, match(length, _NEIGHBOUR_LEN), goto(_TARGETS)]
    yield "one option", [neighbours, match(length, _NEIGHBOUR_LEN + _OPTION_LEN), goto(_OPTIONS)]
    yield "router advertisements, redirects, more options", REFUSE


def _options(ports: Ports) -> Rules:
    yield "nonce", [match(_OPTION_TYPE, _NONCE), goto(_TARGETS)]
    macs = [(name, _octets(port)) for name, port in ports.items()]
    yield from _if_own("own MAC", _OPTION_MAC, macs, goto(_TARGETS))
    yield "discovery with another's MAC", REFUSE


def _targets(ports: Ports) -> Rules:
    yield "solicitations", [match(_TYPE, _SOLICITATION), ACCEPT]
    own = [(name, each.packed) for name, port in ports.items() for each in own_addresses(port)]
    yield from _if_own("own address", _TARGET, own, ACCEPT)
    yield "advertisements of another's address", REFUSE


def _if_own(
    comment: str, field: Command, values: list[tuple[str, bytes]], verdict: Command
) -> Rules:
    """Yield the rules for packets whose ``field`` has one of the values of their port."""
    for name, value in values:
        is_own = [match(IIFNAME, name), match(field, f"0x{value.hex()}")]
        yield f"{comment} {value.hex()} of {name}", [*is_own, verdict]


def _octets(port: Port) -> bytes:
    return bytes.fromhex(port.mac.replace(":", ""))
