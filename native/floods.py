"""This module wraps the C code that sends ARP requests only to the hosts concerned.

Ref: native/include/weft_floods.h.
"""

from __future__ import annotations

from weftnet.native import ffi, lib
from weftnet.native.datapath import Datapath


class FloodTable:
    """The peers that receive each ARP request or neighbour solicitation."""

    def __init__(self, datapath: Datapath) -> None:
        self._datapath = datapath

    def configure(
        self,
        prefix: bytes = b"",
        first: int = 0,
        last: int = 0,
        floods_per_s: int = 0,
        *,
        enabled: bool = True,
    ) -> None:
        """Replace the settings; see ``wn_flood_settings``."""
        values = [enabled, bool(prefix), list(prefix), first, last, floods_per_s]
        lib.wn_floods_set(self._datapath.c, ffi.new("wn_flood_settings *", values))

    def update(self, removed: bytes, added: bytes, *, replace: bool = False) -> None:
        """Remove the receivers in ``removed``, or all with ``replace``, and add those in ``added``.

        Both arguments are sorted lists of packed entries; see ``wn_receivers_update``.

        Raises:
            ValueError: a list is malformed; nothing was changed.
        """
        code = lib.wn_receivers_update(
            self._datapath.c, replace, removed, len(removed), added, len(added)
        )
        if code < 0:
            raise ValueError(f"datapath refused receivers: code {code}")

    def save_recent(self) -> bytes:
        """Return the recently received floods, by which their duplicates are recognised."""
        length = lib.wn_floods_save(self._datapath.c, ffi.NULL, 0)
        saved = bytearray(length)
        return bytes(saved[: lib.wn_floods_save(self._datapath.c, ffi.from_buffer(saved), length)])

    def restore_recent(self, saved: bytes) -> None:
        """Restore the result of :meth:`save_recent` from a data path with the same indices."""
        lib.wn_floods_restore(self._datapath.c, saved, len(saved))
