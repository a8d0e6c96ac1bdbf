"""This module uses nftables to redirect a port to a server in this process.

:func:`redirect_output` uses DNAT for the packets that a namespace sends, and :func:`drop_output`
discards them between two such redirections. :class:`RewriteTables` rewrites the port of the packets
that the host receives.
"""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from weftnet.base.ip import Family, pack
from weftnet.linux import uapi
from weftnet.linux.netlink import NetlinkSocket
from weftnet.linux.packet_filter import nft_netlink as nl
from weftnet.linux.packet_filter.nft_netlink import (
    DESTINATION,
    SOURCE,
    Message,
    base_chain,
    number,
    rule,
)
from weftnet.linux.packet_filter.table_watch import NetlinkTable, change_table, delete_tables

#: :func:`redirect_output` leaves the packets of sockets with this mark alone.
EXEMPT_MARK: Final = 0x77650035
#: A socket with ``EXEMPT_MARK`` can send to this port to reach the original, redirected port.
ALIAS_PORT: Final = 65053
#: The priority of our NAT chains. The first translation wins, so they run before the chains that
#: publish containers' ports, both those of runtimes (-100) and those of the node.
_BEFORE_DNAT: Final = -102
_AFTER_REDIRECTION: Final = _BEFORE_DNAT + 1
_BEFORE_CONNTRACK, _AFTER_FILTERS = -500, 10_000
#: The redirected protocols, each with the offset of the checksum in its header.
_CHECKSUM: Final[dict[int, int]] = {socket.IPPROTO_UDP: 6, socket.IPPROTO_TCP: 16}
#: Offsets of the sequence number and the flags in the TCP header, and the flags RST and ACK.
_SEQUENCE, _FLAGS, _REFUSED = 4, 13, b"\x14"
_MARK: Final = EXEMPT_MARK.to_bytes(4, sys.byteorder)
_NOT_EXEMPT: Final = nl.meta(uapi.NFT_META_MARK) + nl.compare(_MARK, equal=False)
_ICMP_HEADER_LEN: Final = 8
_YEAR_S: Final = 365 * 24 * 3600


class Redirect(msgspec.Struct, frozen=True):
    """A redirection of ``port`` on ``addresses`` to a server at the address ``target``.

    ``ports`` holds the server's UDP port and its TCP port.
    """

    addresses: tuple[str, ...]
    port: int
    target: str
    ports: tuple[int, int]


def redirect_output(table: str, wanted: Redirect) -> NetlinkSocket:
    """Redirect the packets that this thread's namespace sends, until the returned socket closes.

    A conntrack entry outlives its socket. It then applies to the next socket with the same
    addresses and ports, whether that socket has ``EXEMPT_MARK`` or not. So an exempt socket must
    either use its own source address, or send to ``ALIAS_PORT``.

    Raises:
        OSError: the kernel refused, or the table exists.
    """
    family = Family.of(wanted.target)
    rules = []
    for address in wanted.addresses:
        to_address = _is_sent_to(address)
        for protocol, port in zip(_CHECKSUM, wanted.ports, strict=True):
            rules += [
                rule(
                    "output",
                    nl.port_is(protocol, DESTINATION, wanted.port) + to_address,
                    _NOT_EXEMPT,
                    _dnat_to(wanted.target, port),
                ),
                rule(
                    "output",
                    nl.port_is(protocol, DESTINATION, ALIAS_PORT) + to_address,
                    nl.meta(uapi.NFT_META_MARK) + nl.compare(_MARK),
                    _dnat(family, wanted.port),
                ),
            ]
    chain = base_chain("output", "nat", uapi.NF_INET_LOCAL_OUT, _BEFORE_DNAT)
    return nl.owned_table(table, [chain, *rules], family)


