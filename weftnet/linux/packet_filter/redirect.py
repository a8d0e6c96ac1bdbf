"""Redirection of a port to a server of this process, by nftables."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from weftnet.base.ip import Family, pack
from weftnet.linux.netlink import CREATE, NETFILTER, NetlinkSocket, attribute
from weftnet.linux.packet_filter.nft_chains import read_handles
from weftnet.linux.packet_filter.nft_events import DELETE_TABLE, NEW_TABLE
from weftnet.linux.packet_filter.nft_netlink import (
    ACCEPT,
    ADDRESS_KEY,
    DROP,
    EQUAL,
    HOOK_INPUT,
    HOOK_OUTPUT,
    HOOK_PREROUTING,
    META_L4PROTO,
    META_MARK,
    NETWORK_HEADER,
    NEW_SET,
    NOT_EQUAL,
    TRANSPORT_HEADER,
    Message,
    add_elements,
    base_chain,
    change_table,
    compare,
    data,
    expression,
    load,
    lookup,
    match,
    meta,
    number,
    owned_table,
    rule,
    verdict,
)

#: :func:`redirect_output` leaves the packets of sockets with this mark alone.
EXEMPT_MARK: Final = 0x77650035
#: What such a socket sends to this port is translated to the redirected port.
ALIAS_PORT: Final = 65053
#: Before the published ports of runtimes (-100) and of the node: the first translation wins.
_BEFORE_DNAT: Final = -102
_BEFORE_CONNTRACK, _AFTER_FILTERS = -500, 10_000
_DNAT: Final = 1
#: Offsets of source and destination.
_SOURCE: Final = {Family.IPV4: 12, Family.IPV6: 8}
_DESTINATION: Final = {Family.IPV4: 16, Family.IPV6: 24}
_SOURCE_PORT, _DESTINATION_PORT = 0, 2
#: The protocols, each with the offset of its checksum.
_CHECKSUM: Final[dict[int, int]] = {socket.IPPROTO_UDP: 6, socket.IPPROTO_TCP: 16}


class Redirect(msgspec.Struct, frozen=True):
    """Packets for ``port`` of ``addresses`` go to ``target``, with its ``ports`` of UDP and TCP."""

    addresses: tuple[str, ...]
    port: int
    target: str
    ports: tuple[int, int]


def redirect_output(table: str, wanted: Redirect) -> NetlinkSocket:
    """Redirect the own packets of this thread's namespace, until the returned socket is closed.

    A conntrack entry outlives its socket, and applies to the next socket with the same addresses
    and ports, marked or not. So an exempt socket needs a source address of its own, or ALIAS_PORT.

    Raises:
        OSError: the kernel refused, or the table exists.
    """
    family = Family.of(wanted.target)
    mark = EXEMPT_MARK.to_bytes(4, sys.byteorder)
    rules = []
    for address in wanted.addresses:
        to_address = match(NETWORK_HEADER, _DESTINATION[family], EQUAL, pack(address))
        for protocol, port in zip(_CHECKSUM, wanted.ports, strict=True):
            rules += [
                rule(
                    "output",
                    _port_is(protocol, _DESTINATION_PORT, wanted.port) + to_address,
                    meta(META_MARK) + compare(NOT_EQUAL, mark),
                    _constant(2, pack(wanted.target)),
                    _dnat(family, port, number(3, 2)),
                ),
                rule(
                    "output",
                    _port_is(protocol, _DESTINATION_PORT, ALIAS_PORT) + to_address,
                    meta(META_MARK) + compare(EQUAL, mark),
                    _dnat(family, wanted.port),
                ),
            ]
    chain = base_chain("output", "nat", HOOK_OUTPUT, _BEFORE_DNAT)
    return owned_table(table, [chain, *rules], family)


class RewriteTables:
    """The host's tables of one name, for servers that listen on another port. Methods block.

    They lack the flag "owner", with which a saved ruleset would not load while they exist.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._applied: dict[Family, tuple[list[Redirect], list[int]]] = {}

    def apply(self, redirects: Sequence[Redirect]) -> bool:
        """Update or repair the tables; return whether they have changed. Raises OSError."""
        changed = False
        for family in Family:
            wanted = [each for each in redirects if Family.of(each.target) is family]
            found = read_handles(family.nft, self.name)
            if self._applied.get(family, ([], [])) == (wanted, found) and (found or not wanted):
                continue
            create = (NEW_TABLE, CREATE, b"")
            content = [create, *_port_rewrites(family, wanted)] if wanted else []
            with NetlinkSocket(NETFILTER) as kernel:
                change_table(kernel, self.name, [create, (DELETE_TABLE, 0, b""), *content], family)
            self._applied[family] = wanted, read_handles(family.nft, self.name)
            changed = True
        return changed

    def delete(self) -> None:
        """Delete the tables if possible, also those of a killed process or a saved ruleset."""
        with suppress(OSError):
            self.apply(())


