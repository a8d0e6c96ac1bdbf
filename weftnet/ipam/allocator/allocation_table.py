"""AllocationTable records which ident uses each address on this host, in little memory.

An *ident* is the name under which an address is allocated, such as a container's ID. An address has
one ident, and an ident may have any number of addresses.

The table has to hold a million rows, and a Python dict of a million short strings takes 150 MB. So
each column is an array, and all idents share one buffer. Hexadecimal container IDs are packed to
half their length. Two open-addressing hash tables find a row's number by ident and by address. A
row takes about 21 bytes plus its ident. Rows keep the order in which they were added.

Each modification is recorded in the undo journal. Its address is also added to ``touched``, so that
the next commit writes it to the store.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from functools import lru_cache
from typing import Final

from weftnet.ipam.address import Cidr
from weftnet.ipam.allocator.journal import Journal
from weftnet.ipam.store import Allocation

#: The longest ident, in bytes.
IDENT_LEN_MAX: Final = 0xFFFF

_EMPTY, _TOMB = -1, -2
_SLOTS_MIN: Final = 64
#: The highest offset into the text buffer that fits in four bytes.
_OFFSET32_MAX: Final = 0xFFFFFFFF
_DEAD: Final = 0xFF
_PREFIX, _CONTAINER, _HEX = 0x3F, 0x40, 0x80


@lru_cache(maxsize=1)  # a request looks its ident up, and then adds it
def _pack(ident: str) -> tuple[bytes, int]:
    """Encode an ident; return its bytes, and ``_HEX`` if these are packed hex digits, else 0."""
    size = len(ident)
    if size >= 8 and not size & 1 and ident.isalnum():
        try:
            packed = bytes.fromhex(ident)
        except ValueError:
            pass
        else:
            if packed.hex() == ident:
                return packed, _HEX
    return ident.encode("utf-8", "surrogatepass"), 0


def _mix(addr: int) -> int:
    """Return a hash of an address.

    Addresses come in sequence: without mixing they would form one long run in the hash table, and
    each search would have to walk to its end.
    """
    return addr * 0x9E3779B1 >> 12


class AllocationTable:
    """The table of all addresses in use on this host."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        #: The addresses changed since the caller last emptied this set.
        self.touched: set[int] = set()
        self._count = 0
        self._addrs = array("I")
        self._flags = bytearray()
        self._offsets = array("I")
        self._texts = bytearray()
        self._by_ident = array("i", [_EMPTY]) * _SLOTS_MIN
        self._by_addr = array("i", [_EMPTY]) * _SLOTS_MIN
        self._mask = _SLOTS_MIN - 1
        self._used = 0  # slots that are not empty, in either table

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Allocation]:
        return (self._row(row) for row in range(len(self._addrs)) if self._flags[row] != _DEAD)

    # --- lookup ----------------------------------------------------------------------------------

    def at(self, addr: int) -> Allocation | None:
        """Return the allocation of ``addr``; None if there is none."""
        slot = self._slot_of_addr(addr)
        return None if slot is None else self._row(self._by_addr[slot])

    def of(self, ident: str) -> list[Allocation]:
        """List the addresses that ``ident`` holds, oldest first."""
        rows = self._rows_of(ident)
        return [self._row(row) for row in sorted(rows)] if rows else []

    def cidrs_of(self, ident: str) -> tuple[Cidr, ...]:
        """List the addresses that ``ident`` holds with their prefix lengths, oldest first."""
        return tuple(map(cidr_of, self.of(ident)))

    def addresses(self) -> set[int]:
        """Return all addresses, without decoding their idents."""
        rows = zip(self._addrs, self._flags, strict=True)
        return {addr for addr, flags in rows if flags != _DEAD}

    def by_ident(self) -> Iterator[tuple[str, tuple[Cidr, ...]]]:
        """Yield all addresses grouped by ident, oldest first."""
        several: set[str] = set()
        for allocation in self:
            if allocation.ident in several:
                continue
            held = self.cidrs_of(allocation.ident)
            if len(held) > 1:
                several.add(allocation.ident)
            yield allocation.ident, held

    def _rows_of(self, ident: str) -> list[int]:
        data, packed = _pack(ident)
        size, mask, table = len(data), self._mask, self._by_ident
        slot = hash(data) & mask
        rows = []
        while (row := table[slot]) != _EMPTY:
            if row >= 0 and self._flags[row] & _HEX == packed:
                start = self._offsets[row]
                if (
                    self._texts[start] | self._texts[start + 1] << 8 == size
                    and self._texts[start + 2 : start + 2 + size] == data
                ):
                    rows.append(row)
            slot = (slot + 1) & mask
        return rows

    def _slot_of_addr(self, addr: int) -> int | None:
        slot, mask, table = _mix(addr) & self._mask, self._mask, self._by_addr
        while (row := table[slot]) != _EMPTY:
            if row >= 0 and self._addrs[row] == addr:
                return slot
            slot = (slot + 1) & mask
        return None

    def _text(self, row: int) -> bytes:
        start = self._offsets[row]
        size = self._texts[start] | self._texts[start + 1] << 8
        return bytes(self._texts[start + 2 : start + 2 + size])

    def _row(self, row: int) -> Allocation:
        flags, text = self._flags[row], self._text(row)
        ident = text.hex() if flags & _HEX else text.decode("utf-8", "surrogatepass")
        return Allocation(self._addrs[row], flags & _PREFIX, ident, bool(flags & _CONTAINER))

    # --- modification ----------------------------------------------------------------------------

    def add(self, allocation: Allocation) -> None:
        """Add an allocation for an address that has none. The ident must not be too long."""
        self._journal.record(self._raw_remove, allocation.addr)
        self.touched.add(allocation.addr)
        self._raw_add(allocation)

    def remove(self, addr: int) -> Allocation | None:
        """Remove the allocation of an address and return it; None if there was none."""
        found = self.at(addr)
        if found is not None:
            self._journal.record(self._raw_add, found)
            self.touched.add(addr)
            self._raw_remove(addr)
        return found

    def _raw_add(self, allocation: Allocation) -> None:
        if 3 * self._used >= 2 * self._mask:
            self._rebuild()
        data, packed = _pack(allocation.ident)
        row = len(self._addrs)
        self._addrs.append(allocation.addr)
        self._flags.append(
            allocation.prefix_len | packed | (_CONTAINER if allocation.is_container else 0)
        )
        if len(self._texts) > _OFFSET32_MAX and self._offsets.typecode == "I":
            self._offsets = array("Q", self._offsets)
        self._offsets.append(len(self._texts))
        self._texts += len(data).to_bytes(2, "little")
        self._texts += data
        self._insert(row, hash(data))
        self._count += 1

    def _insert(self, row: int, ident_hash: int) -> None:
        mask, by_ident, by_addr = self._mask, self._by_ident, self._by_addr
        slot = ident_hash & mask
        while by_ident[slot] != _EMPTY:
            slot = (slot + 1) & mask
        by_ident[slot] = row
        slot = _mix(self._addrs[row]) & mask
        while by_addr[slot] != _EMPTY:
            slot = (slot + 1) & mask
        by_addr[slot] = row
        self._used += 1

    def _raw_remove(self, addr: int) -> None:
        slot = self._slot_of_addr(addr)
        if slot is None:
            return
        row = self._by_addr[slot]
        self._by_addr[slot] = _TOMB
        slot = hash(self._text(row)) & self._mask
        while self._by_ident[slot] != row:
            slot = (slot + 1) & self._mask
        self._by_ident[slot] = _TOMB
        self._flags[row] = _DEAD
        self._count -= 1

    def _rebuild(self) -> None:
        """Rebuild both hash tables, with spare capacity and without tombstones.

        If more than half of the rows are deleted ones, the columns are compacted as well.
        """
        if 2 * self._count < len(self._addrs):
            self._compact()
        size = _SLOTS_MIN
        while size < 3 * self._count:
            size *= 2
        self._mask, self._used = size - 1, 0
        self._by_ident = array("i", [_EMPTY]) * size
        self._by_addr = array("i", [_EMPTY]) * size
        for row in range(len(self._addrs)):
            if self._flags[row] != _DEAD:
                self._insert(row, hash(self._text(row)))

    def _compact(self) -> None:
        kept = [row for row in range(len(self._addrs)) if self._flags[row] != _DEAD]
        texts, offsets = bytearray(), array(self._offsets.typecode)
        for row in kept:
            data = self._text(row)
            offsets.append(len(texts))
            texts += len(data).to_bytes(2, "little")
            texts += data
        self._addrs = array("I", (self._addrs[row] for row in kept))
        self._flags = bytearray(self._flags[row] for row in kept)
        self._texts, self._offsets = texts, offsets


def cidr_of(allocation: Allocation) -> Cidr:
    """Return an allocation's address with its prefix length."""
    return Cidr(allocation.addr, allocation.prefix_len)
