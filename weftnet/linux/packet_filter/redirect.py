"""Redirection of a namespace's own packets, by an nftables table that ends with its socket.

The table has the flag "owner" (Linux 5.12): no other program can change it, and the kernel deletes
it when the socket is closed, also if this process is killed. The command ``nft`` cannot leave such
a table behind, so the messages are packed here. In nft's words each rule is::

    ip daddr ORIGINAL ip saddr != TARGET meta l4proto PROTOCOL th dport PORT dnat to TARGET:PORT

Source of truth: Linux include/uapi/linux/netfilter/nf_tables.h, nfnetlink.h.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable
from typing import Final

import msgspec

from weftnet.linux.netlink import ACK, CREATE, EXCL, NETFILTER, NetlinkSocket, attribute
from weftnet.linux.packet_filter.nft_events import NEW_CHAIN, NEW_RULE, NEW_TABLE

_SUBSYSTEM: Final = 10
_BATCH_BEGIN, _BATCH_END = 16, 17
#: nfgenmsg: family, version, resource.
_GENERIC: Final = struct.Struct("!BxH")
_NESTED: Final = 0x8000
_OWNER: Final = 2
_CHAIN: Final = "output"
_HOOK_OUTPUT: Final = 3
#: Just before the usual priority of destination NAT, since the first translation wins.
_PRIORITY: Final = -101
_NETWORK_HEADER, _TRANSPORT_HEADER = 1, 2
_EQUAL, _NOT_EQUAL = 0, 1
_DNAT: Final = 1


class Redirect(msgspec.Struct, frozen=True):
    """Packets for ``original`` go to ``target``, except those from the target's address."""

    protocol: int
    original: tuple[str, int]
    target: tuple[str, int]


def redirect(table: str, rules: Iterable[Redirect]) -> NetlinkSocket:
    """Add a table to the calling thread's namespace; it lasts until the returned socket is closed.

    Raises:
        OSError: the kernel refused, or the table exists.
    """
    hook = _nested(4, _number(1, _HOOK_OUTPUT), _number(2, _PRIORITY))
    objects = [
        (NEW_TABLE, EXCL, _number(2, _OWNER)),
        (NEW_CHAIN, 0, attribute(3, _CHAIN) + hook + attribute(7, "nat")),
        *((NEW_RULE, 0, attribute(2, _CHAIN) + _expressions(rule)) for rule in rules),
    ]
    head = _GENERIC.pack(socket.AF_INET, 0) + attribute(1, table)
    batch = _GENERIC.pack(socket.AF_UNSPEC, _SUBSYSTEM)
    requests = [
        (_SUBSYSTEM << 8 | kind, ACK | CREATE | flags, head + body) for kind, flags, body in objects
    ]
    kernel = NetlinkSocket(NETFILTER)
    try:
        kernel.transact([(_BATCH_BEGIN, 0, batch), *requests, (_BATCH_END, 0, batch)])
    except BaseException:
        kernel.close()
        raise
    return kernel


def _expressions(rule: Redirect) -> bytes:
    original, target = socket.inet_aton(rule.original[0]), socket.inet_aton(rule.target[0])
    return _nested(
        4,
        _match(_NETWORK_HEADER, 16, _EQUAL, original),
        _match(_NETWORK_HEADER, 12, _NOT_EQUAL, target),
        _match(_NETWORK_HEADER, 9, _EQUAL, bytes([rule.protocol])),
        _match(_TRANSPORT_HEADER, 2, _EQUAL, rule.original[1].to_bytes(2, "big")),
        _expression("immediate", _number(1, 1), _data(2, target)),
        _expression("immediate", _number(1, 2), _data(2, rule.target[1].to_bytes(2, "big"))),
        # type, family, and the registers with address and port
        _expression(
            "nat", _number(1, _DNAT), _number(2, socket.AF_INET), _number(3, 1), _number(5, 2)
        ),
    )


def _match(header: int, offset: int, operator: int, value: bytes) -> bytes:
    """Load a field of the packet into register 1, and compare it."""
    field = (_number(1, 1), _number(2, header), _number(3, offset), _number(4, len(value)))
    comparison = (_number(1, 1), _number(2, operator), _data(3, value))
    return _expression("payload", *field) + _expression("cmp", *comparison)


def _expression(name: str, *attributes: bytes) -> bytes:
    return _nested(1, attribute(1, name), _nested(2, *attributes))


def _data(kind: int, value: bytes) -> bytes:
    return _nested(kind, attribute(1, value))


def _nested(kind: int, *attributes: bytes) -> bytes:
    return attribute(kind | _NESTED, b"".join(attributes))


def _number(kind: int, value: int) -> bytes:
    return attribute(kind, struct.pack("!i", value))
