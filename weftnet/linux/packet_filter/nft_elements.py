"""Changes of the elements of nftables sets by netlink: an encoder without I/O, and a socket.

``nft`` reads all tables, chains and sets of the host before each transaction, which takes ten
milliseconds and more. Elements change with every pod of a cluster, so they are written directly.
A transaction is one datagram::

    BATCH_BEGIN | DELSETELEM or NEWSETELEM: table, set, elements: (key: value)... | ... | BATCH_END

Source of truth: Linux include/uapi/linux/netfilter/nf_tables.h and nfnetlink.h.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from weftnet.linux import uapi
from weftnet.linux.netlink import HEADER, NetlinkSocket, attribute, each_attribute, read_attributes
from weftnet.linux.packet_filter.nft_events import FAMILIES, request_generation

#: Most elements of one transaction, so that it fits the default send buffer of a socket.
ELEMENTS_MAX: Final = 1000

_INTERVAL_END: Final = uapi.NFT_SET_ELEM_INTERVAL_END.to_bytes(4)
_GENERIC: Final = struct.Struct("!BBH")


class Interval(msgspec.Struct, frozen=True, order=True):
    """The keys from ``first`` to ``last``, which must not be the greatest of all.

    For the kernel it is one element if keys have several fields. Otherwise it is two, of which the
    second has the key after the last, and a flag.
    """

    first: bytes
    last: bytes
    is_concatenated: bool = False


Key = bytes | Interval


class ElementChange(msgspec.Struct, frozen=True):
    """The keys to delete from a set, and those to add, in the kernel's form."""

    family: str
    table: str
    name: str
    deleted: Sequence[Key]
    added: Sequence[Key]
    #: Whether all keys are deleted first.
    flushes: bool = False


def encode(changes: Iterable[ElementChange]) -> Iterator[tuple[int, int, bytes]]:
    """Yield type, flags and body of a message for each kind of change of each set."""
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
    """List the keys of a set. Blocks.

    Raises:
        OSError: the kernel refused, or has no such set.
    """
    found: list[Key] = []
    for key, is_start, last in sorted(_read_elements(_head(family, table, name))):
        if is_start:
            found.append(Interval(key, last, is_concatenated=True) if last else key)
        elif found and isinstance(first := found[-1], bytes):  # nft also writes an end at 0
            found[-1] = Interval(first, _shifted(key, -1))
    return found


def find_keys(family: str, table: str, name: str, keys: Iterable[bytes]) -> set[bytes]:
    """Return those of ``keys`` that a set or one of its intervals has, however large it is. Blocks.

    Raises:
        OSError: the kernel refused, as it does if the set has keys of another length.
    """
    head, found = _head(family, table, name), set[bytes]()
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        for key in keys:
            with suppress(FileNotFoundError):
                kernel.request(
                    uapi.NFNL_SUBSYS_NFTABLES << 8 | uapi.NFT_MSG_GETSETELEM,
                    head + _nest(_elements(key), uapi.NFTA_SET_ELEM_LIST_ELEMENTS),
                )
                found.add(key)
    return found


def _read_elements(head: bytes) -> Iterator[tuple[bytes, bool, bytes]]:
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        for message in kernel.stream(
            uapi.NFNL_SUBSYS_NFTABLES << 8 | uapi.NFT_MSG_GETSETELEM, head
        ):
            listed = read_attributes(message[HEADER.size + _GENERIC.size :]).get(
                uapi.NFTA_SET_ELEM_LIST_ELEMENTS, b""
            )
            for _, element in each_attribute(listed):
                parts = read_attributes(element)
                first, last = (
                    bytes(read_attributes(parts.get(each, b"")).get(uapi.NFTA_DATA_VALUE, b""))
                    for each in (uapi.NFTA_SET_ELEM_KEY, uapi.NFTA_SET_ELEM_KEY_END)
                )
                yield first, parts.get(uapi.NFTA_SET_ELEM_FLAGS) != _INTERVAL_END, last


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

    Keep it open: closing it waits until the kernel has freed the deleted elements.

    Raises:
        OSError: the kernel has no nftables, or this process lacks the privilege.
    """

    def __init__(self) -> None:
        super().__init__(uapi.NETLINK_NETFILTER)

    def write(self, changes: Iterable[ElementChange]) -> tuple[int, int]:
        """Make all changes or none; return the generations before and after. Blocks.

        Raises:
            OSError: the kernel refused.
        """
        *messages, (kind, flags, body) = encode(changes)
        messages.append((kind, flags | uapi.NLM_F_ACK, body))
        batch = _GENERIC.pack(0, 0, uapi.NFNL_SUBSYS_NFTABLES)
        before = request_generation(self)  # which also skips the responses to a refused batch
        self.transact(
            [(uapi.NFNL_MSG_BATCH_BEGIN, 0, batch), *messages, (uapi.NFNL_MSG_BATCH_END, 0, batch)]
        )
        return before, request_generation(self)
