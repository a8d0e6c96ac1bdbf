"""This module reads and changes the elements of nftables sets through netlink.

``nft`` reads all tables, chains and sets of the host before each transaction, which takes ten
milliseconds or more. Elements change with every pod of a cluster, so they are written directly. The
encoder is Sans-IO. A transaction is one datagram::

    BATCH_BEGIN | DELSETELEM or NEWSETELEM: table, set, elements: (key: value)... | ... | BATCH_END

Ref: Linux include/uapi/linux/netfilter/nf_tables.h and nfnetlink.h.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from weftnet.linux import uapi
from weftnet.linux.netlink import HEADER, NetlinkSocket, attribute, each_attribute, read_attributes
from weftnet.linux.packet_filter.nft_events import FAMILIES, request_generation

#: Maximum number of elements in one transaction, so that it fits a socket's default send buffer.
ELEMENTS_MAX: Final = 1000

_GET_ELEMENTS: Final = uapi.NFNL_SUBSYS_NFTABLES << 8 | uapi.NFT_MSG_GETSETELEM
_INTERVAL_END: Final = uapi.NFT_SET_ELEM_INTERVAL_END.to_bytes(4)
_GENERIC: Final = struct.Struct("!BBH")


class Interval(msgspec.Struct, frozen=True, order=True):
    """The keys from ``first`` to ``last``, inclusive. ``last`` must not be the highest key.

    If the key is a concatenation of fields, the kernel stores the interval as one
    element. Otherwise it stores two elements: ``first``, and the key after ``last``
    with the flag NFT_SET_ELEM_INTERVAL_END.
    """

    first: bytes
    last: bytes
    is_concatenated: bool = False


Key = bytes | Interval


class ElementChange(msgspec.Struct, frozen=True):
    """The keys to delete from a set and the keys to add to it, in the kernel's encoding."""

    family: str
    table: str
    name: str
    deleted: Sequence[Key]
    added: Sequence[Key]
    #: Whether all keys are deleted first.
    flushes: bool = False


def encode(changes: Iterable[ElementChange]) -> Iterator[tuple[int, int, bytes]]:
    """Yield the type, flags and body of the messages that flush, delete and add elements."""
    for change in changes:
        head = _head(change.family, change.table, change.name)
        if change.flushes:
            yield uapi.NFNL_SUBSYS_NFTABLES << 8 | uapi.NFT_MSG_DELSETELEM, 0, head
        for kind, flags, keys in (
            (uapi.NFT_MSG_DELSETELEM, 0, change.deleted),
            (uapi.NFT_MSG_NEWSETELEM, uapi.NLM_F_CREATE, change.added),
        ):
            if keys:
                elements = b"".join(map(_elements, keys))
                yield (
                    uapi.NFNL_SUBSYS_NFTABLES << 8 | kind,
                    flags,
                    head + _nest(elements, uapi.NFTA_SET_ELEM_LIST_ELEMENTS),
                )


def read_keys(family: str, table: str, name: str) -> list[Key]:
    """List the keys of a set. This call blocks.

    Raises:
        OSError: the kernel refused, or has no such set.
    """
    found: list[Key] = []
    for key, is_start, last in sorted(_read_elements(_head(family, table, name))):
        if is_start:
            found.append(Interval(key, last, is_concatenated=True) if last else key)
        elif found and isinstance(first := found[-1], bytes):
            # nft also writes an interval end at key 0, which has no start and is skipped here.
            found[-1] = Interval(first, _shifted(key, -1))
    return found


def read_packets(family: str, table: str, name: str) -> dict[bytes, int]:
    """Return the packet count of each key in a set that rules fill. This call blocks.

    Before version 1.0.6, nft ignores a counter in such a rule's JSON. An element then counts as 1.

    Raises:
        OSError: the kernel refused, or has no such set.
    """
    found = {}
    for element in _dump(_head(family, table, name)):
        key = _nested(element, uapi.NFTA_SET_ELEM_KEY, uapi.NFTA_DATA_VALUE)
        path = (uapi.NFTA_SET_ELEM_EXPR, uapi.NFTA_EXPR_DATA, uapi.NFTA_COUNTER_PACKETS)
        found[key] = int.from_bytes(_nested(element, *path)) or 1
    return found


def _read_elements(head: bytes) -> Iterator[tuple[bytes, bool, bytes]]:
    for element in _dump(head):
        first = _nested(element, uapi.NFTA_SET_ELEM_KEY, uapi.NFTA_DATA_VALUE)
        last = _nested(element, uapi.NFTA_SET_ELEM_KEY_END, uapi.NFTA_DATA_VALUE)
        yield first, _nested(element, uapi.NFTA_SET_ELEM_FLAGS) != _INTERVAL_END, last


def _dump(head: bytes) -> Iterator[bytes]:
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        for message in kernel.stream(_GET_ELEMENTS, head):
            attributes = read_attributes(message[HEADER.size + _GENERIC.size :])
            listed = attributes.get(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, b"")
            yield from (bytes(element) for _, element in each_attribute(listed))


def _nested(content: bytes, *path: int) -> bytes:
    """Return the attribute at the end of a path of nested attributes; empty if it is missing."""
    for kind in path:
        content = bytes(read_attributes(content).get(kind, b""))
    return content


def _head(family: str, table: str, name: str) -> bytes:
    return (
        _GENERIC.pack(FAMILIES[family], 0, 0)
        + attribute(uapi.NFTA_SET_ELEM_LIST_TABLE, table)
        + attribute(uapi.NFTA_SET_ELEM_LIST_SET, name)
    )


def _elements(key: Key) -> bytes:
    if isinstance(key, bytes):
        return _nest(_value(key))
    if key.is_concatenated:
        return _nest(_value(key.first) + _value(key.last, uapi.NFTA_SET_ELEM_KEY_END))
    end = _value(_shifted(key.last, 1)) + attribute(uapi.NFTA_SET_ELEM_FLAGS, _INTERVAL_END)
    return _elements(key.first) + _nest(end)


def _shifted(key: bytes, by: int) -> bytes:
    return (int.from_bytes(key) + by).to_bytes(len(key))


def _value(key: bytes, kind: int = uapi.NFTA_SET_ELEM_KEY) -> bytes:
    return _nest(attribute(uapi.NFTA_DATA_VALUE, key), kind)


def _nest(content: bytes, kind: int = uapi.NFTA_LIST_ELEM) -> bytes:
    return attribute(kind | uapi.NLA_F_NESTED, content)


class ElementWriter(NetlinkSocket):
    """A socket for transactions that change only elements.

    Keep the socket open, because closing it blocks until the kernel has freed deleted elements.

    Raises:
        OSError: the kernel has no nftables, or this process lacks the privilege.
    """

    def __init__(self) -> None:
        super().__init__(uapi.NETLINK_NETFILTER)

    def write(self, changes: Iterable[ElementChange]) -> tuple[int, int]:
        """Apply the changes atomically, and return the ruleset's generation before and after.

        This call blocks.

        Raises:
            OSError: the kernel refused.
        """
        *messages, (kind, flags, body) = encode(changes)
        messages.append((kind, flags | uapi.NLM_F_ACK, body))
        batch = _GENERIC.pack(0, 0, uapi.NFNL_SUBSYS_NFTABLES)
        # This request also discards any responses that are left from a refused batch.
        before = request_generation(self)
        self.transact(
            [(uapi.NFNL_MSG_BATCH_BEGIN, 0, batch), *messages, (uapi.NFNL_MSG_BATCH_END, 0, batch)]
        )
        return before, request_generation(self)
