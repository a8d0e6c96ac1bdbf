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
from weftnet.linux.netlink import NetlinkSocket, attribute
from weftnet.linux.packet_filter.nft_netlink import (
    ADDRESS_KEY,
    CREATE,
    DELETE,
    TYPE_INTEGER,
    Message,
    base_chain,
    compare,
    ct,
    data,
    element,
    expression,
    load,
    lookup,
    match,
    meta,
    named_set,
    number,
    owned_table,
    rule,
    set_elements,
    update,
    verdict,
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
#: Offsets of the source and the destination address in the IP header.
_SOURCE: Final = {Family.IPV4: 12, Family.IPV6: 8}
_DESTINATION: Final = {Family.IPV4: 16, Family.IPV6: 24}
_SOURCE_PORT, _DESTINATION_PORT = 0, 2
#: The redirected protocols, each with the offset of the checksum in its header.
_CHECKSUM: Final[dict[int, int]] = {socket.IPPROTO_UDP: 6, socket.IPPROTO_TCP: 16}
#: Offsets of the sequence number and the flags in the TCP header, and the flags RST and ACK.
_SEQUENCE, _FLAGS, _REFUSED = 4, 13, b"\x14"
_NOT_EXEMPT: Final = meta(uapi.NFT_META_MARK) + compare(
    uapi.NFT_CMP_NEQ, EXEMPT_MARK.to_bytes(4, sys.byteorder)
)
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
    mark = EXEMPT_MARK.to_bytes(4, sys.byteorder)
    rules = []
    for address in wanted.addresses:
        to_address = _is_sent_to(address)
        for protocol, port in zip(_CHECKSUM, wanted.ports, strict=True):
            rules += [
                rule(
                    "output",
                    _port_is(protocol, _DESTINATION_PORT, wanted.port) + to_address,
                    _NOT_EXEMPT,
                    _dnat_to(wanted.target, port),
                ),
                rule(
                    "output",
                    _port_is(protocol, _DESTINATION_PORT, ALIAS_PORT) + to_address,
                    meta(uapi.NFT_META_MARK) + compare(uapi.NFT_CMP_EQ, mark),
                    _dnat(family, wanted.port),
                ),
            ]
    chain = base_chain("output", "nat", uapi.NF_INET_LOCAL_OUT, _BEFORE_DNAT)
    return owned_table(table, [chain, *rules], family)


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
    begin = key + lookup("begun", inverted=True) + update("dropping") + update("begun")
    is_dropping, drop = key + lookup("dropping"), verdict(uapi.NF_DROP)
    content = [
        named_set("begun", (TYPE_INTEGER, 4), _YEAR_S, 1),
        named_set("dropping", (TYPE_INTEGER, 4), for_s, 1),
        base_chain("output", "nat", uapi.NF_INET_LOCAL_OUT, _AFTER_REDIRECTION),
        base_chain("errors", "filter", uapi.NF_INET_LOCAL_OUT, _AFTER_REDIRECTION),
        base_chain("input", "filter", uapi.NF_INET_LOCAL_IN, _BEFORE_CONNTRACK),
    ]
    for address in addresses:
        error = _is_error_for(address, target)
        content += [rule("errors", error, begin), rule("errors", error, is_dropping, drop)]
    for protocol in _CHECKSUM:
        for address in addresses:
            sent = _port_is(protocol, _DESTINATION_PORT, port) + _is_sent_to(address) + _NOT_EXEMPT
            content += [
                rule("output", sent, begin),
                rule("output", sent, is_dropping, _dnat_to(target, ALIAS_PORT)),
            ]
        arrives = _port_is(protocol, _DESTINATION_PORT, ALIAS_PORT) + _is_sent_to(target)
        content.append(rule("input", arrives, is_dropping, drop))
    change_table(family.nft, table, [CREATE, DELETE, CREATE, *content])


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
    yield _accept_others("keep_in", _DESTINATION_PORT, asked)
    yield _accept_others("keep_out", _DESTINATION_PORT, asked)
    yield _accept_others("input", _DESTINATION_PORT, asked | hidden)
    yield _accept_others("output", _SOURCE_PORT, {port for one in redirects for port in one.ports})
    for index, each in enumerate(redirects):
        name = f"served{index}"
        yield named_set(name, ADDRESS_KEY[family])
        yield from set_elements(name, (element(pack(one)) for one in each.addresses))
        to_served, from_served = (
            load(uapi.NFT_PAYLOAD_NETWORK_HEADER, offsets[family], family.bits // 8) + lookup(name)
            for offsets in (_DESTINATION, _SOURCE)
        )
        for protocol, port in zip(_CHECKSUM, each.ports, strict=True):
            # Drop packets that are sent directly to the server's own port. A server that listens
            # on all addresses would otherwise be reachable from the uplink.
            if each.target not in each.addresses:
                yield rule(
                    "input", _port_is(protocol, _DESTINATION_PORT, port), verdict(uapi.NF_DROP)
                )
            query = _port_is(protocol, _DESTINATION_PORT, each.port) + to_served
            response = _port_is(protocol, _SOURCE_PORT, port) + from_served
            yield rule("keep_in", query, _dnat(family, each.port))
            yield rule("keep_out", query, _dnat(family, each.port))
            checksum = _CHECKSUM[protocol]
            # A UDP checksum of 0 means "no checksum", and must stay 0.
            if protocol == socket.IPPROTO_UDP:
                has_none = match(
                    uapi.NFT_PAYLOAD_TRANSPORT_HEADER, checksum, uapi.NFT_CMP_EQ, bytes(2)
                )
                yield rule("input", query, has_none, _set_port(_DESTINATION_PORT, port, 0))
            else:
                # Drop the reset by which a closed port refuses a connection. UDP needs no such
                # rule: its ICMP error quotes the rewritten port, so it matches no client's socket.
                refuses = (
                    match(uapi.NFT_PAYLOAD_TRANSPORT_HEADER, offset, uapi.NFT_CMP_EQ, value)
                    for offset, value in ((_FLAGS, _REFUSED), (_SEQUENCE, bytes(4)))
                )
                yield rule("output", response, *refuses, verdict(uapi.NF_DROP))
            yield rule("input", query, _set_port(_DESTINATION_PORT, port, checksum))
            yield rule("output", response, _set_port(_SOURCE_PORT, each.port, checksum))


def _accept_others(chain: str, offset: int, ports: set[int]) -> Message:
    others = (
        match(uapi.NFT_PAYLOAD_TRANSPORT_HEADER, offset, uapi.NFT_CMP_NEQ, each.to_bytes(2))
        for each in sorted(ports)
    )
    return rule(chain, *others, verdict(uapi.NF_ACCEPT))


def _constant(register: int, value: bytes) -> bytes:
    return expression(
        "immediate",
        number(uapi.NFTA_IMMEDIATE_DREG, register),
        data(uapi.NFTA_IMMEDIATE_DATA, value),
    )


def _port_is(protocol: int, offset: int, port: int) -> bytes:
    is_protocol = meta(uapi.NFT_META_L4PROTO) + compare(uapi.NFT_CMP_EQ, bytes([protocol]))
    is_port = match(uapi.NFT_PAYLOAD_TRANSPORT_HEADER, offset, uapi.NFT_CMP_EQ, port.to_bytes(2))
    return is_protocol + is_port


def _is_sent_to(address: str) -> bytes:
    offset = _DESTINATION[Family.of(address)]
    return match(uapi.NFT_PAYLOAD_NETWORK_HEADER, offset, uapi.NFT_CMP_EQ, pack(address))


def _is_error_for(address: str, target: str) -> bytes:
    """Match the ICMP error to a client whose flow DNAT has sent from ``address`` to ``target``."""
    is_ipv4 = (family := Family.of(target)) is Family.IPV4
    protocol = socket.IPPROTO_ICMP if is_ipv4 else socket.IPPROTO_ICMPV6
    destination = uapi.NFT_CT_DST_IP if is_ipv4 else uapi.NFT_CT_DST_IP6
    quoted = _ICMP_HEADER_LEN + _DESTINATION[family]
    return (
        meta(uapi.NFT_META_L4PROTO)
        + compare(uapi.NFT_CMP_EQ, bytes([protocol]))
        + match(uapi.NFT_PAYLOAD_TRANSPORT_HEADER, quoted, uapi.NFT_CMP_EQ, pack(target))
        + ct(uapi.NFT_CT_DIRECTION)
        + compare(uapi.NFT_CMP_EQ, bytes([uapi.IP_CT_DIR_REPLY]))
        + ct(destination, attribute(uapi.NFTA_CT_DIRECTION, bytes([uapi.IP_CT_DIR_ORIGINAL])))
        + compare(uapi.NFT_CMP_EQ, pack(address))
    )


def _dnat_to(address: str, port: int) -> bytes:
    register = number(uapi.NFTA_NAT_REG_ADDR_MIN, uapi.NFT_REG_2)
    return _constant(uapi.NFT_REG_2, pack(address)) + _dnat(Family.of(address), port, register)


def _dnat(family: Family, port: int, address_register: bytes = b"") -> bytes:
    kind = number(uapi.NFTA_NAT_TYPE, uapi.NFT_NAT_DNAT) + number(uapi.NFTA_NAT_FAMILY, family.af)
    port_register = number(uapi.NFTA_NAT_REG_PROTO_MIN, uapi.NFT_REG_1)
    translation = expression("nat", kind, address_register, port_register)
    return _constant(uapi.NFT_REG_1, port.to_bytes(2)) + translation


def _set_port(offset: int, port: int, checksum: int) -> bytes:
    """Return the expressions that write the port at ``offset`` and accept the packet.

    ``checksum`` is the offset of the checksum to update, or 0 to update no checksum.
    """
    field = (
        number(uapi.NFTA_PAYLOAD_SREG, uapi.NFT_REG_1)
        + number(uapi.NFTA_PAYLOAD_BASE, uapi.NFT_PAYLOAD_TRANSPORT_HEADER)
        + number(uapi.NFTA_PAYLOAD_OFFSET, offset)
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
        + expression("payload", field, update)
        + verdict(uapi.NF_ACCEPT)
    )
