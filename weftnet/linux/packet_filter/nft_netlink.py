"""Netlink messages of nftables, for what the command ``nft`` cannot express.

That is a table with the flag "owner" (Linux 5.12), which no other program can change and which the
kernel deletes when its socket is closed, and the targets of iptables.

Source of truth: Linux include/uapi/linux/netfilter/nf_tables.h, nfnetlink.h.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from weftnet.base.ip import Family
from weftnet.linux.netlink import ACK, CREATE, EXCL, NETFILTER, NetlinkSocket, attribute
from weftnet.linux.packet_filter.nft_events import NEW_CHAIN, NEW_RULE, NEW_TABLE

#: Type, flags and attributes of a message, without the attribute for the table.
Message = tuple[int, int, bytes]

HOOK_PREROUTING, HOOK_INPUT, HOOK_FORWARD, HOOK_OUTPUT = range(4)
NETWORK_HEADER, TRANSPORT_HEADER = 1, 2
EQUAL, NOT_EQUAL = 0, 1
DROP, ACCEPT, GOTO = 0, 1, -4
META_PROTOCOL, META_MARK, META_OIF, META_L4PROTO = 1, 3, 5, 16
NEW_SET, NEW_ELEMENTS, DELETE_ELEMENTS = 9, 12, 14
#: The type of an address as a set's key, by which nft lists it, and its length.
ADDRESS_KEY: Final = {Family.IPV4: (7, 4), Family.IPV6: (8, 16)}
#: The elements in one message; an attribute holds 64 KiB.
_ELEMENTS_MAX: Final = 1024
_SUBSYSTEM: Final = 10
_BATCH_BEGIN, _BATCH_END = 16, 17
#: nfgenmsg: family, version, resource.
_GENERIC: Final = struct.Struct("!BxH")
_NESTED: Final = 0x8000
_OWNER: Final = 2


def owned_table(
    table: str, messages: Iterable[Message], family: Family = Family.IPV4
) -> NetlinkSocket:
    """Add a table to this thread's namespace; it lasts until the returned socket is closed.

    Raises:
        OSError: the kernel refused, or the table exists.
    """
    kernel = NetlinkSocket(NETFILTER)
    try:
        change_table(
            kernel, table, [(NEW_TABLE, CREATE | EXCL, number(2, _OWNER)), *messages], family
        )
    except BaseException:
        kernel.close()
        raise
    return kernel


def change_table(
    kernel: NetlinkSocket, table: str, messages: Iterable[Message], family: Family = Family.IPV4
) -> None:
    """Change a table in one transaction.

    Raises:
        OSError: the kernel refused; nothing has changed.
    """
    head = _GENERIC.pack(family.af, 0) + attribute(1, table)
    batch = _GENERIC.pack(socket.AF_UNSPEC, _SUBSYSTEM)
    requests = [(_SUBSYSTEM << 8 | kind, flags, head + body) for kind, flags, body in messages]
    # errors are reported unasked, and hundreds of acknowledgements would overflow the socket
    requests[-1:] = [(kind, flags | ACK, body) for kind, flags, body in requests[-1:]]
    kernel.transact([(_BATCH_BEGIN, 0, batch), *requests, (_BATCH_END, 0, batch)])


def chain(name: str) -> Message:
    """Return the message that adds a chain without a hook."""
    return NEW_CHAIN, CREATE, attribute(3, name)


def base_chain(name: str, kind: str, hook: int, priority: int) -> Message:
    """Return the message that adds a chain of the type "filter" or "nat" to a hook."""
    where = nested(4, number(1, hook), number(2, priority))
    return NEW_CHAIN, CREATE, attribute(3, name) + where + attribute(7, kind)


def rule(chain_name: str, *expressions: bytes) -> Message:
    """Return the message that appends a rule to a chain."""
    append = 0x800
    return NEW_RULE, CREATE | append, attribute(2, chain_name) + nested(4, *expressions)


def add_elements(set_name: str, keys: Sequence[bytes]) -> Iterator[Message]:
    """Yield the messages that add keys to a set."""
    for at in range(0, len(keys), _ELEMENTS_MAX):
        elements = element_list(keys[at : at + _ELEMENTS_MAX])
        yield NEW_ELEMENTS, CREATE, attribute(2, set_name) + elements


def element_list(keys: Iterable[bytes]) -> bytes:
    """Return the attribute with these keys of a set."""
    return nested(3, *(nested(1, data(1, key)) for key in keys))


def meta(key: int) -> bytes:
    """Return the expression that loads a property of the packet into register 1."""
    return expression("meta", number(1, 1), number(2, key))


def lookup(set_name: str, *, inverted: bool = False) -> bytes:
    """Return the expression that looks register 1 up in a set."""
    return expression("lookup", attribute(1, set_name), number(2, 1), number(5, int(inverted)))


def verdict(code: int, chain_name: str = "") -> bytes:
    """Return the expression that drops or accepts a packet, or goes to a chain."""
    target = attribute(2, chain_name) if chain_name else b""
    return expression("immediate", number(1, 0), nested(2, nested(2, number(1, code), target)))


def load(header: int, offset: int, length: int, register: int = 1) -> bytes:
    """Return the expression that loads a field of the packet into a register."""
    field = (number(2, header), number(3, offset), number(4, length))
    return expression("payload", number(1, register), *field)


def compare(operator: int, value: bytes) -> bytes:
    """Return the expression that compares register 1."""
    return expression("cmp", number(1, 1), number(2, operator), data(3, value))


def match(header: int, offset: int, operator: int, value: bytes) -> bytes:
    """Return the expressions that compare a field of the packet."""
    return load(header, offset, len(value)) + compare(operator, value)


def expression(name: str, *attributes: bytes, kind: int = 1) -> bytes:
    """Return an expression, as an element of a list or as the attribute ``kind``."""
    return nested(kind, attribute(1, name), nested(2, *attributes))


def data(kind: int, value: bytes) -> bytes:
    """Return an attribute with a constant."""
    return nested(kind, attribute(1, value))


def nested(kind: int, *attributes: bytes) -> bytes:
    """Return an attribute that holds others."""
    return attribute(kind | _NESTED, b"".join(attributes))


def number(kind: int, value: int, length: int = 4) -> bytes:
    """Return an attribute with a big-endian number."""
    return attribute(kind, value.to_bytes(length, "big", signed=True))