def _port_rewrites(family: Family, redirects: Sequence[Redirect]) -> Iterator[Message]:
    """Yield a table that redirects to servers which listen on the same address, or on all.

    The port is rewritten without state: after all filters on input, and before conntrack on output.
    So firewalls see the original port, and no conntrack entry has the server's. A translation of
    the port to itself pre-empts the DNAT of a runtime that publishes it on all addresses.
    """
    yield base_chain("keep_in", "nat", HOOK_PREROUTING, _BEFORE_DNAT)
    yield base_chain("keep_out", "nat", HOOK_OUTPUT, _BEFORE_DNAT)
    yield base_chain("input", "filter", HOOK_INPUT, _AFTER_FILTERS)
    yield base_chain("output", "filter", HOOK_OUTPUT, _BEFORE_CONNTRACK)
    # every packet of the host passes these chains, so one rule ends them for other ports
    asked = {each.port for each in redirects}
    hidden = {port for one in redirects if one.target not in one.addresses for port in one.ports}
    yield _accept_others("keep_in", _DESTINATION_PORT, asked)
    yield _accept_others("keep_out", _DESTINATION_PORT, asked)
    yield _accept_others("input", _DESTINATION_PORT, asked | hidden)
    yield _accept_others("output", _SOURCE_PORT, {port for one in redirects for port in one.ports})
    for index, each in enumerate(redirects):
        name = f"served{index}"
        yield from _address_set(name, index, family, each.addresses)
        to_served, from_served = (
            load(NETWORK_HEADER, offsets[family], family.bits // 8) + lookup(name)
            for offsets in (_DESTINATION, _SOURCE)
        )
        for protocol, port in zip(_CHECKSUM, each.ports, strict=True):
            if each.target not in each.addresses:  # the server would be open on the uplink too
                yield rule("input", _port_is(protocol, _DESTINATION_PORT, port), verdict(DROP))
            query = _port_is(protocol, _DESTINATION_PORT, each.port) + to_served
            response = _port_is(protocol, _SOURCE_PORT, port) + from_served
            yield rule("keep_in", query, _dnat(family, each.port))
            yield rule("keep_out", query, _dnat(family, each.port))
            checksum = _CHECKSUM[protocol]
            if protocol == socket.IPPROTO_UDP:  # a checksum of 0 means none, and has to stay 0
                has_none = match(TRANSPORT_HEADER, checksum, EQUAL, bytes(2))
                yield rule("input", query, has_none, _set_port(_DESTINATION_PORT, port, 0))
            yield rule("input", query, _set_port(_DESTINATION_PORT, port, checksum))
            yield rule("output", response, _set_port(_SOURCE_PORT, each.port, checksum))


def _accept_others(chain: str, offset: int, ports: set[int]) -> Message:
    others = (
        match(TRANSPORT_HEADER, offset, NOT_EQUAL, each.to_bytes(2)) for each in sorted(ports)
    )
    return rule(chain, *others, verdict(ACCEPT))


def _address_set(name: str, ident: int, family: Family, hosts: Sequence[str]) -> Iterator[Message]:
    kind, length = ADDRESS_KEY[family]
    key = number(4, kind) + number(5, length)
    yield NEW_SET, CREATE, attribute(2, name) + key + number(10, ident)
    yield from add_elements(name, [pack(each) for each in hosts])


def _constant(register: int, value: bytes) -> bytes:
    return expression("immediate", number(1, register), data(2, value))


def _port_is(protocol: int, offset: int, port: int) -> bytes:
    is_protocol = meta(META_L4PROTO) + compare(EQUAL, bytes([protocol]))
    return is_protocol + match(TRANSPORT_HEADER, offset, EQUAL, port.to_bytes(2))


def _dnat(family: Family, port: int, address_register: bytes = b"") -> bytes:
    kind = number(1, _DNAT) + number(2, family.af)
    return _constant(1, port.to_bytes(2)) + expression("nat", kind, address_register, number(5, 1))


def _set_port(offset: int, port: int, checksum: int) -> bytes:
    """Return the expressions that write a port, update the checksum at an offset, and accept."""
    field = number(5, 1) + number(2, TRANSPORT_HEADER) + number(3, offset) + number(4, 2)
    update = number(6, 1) + number(7, checksum) if checksum else b""
    return _constant(1, port.to_bytes(2)) + expression("payload", field, update) + verdict(ACCEPT)
