"""This module searches a netlink dump of the conntrack table in C, since the table may be huge.

Ref: native/include/weft_conntrack.h.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator

from weftnet.native import ffi, lib


class DumpSearch:
    """A search for the entries whose client, server or original destination port is in ``keys``.

    The client is the source of an entry's original tuple, and the server is the source of its reply
    tuple. Each key is a packed address or port. :meth:`ignore` has an effect only if ``mark`` is
    given, and entries with that conntrack mark are never ignored.
    """

    def __init__(self, keys: Iterable[bytes], mark: int = 0) -> None:
        padded = sorted(bytes([len(key), *key]).ljust(lib.WN_CT_KEY_LEN, b"\0") for key in keys)
        self._keys = ffi.new("uint8_t[]", b"".join(padded))
        self._ignored = ffi.new("wn_ct_flow[]", lib.WN_CT_IGNORED_MAX) if mark else ffi.NULL
        self._search = ffi.new("wn_ct_search *", (self._keys, len(padded), self._ignored, mark))

    def select(self, datagram: bytes) -> Iterator[bytes]:
        """Yield the matching entries of a netlink datagram, and all messages of other types."""
        at, end = 0, len(datagram)
        while (at := lib.wn_ct_find(self._search, datagram, end, at)) < end:
            length = int.from_bytes(datagram[at : at + 4], sys.byteorder)
            yield datagram[at : at + length]
            at += (length + 3) & ~3

    def ends(self) -> tuple[bytes, bytes]:
        """Return the packed addresses of the client and the server of the last entry found."""
        client, server = bytes(self._search.found.client), bytes(self._search.found.server)
        return client[1 : 1 + client[0]], server[1 : 1 + server[0]]

    def ignore(self) -> None:
        """Skip further entries with the same client, server, protocol and port as the last entry.

        The set of ignored flows is a cache, so a few such entries may still be found.
        """
        lib.wn_ct_ignore(self._search)
