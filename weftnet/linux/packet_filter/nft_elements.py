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

from weftnet.linux.netlink import (
    ACK,
    CREATE,
    HEADER,
    NETFILTER,
    NetlinkSocket,
    attribute,
    each_attribute,
    read_attributes,
)
from weftnet.linux.packet_filter.nft_events import FAMILIES, SUBSYSTEM, request_generation

#: Most elements of one transaction, so that it fits the default send buffer of a socket.
ELEMENTS_MAX: Final = 1000

_BATCH_BEGIN, _BATCH_END = 0x10, 0x11
_NEW_ELEMENTS, _GET_ELEMENTS, _DELETE_ELEMENTS = 12, 13, 14
_TABLE, _SET, _ELEMENTS = 1, 2, 3
#: NFTA_LIST_ELEM, NFTA_SET_ELEM_KEY and NFTA_DATA_VALUE have the same number.
_FIRST: Final = 1
_FLAGS, _KEY_END = 3, 10
_INTERVAL_END: Final = (1).to_bytes(4)
_NESTED: Final = 0x8000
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
            yield SUBSYSTEM << 8 | _DELETE_ELEMENTS, 0, head
        for kind, flags, keys in (
            (_DELETE_ELEMENTS, 0, change.deleted),
            (_NEW_ELEMENTS, CREATE, change.added),
        ):
            if keys:
                elements = b"".join(map(_elements, keys))
                yield SUBSYSTEM << 8 | kind, flags, head + _nest(elements, _ELEMENTS)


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
    with NetlinkSocket(NETFILTER) as kernel:
        for key in keys:
            with suppress(FileNotFoundError):
                kernel.request(
                    SUBSYSTEM << 8 | _GET_ELEMENTS, head + _nest(_elements(key), _ELEMENTS)
                )
                found.add(key)
    return found


def _read_elements(head: bytes) -> Iterator[tuple[bytes, bool, bytes]]:
    with NetlinkSocket(NETFILTER) as kernel:
        for message in kernel.stream(SUBSYSTEM << 8 | _GET_ELEMENTS, head):
            listed = read_attributes(message[HEADER.size + _GENERIC.size :]).get(_ELEMENTS, b"")
            for _, element in each_attribute(listed):
                parts = read_attributes(element)
                first, last = (
                    bytes(read_attributes(parts.get(each, b"")).get(_FIRST, b""))
                    for each in (_FIRST, _KEY_END)
                )
                yield first, parts.get(_FLAGS) != _INTERVAL_END, last


def _head(family: str, table: str, name: str) -> bytes:
    return _GENERIC.pack(FAMILIES[family], 0, 0) + attribute(_TABLE, table) + attribute(_SET, name)


def _elements(key: Key) -> bytes:
    if isinstance(key, bytes):
        return _nest(_value(key))
    if key.is_concatenated:
        return _nest(_value(key.first) + _value(key.last, _KEY_END))
    end = _value(_shifted(key.last, 1)) + attribute(_FLAGS, _INTERVAL_END)
    return _elements(key.first) + _nest(end)


def _shifted(key: bytes, by: int) -> bytes:
    return (int.from_bytes(key) + by).to_bytes(len(key))


def _value(key: bytes, kind: int = _FIRST) -> bytes:
    return _nest(attribute(_FIRST, key), kind)


def _nest(content: bytes, kind: int = _FIRST) -> bytes:
    return attribute(kind | _NESTED, content)


class ElementWriter(NetlinkSocket):
    """A socket for transactions that change only elements.

    Keep it open: closing it waits until the kernel has freed the deleted elements.

    Raises:
        OSError: the kernel has no nftables, or this process lacks the privilege.
    """

    def __init__(self) -> None:
        super().__init__(NETFILTER)

    def write(self, changes: Iterable[ElementChange]) -> tuple[int, int]:
        """Make all changes or none; return the generations before and after. Blocks.

        Raises:
            OSError: the kernel refused.
        """
        *messages, (kind, flags, body) = encode(changes)
        messages.append((kind, flags | ACK, body))
        batch = _GENERIC.pack(0, 0, SUBSYSTEM)
        before = request_generation(self)  # which also skips the responses to a refused batch
        self.transact([(_BATCH_BEGIN, 0, batch), *messages, (_BATCH_END, 0, batch)])
        return before, request_generation(self)