def drop_output(table: str, addresses: Sequence[str], port: int, target: str, for_s: int) -> None:
    """Add a table that drops what this thread's namespace sends to a port, unless it is redirected.

    The table outlives the process. The kernel ends the dropping ``for_s`` seconds after the first
    packet, in case no process returns to replace or delete the table.

    A drop on output would make the sender's system call fail. So the packets are sent to the
    loopback address ``target``, and dropped when they arrive. A flow that was redirected earlier
    still leads to the closed port of that server, so its ICMP errors are dropped instead.

    Raises:
        OSError: the kernel refused.
    """
    family, key = Family.of(target), _constant(uapi.NFT_REG_1, bytes(4))
    begin = key + nl.lookup("begun", inverted=True) + nl.update("dropping") + nl.update("begun")
    is_dropping = key + nl.lookup("dropping")
    content = [
        nl.named_set("begun", (nl.TYPE_INTEGER, 4), _YEAR_S, 1),
        nl.named_set("dropping", (nl.TYPE_INTEGER, 4), for_s, 1),
        base_chain("output", "nat", uapi.NF_INET_LOCAL_OUT, _AFTER_REDIRECTION),
        base_chain("errors", "filter", uapi.NF_INET_LOCAL_OUT, _AFTER_REDIRECTION),
        base_chain("input", "filter", uapi.NF_INET_LOCAL_IN, _BEFORE_CONNTRACK),
    ]
    for address in addresses:
        error = _is_error_for(address, target)
        content += [rule("errors", error, begin), rule("errors", error, is_dropping, nl.DROP)]
    for protocol in _CHECKSUM:
        for address in addresses:
            sent = nl.port_is(protocol, DESTINATION, port) + _is_sent_to(address) + _NOT_EXEMPT
            content += [
                rule("output", sent, begin),
                rule("output", sent, is_dropping, _dnat_to(target, ALIAS_PORT)),
            ]
        arrives = nl.port_is(protocol, DESTINATION, ALIAS_PORT) + _is_sent_to(target)
        content.append(rule("input", arrives, is_dropping, nl.DROP))
    change_table(family.nft, table, [nl.CREATE, nl.DELETE, nl.CREATE, *content])


