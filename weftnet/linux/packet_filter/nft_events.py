"""Netlink notifications about changed nftables tables: a decoder without I/O, and a socket.

Only table and chain of each message matter here. A datagram holds messages on 4-byte borders, each

    0       4     6      8    12    16      17       18      20
    | len   | type | flags | seq | pid | family | version | res_id | attributes ...
    attribute: len u16, type u16, content; type 1 is the table's name, with a zero at its end, and
    in messages about rules type 2 is the chain's

in host byte order. Type is ``10 << 8 | message``. Ref: linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterator
from typing import Final

import msgspec

from weftnet.base.readiness import wait_readable
from weftnet.linux.event_socket import EventSocket
from weftnet.linux.rtnetlink import NETFILTER, read_attributes, text_of

#: NFNLGRP_NFTABLES, the seventh group, as a mask.
_GROUP_NFTABLES: Final = 1 << 6
_SUBSYSTEM: Final = 10
_HEADER: Final = struct.Struct("=IHHII")
_GENERIC_LEN: Final = 4
_TABLE_ATTRIBUTE: Final = 1
_CHAIN_ATTRIBUTE: Final = 2
_GENERATION_ATTRIBUTE: Final = 1
#: Enough for a burst, for example when another program loads a big rule set.
_BUFFER_LEN: Final = 1 << 20
_REQUEST: Final = 1
_GET_GENERATION: Final = 16
_ANSWER_S: Final = 5.0
_RECEIVE_LEN: Final = 65536

NEW_TABLE, DELETE_TABLE, NEW_CHAIN, DELETE_CHAIN, NEW_GENERATION = 0, 2, 3, 5, 15
NEW_RULE, DELETE_RULE = 6, 8


class TableChange(msgspec.Struct, frozen=True):
    """A change of a table or of something in it.

    ``message`` is a message number of nf_tables; ``family`` is 1 for inet, 2 for ip, 7 for bridge
    and 10 for ip6. ``chain`` is the chain of a changed rule, "" for other changes. All changes of a
    transaction have the same ``generation``, the lower 16 bits of :func:`read_generation` after it.
    """

    message: int
    family: int
    table: str
    chain: str = ""
    generation: int = 0

    @property
    def structural(self) -> bool:
        """True if a table or chain was made or deleted, or a chain's policy changed."""
        return self.message in (NEW_TABLE, DELETE_TABLE, NEW_CHAIN, DELETE_CHAIN)


def decode_changes(data: bytes) -> Iterator[TableChange]:
    """Yield the changes in one datagram; skip truncated messages and those of other subsystems."""
    offset = 0
    while offset + _HEADER.size + _GENERIC_LEN <= len(data):
        length, kind, *_ = _HEADER.unpack_from(data, offset)
        if length < _HEADER.size or offset + length > len(data):
            return
        if kind >> 8 == _SUBSYSTEM and kind & 0xFF != NEW_GENERATION:
            start = offset + _HEADER.size
            found = read_attributes(data[start + _GENERIC_LEN : offset + length])
            message = kind & 0xFF
            is_rule = message in (NEW_RULE, DELETE_RULE)
            chain = text_of(found.get(_CHAIN_ATTRIBUTE, b"")) if is_rule else ""
            table = text_of(found.get(_TABLE_ATTRIBUTE, b""))
            generation = int.from_bytes(data[start + 2 : start + _GENERIC_LEN], "big")
            yield TableChange(message, data[start], table, chain, generation)
        offset += length + 3 & ~3


def read_generation() -> int:
    """Return the number of the rule set, which grows by one with each transaction of any program.

    Raises:
        OSError: the kernel has no nftables, or this process lacks the privilege.
    """
    message = _SUBSYSTEM << 8 | _GET_GENERATION
    request = _HEADER.pack(_HEADER.size + _GENERIC_LEN, message, _REQUEST, 1, 0)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETFILTER) as kernel:
        kernel.settimeout(_ANSWER_S)
        kernel.send(request + bytes(_GENERIC_LEN))
        answer = kernel.recv(_RECEIVE_LEN)
    start = _HEADER.size + _GENERIC_LEN
    generation = read_attributes(answer[start:]).get(_GENERATION_ATTRIBUTE)
    if _HEADER.unpack_from(answer)[1] != _SUBSYSTEM << 8 | NEW_GENERATION or generation is None:
        raise OSError(errno.EPROTO, "nftables does not tell its generation")
    return int.from_bytes(generation, "big")


class NftEvents(EventSocket):
    """A netlink socket for all changes since its construction. Use it as a context manager.

    Raises:
        OSError: the kernel has no nftables, or this process lacks the privilege.
    """

    def __init__(self) -> None:
        super().__init__(NETFILTER, _GROUP_NFTABLES, buffer_bytes=_BUFFER_LEN)

    async def wait(self) -> tuple[list[TableChange], bool]:
        """Wait for changes; return them, and True if some were lost."""
        await wait_readable(self.fileno())
        found, lost = self.take()
        return [change for datagram in found for change in decode_changes(datagram)], lost
