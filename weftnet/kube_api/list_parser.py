"""Incremental parsing of a list of API objects. Sans-IO.

The API server ignores ``limit`` when it responds from its cache, and 5,000 Nodes are over 50 MB of
JSON. So items are taken out as they arrive. A tokeniser in Python would be too slow. Instead the
parser looks for the key with which all items begin, and lets the decoder confirm that the bytes
before it are whole items.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec

#: etcd stores objects of up to 1.5 MiB, which may be several times as long in JSON.
OBJECT_LEN_MAX: Final = 64 << 20
_FIRST_ITEM: Final = re.compile(rb'"items"\s*:\s*\[\s*(\{\s*"\w+")')
_HEAD_LEN_MAX: Final = 16 << 10


class ListMeta(msgspec.Struct, rename="camel"):
    """The metadata of a list; ``token`` requests its next page."""

    resource_version: str = ""
    token: str = msgspec.field(name="continue", default="")


class _List(msgspec.Struct):
    metadata: ListMeta
    items: list[msgspec.Raw] | None = None


_items: Final = msgspec.json.Decoder(list[msgspec.Raw])
_list: Final = msgspec.json.Decoder(_List)


class ListParser:
    """The parser of one response."""

    def __init__(self) -> None:
        self._head = b""
        self._boundary = b""
        self._rest = bytearray()
        #: The length from which to try again; it doubles, so that the work stays linear.
        self._wanted = 0

    def feed(self, data: bytes) -> list[msgspec.Raw]:
        """Return some of the items that are complete with these bytes.

        Raises:
            msgspec.DecodeError: an item is too long.
        """
        rest = self._rest
        rest += data
        if len(rest) > OBJECT_LEN_MAX:
            raise msgspec.DecodeError(f"an object exceeds {OBJECT_LEN_MAX} bytes")
        if not self._head and (first := _FIRST_ITEM.search(bytes(rest[:_HEAD_LEN_MAX]))):
            self._head, self._boundary = bytes(rest[: first.start(1)]), b"," + first[1]
            del rest[: first.start(1)]
        if not self._head or len(rest) < self._wanted:
            return []
        self._wanted = 2 * len(rest)
        if (end := rest.rfind(self._boundary)) < 0:
            return []
        try:
            items = _items.decode(b"[" + rest[:end] + b"]")
        except msgspec.DecodeError:  # the key was within an item
            return []
        del rest[: end + 1]
        self._wanted = 0
        return items

    def finish(self) -> tuple[list[msgspec.Raw], ListMeta]:
        """Return the other items, and the metadata.

        Raises:
            msgspec.DecodeError: the response is not a whole list.
        """
        found = _list.decode(self._head + self._rest)
        return found.items or [], found.metadata
