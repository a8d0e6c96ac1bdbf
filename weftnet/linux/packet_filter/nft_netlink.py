"""Netlink messages of nftables, for what the command ``nft`` cannot express.

That is a table with the flag "owner" (Linux 5.12), which no other program can change and which the
kernel deletes when its socket is closed, and the targets of iptables.

Source of truth: Linux include/uapi/linux/netfilter/nf_tables.h, nfnetlink.h.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable
from typing import Final

from weftnet.base.ip import Family
from weftnet.linux.netlink import ACK, CREATE, EXCL, NETFILTER, NetlinkSocket, attribute
from weftnet.linux.packet_filter.nft_events import NEW_CHAIN, NEW_RULE, NEW_TABLE

#: Type, flags and attributes of a message, without the attribute for the table.
Message = tuple[int, int, bytes]

HOOK_PREROUTING, HOOK_INPUT, HOOK_FORWARD, HOOK_OUTPUT = range(4)
NETWORK_HEADER, TRANSPORT_HEADER = 1, 2
EQUAL, NOT_EQUAL = 0, 1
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