class RewriteTables:
    """The host's IPv4 and IPv6 tables that redirect a port to servers on other ports.

    The tables do not have the flag "owner", because a saved ruleset that includes owned tables
    would not load while they exist. If the server has ended, or its ports are 0, a client gets no
    response at all. All methods block.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._tables = {each: NetlinkTable(each.nft, name) for each in Family}
        self._applied: dict[Family, list[Redirect]] = {}

    def apply(self, redirects: Sequence[Redirect]) -> bool:
        """Update or repair the tables, and return whether they have changed. May raise OSError."""
        changed = False
        for family, table in self._tables.items():
            wanted = [each for each in redirects if Family.of(each.target) is family]
            if not wanted:
                delete_tables(self.name, [family.nft])
                changed |= bool(self._applied.pop(family, None))
            elif not table.is_intact() or wanted != self._applied.get(family):
                table.replace(_port_rewrites(family, wanted))
                self._applied[family], changed = wanted, True
        return changed


def _port_rewrites(family: Family, redirects: Sequence[Redirect]) -> Iterator[Message]:
    """Yield the content of a table that redirects a port without changing the address.

    Each server must listen on the redirected address, or on all addresses. The port is rewritten
    statelessly: on input after all filters, and on output before conntrack. So firewalls see the
    original port, and no conntrack entry contains the server's port.

    The chains "keep_in" and "keep_out" translate the port to itself. This pre-empts the DNAT of a
    runtime that publishes the same port on all addresses.
    """
    yield base_chain("keep_in", "nat", uapi.NF_INET_PRE_ROUTING, _BEFORE_DNAT)
    yield base_chain("keep_out", "nat", uapi.NF_INET_LOCAL_OUT, _BEFORE_DNAT)
    yield base_chain("input", "filter", uapi.NF_INET_LOCAL_IN, _AFTER_FILTERS)
    yield base_chain("output", "filter", uapi.NF_INET_LOCAL_OUT, _BEFORE_CONNTRACK)
    # Every packet of the host passes these chains, so the first rule accepts all other ports.
    asked = {each.port for each in redirects}
    hidden = {port for one in redirects if one.target not in one.addresses for port in one.ports}
    yield _accept_others("keep_in", DESTINATION, asked)
    yield _accept_others("keep_out", DESTINATION, asked)
    yield _accept_others("input", DESTINATION, asked | hidden)
    yield _accept_others("output", SOURCE, {port for one in redirects for port in one.ports})
    for index, each in enumerate(redirects):
        name = f"served{index}"
        yield nl.named_set(name, nl.ADDRESS_KEY[family])
        yield from nl.set_elements(name, (nl.element(pack(one)) for one in each.addresses))
        to_served, from_served = (
            nl.address(family, at) + nl.lookup(name) for at in (DESTINATION, SOURCE)
        )
        for protocol, port in zip(_CHECKSUM, each.ports, strict=True):
            # Drop packets that are sent directly to the server's own port. A server that listens
            # on all addresses would otherwise be reachable from the uplink.
            if each.target not in each.addresses:
                yield rule("input", nl.port_is(protocol, DESTINATION, port), nl.DROP)
            query = nl.port_is(protocol, DESTINATION, each.port) + to_served
            response = nl.port_is(protocol, SOURCE, port) + from_served
            yield rule("keep_in", query, _dnat(family, each.port))
            yield rule("keep_out", query, _dnat(family, each.port))
            checksum = _CHECKSUM[protocol]
            # A UDP checksum of 0 means "no checksum", and must stay 0.
            if protocol == socket.IPPROTO_UDP:
                has_none = nl.match(checksum, bytes(2))
                yield rule("input", query, has_none, _set_port(DESTINATION, port, 0))
            else:
                # Drop the reset by which a closed port refuses a connection. UDP needs no such
                # rule: its ICMP error quotes the rewritten port, so it matches no client's socket.
                refuses = nl.match(_FLAGS, _REFUSED), nl.match(_SEQUENCE, bytes(4))
                yield rule("output", response, *refuses, nl.DROP)
            yield rule("input", query, _set_port(DESTINATION, port, checksum))
            yield rule("output", response, _set_port(SOURCE, each.port, checksum))


def _accept_others(chain: str, end: int, ports: set[int]) -> Message:
    others = (nl.match(2 * end, each.to_bytes(2), equal=False) for each in sorted(ports))
    return rule(chain, *others, nl.ACCEPT)


def _constant(register: int, value: bytes) -> bytes:
    return nl.expression(
        "immediate",
        number(uapi.NFTA_IMMEDIATE_DREG, register),
        nl.data(uapi.NFTA_IMMEDIATE_DATA, value),
    )


def _is_sent_to(address: str) -> bytes:
    return nl.address(Family.of(address), DESTINATION) + nl.compare(pack(address))


def _is_error_for(address: str, target: str) -> bytes:
    """Match the ICMP error to a client whose flow DNAT has sent from ``address`` to ``target``."""
    family = Family.of(target)
    return (
        nl.protocol_is(socket.IPPROTO_ICMP if family is Family.IPV4 else socket.IPPROTO_ICMPV6)
        + nl.match(_ICMP_HEADER_LEN + nl.address_offset(family, DESTINATION), pack(target))
        + nl.IS_REPLY
        + nl.original_destination(family)
        + nl.compare(pack(address))
    )


def _dnat_to(address: str, port: int) -> bytes:
    register = number(uapi.NFTA_NAT_REG_ADDR_MIN, uapi.NFT_REG_2)
    return _constant(uapi.NFT_REG_2, pack(address)) + _dnat(Family.of(address), port, register)


def _dnat(family: Family, port: int, address_register: bytes = b"") -> bytes:
    kind = number(uapi.NFTA_NAT_TYPE, uapi.NFT_NAT_DNAT) + number(uapi.NFTA_NAT_FAMILY, family.af)
    port_register = number(uapi.NFTA_NAT_REG_PROTO_MIN, uapi.NFT_REG_1)
    translation = nl.expression("nat", kind, address_register, port_register)
    return _constant(uapi.NFT_REG_1, port.to_bytes(2)) + translation


def _set_port(end: int, port: int, checksum: int) -> bytes:
    """Return the expressions that write the port of one end, and accept the packet.

    ``checksum`` is the offset of the checksum to update, or 0 to update no checksum.
    """
    field = (
        number(uapi.NFTA_PAYLOAD_SREG, uapi.NFT_REG_1)
        + number(uapi.NFTA_PAYLOAD_BASE, uapi.NFT_PAYLOAD_TRANSPORT_HEADER)
        + number(uapi.NFTA_PAYLOAD_OFFSET, 2 * end)
        + number(uapi.NFTA_PAYLOAD_LEN, 2)
    )
    update = (
        number(uapi.NFTA_PAYLOAD_CSUM_TYPE, uapi.NFT_PAYLOAD_CSUM_INET)
        + number(uapi.NFTA_PAYLOAD_CSUM_OFFSET, checksum)
        if checksum
        else b""
    )
    return (
        _constant(uapi.NFT_REG_1, port.to_bytes(2))
        + nl.expression("payload", field, update)
        + nl.ACCEPT
    )
