"""Reader and writer of bbolt files: the key-value store of Weave Net and of older podman releases.

The file is a tree of pages; numbers are little-endian.

    page     id u64 | flags u16 | count u16 | overflow u32 | elements
    meta     header | magic u32 | version u32 | page size u32 | flags u32 | root bucket
             | freelist u64 | high-water page u64 | transaction u64
             | FNV-1a of all from the magic to here u64
    bucket   root page u64 | sequence u64 | if the root is 0: one page, inline
    branch   position u32 | key length u32 | page u64                       one element
    leaf     flags u32 | position u32 | key length u32 | value length u32   flag 1: a bucket

A position is an offset from the start of its own element. Pages 0 and 1 are meta pages, and the
valid one with the higher transaction ID describes the last commit. A page with an ``overflow`` of N
continues in the N pages that follow it.

The content of the file is not trusted: a reference that points outside the file, or to a page
already read, raises :class:`BoltError`.

Ref: docs/protocol/addresses.md#state-file-of-weave-net; bbolt, page.go, bucket.go, db.go.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

from weftnet.base.errors import WeftError
from weftnet.state.file import BOLT_MAGIC

VERSION: Final = 2

_PAGE: Final = struct.Struct("<QHHI")
_META: Final = struct.Struct("<IIIIQQQQQ")
_CHECKSUM: Final = struct.Struct("<Q")
_BRANCH: Final = struct.Struct("<IIQ")
_LEAF: Final = struct.Struct("<IIII")
_BUCKET: Final = struct.Struct("<QQ")
_BRANCH_PAGE, _LEAF_PAGE, _META_PAGE, _FREELIST_PAGE = 1, 2, 4, 16
#: Page size of the files that we write. bbolt reads the size from the first meta page, so it need
#: not match the host's memory page size.
_PAGE_SIZE: Final = 4096
_IS_BUCKET: Final = 1
#: The possible page sizes. The second meta page starts one page into the file. If the first meta
#: page is damaged, the page size is unknown, and each of these offsets is tried.
_PAGE_SIZES: Final = tuple(1 << shift for shift in range(9, 17))
_DEPTH_MAX: Final = 32
_FNV_START, _FNV_PRIME = 0xCBF29CE484222325, 0x100000001B3


class BoltError(WeftError):
    """A file that is damaged or not a bbolt file."""


class _Meta(NamedTuple):
    page_size: int
    root: int
    transaction: int


class _Page(NamedTuple):
    """A page; ``data`` begins with the page's header."""

    data: memoryview
    flags: int
    elements: int


def read_bucket(file: bytes, name: bytes, keys: Collection[bytes]) -> dict[bytes, bytes]:
    """Return the values of ``keys`` in the top-level bucket ``name``, or {} if it is missing.

    Raises:
        BoltError: the file is damaged.
    """
    reader = _Reader(memoryview(file))
    for flags, key, value in reader.leaves(reader.page(reader.meta.root)):
        if flags & _IS_BUCKET and key == name:
            return {
                bytes(key): bytes(value)
                for flags, key, value in reader.leaves(reader.bucket_page(value))
                if not flags & _IS_BUCKET and key in keys
            }
    return {}


def read_nested(file: bytes, name: bytes) -> Iterator[tuple[bytes, dict[bytes, memoryview]]]:
    """Yield the name and the values of each bucket in the top-level bucket ``name``.

    Raises:
        BoltError: the file is damaged.
    """
    reader = _Reader(memoryview(file))
    for _, top, outer in reader.leaves(reader.page(reader.meta.root)):
        for _, inner, bucket in reader.leaves(reader.bucket_page(outer)) if top == name else ():
            leaves = reader.leaves(reader.bucket_page(bucket))
            yield bytes(inner), {bytes(key): value for _, key, value in leaves}


def write_bucket(name: bytes, values: Mapping[bytes, bytes]) -> bytes:
    """Return a file with one bucket: two metas, an empty freelist, the root, and one leaf."""
    freelist, root, leaf = 2, 3, 4
    pages = (
        _write_page(freelist, _FREELIST_PAGE, 0, b"")
        + _write_leaf(root, {name: _BUCKET.pack(leaf, 0)}, _IS_BUCKET)
        + _write_leaf(leaf, values, 0)
    )
    end = freelist + len(pages) // _PAGE_SIZE
    metas = b""
    for number in (0, 1):  # bbolt writes the meta of transaction N to page N % 2.
        meta = _META.pack(BOLT_MAGIC, VERSION, _PAGE_SIZE, 0, root, 0, freelist, end, number)
        metas += _write_page(number, _META_PAGE, 0, meta + _CHECKSUM.pack(_fnv(memoryview(meta))))
    return metas + pages


def _write_leaf(number: int, values: Mapping[bytes, bytes], flags: int) -> bytes:
    elements = data = b""
    for index, (key, value) in enumerate(sorted(values.items())):
        position = (len(values) - index) * _LEAF.size + len(data)
        elements += _LEAF.pack(flags, position, len(key), len(value))
        data += key + value
    return _write_page(number, _LEAF_PAGE, len(values), elements + data)


def _write_page(number: int, flags: int, elements: int, body: bytes) -> bytes:
    overflow = (_PAGE.size + len(body) - 1) // _PAGE_SIZE
    page = _PAGE.pack(number, flags, elements, overflow) + body
    return page.ljust((1 + overflow) * _PAGE_SIZE, b"\0")


class _Reader:
    """The pages of one file; ``meta`` is the meta page of the last commit."""

    def __init__(self, file: memoryview) -> None:
        self._file = file
        self._visited: set[int] = set()
        first = self._meta(0)
        sizes = _PAGE_SIZES if first is None else (first.page_size,)
        found = [meta for meta in (first, *map(self._meta, sizes)) if meta is not None]
        if not found:
            raise BoltError("no valid meta page")
        self.meta = max(found, key=lambda meta: meta.transaction)

    def _meta(self, at: int) -> _Meta | None:
        whole = self._file[at + _PAGE.size : at + _PAGE.size + _META.size + _CHECKSUM.size]
        if len(whole) < _META.size + _CHECKSUM.size:
            return None
        magic, version, size, _, root, _, _, _, transaction = _META.unpack_from(whole)
        (checksum,) = _CHECKSUM.unpack_from(whole, _META.size)
        if (magic, version) != (BOLT_MAGIC, VERSION) or size not in _PAGE_SIZES:
            return None
        if checksum != _fnv(whole[: _META.size]):
            return None
        return _Meta(size, root, transaction)

    def page(self, number: int) -> _Page:
        """Return a page with its overflow pages.

        Each page can be read only once, so no walk through the tree is longer than the file.
        """
        size = self.meta.page_size
        start = number * size
        if start + size > len(self._file):
            raise BoltError(f"page {number} is beyond the end")
        _, _, _, overflow = _PAGE.unpack_from(self._file, start)
        if start + (1 + overflow) * size > len(self._file):
            raise BoltError(f"page {number} extends beyond the end")
        numbers = range(number, number + 1 + overflow)
        if not self._visited.isdisjoint(numbers):
            raise BoltError(f"page {number} is reached twice")
        self._visited.update(numbers)
        return _page(self._file[start : start + (1 + overflow) * size])

    def bucket_page(self, bucket: memoryview) -> _Page:
        """Return the root page of the bucket that a leaf's value describes."""
        if len(bucket) < _BUCKET.size:
            raise BoltError("short bucket")
        root, _ = _BUCKET.unpack_from(bucket)
        return self.page(root) if root else _page(bucket[_BUCKET.size :])

    def leaves(self, page: _Page, depth: int = 0) -> Iterator[tuple[int, memoryview, memoryview]]:
        """Yield flags, key and value of all leaf elements below a page, in order."""
        if depth > _DEPTH_MAX:
            raise BoltError("tree too deep")
        if page.flags & _LEAF_PAGE:
            left = len(page.data)
            for at in _elements(page, _LEAF):
                flags, position, key_len, value_len = _LEAF.unpack_from(page.data, at)
                left -= key_len + value_len
                if left < 0:
                    raise BoltError("elements overlap")
                start = at + position
                key = _slice(page.data, start, key_len)
                yield flags, key, _slice(page.data, start + key_len, value_len)
        elif page.flags & _BRANCH_PAGE:
            for at in _elements(page, _BRANCH):
                _, _, number = _BRANCH.unpack_from(page.data, at)
                yield from self.leaves(self.page(number), depth + 1)
        else:
            raise BoltError(f"page of unknown kind {page.flags:#x}")


def _page(data: memoryview) -> _Page:
    if len(data) < _PAGE.size:
        raise BoltError("short page")
    _, flags, count, _ = _PAGE.unpack_from(data)
    return _Page(data, flags, count)


def _elements(page: _Page, element: struct.Struct) -> range:
    end = _PAGE.size + page.elements * element.size
    if end > len(page.data):
        raise BoltError("more elements than the page holds")
    return range(_PAGE.size, end, element.size)


def _slice(data: memoryview, start: int, length: int) -> memoryview:
    if start + length > len(data):
        raise BoltError("an element ends beyond its page")
    return data[start : start + length]


def _fnv(data: memoryview) -> int:
    value = _FNV_START
    for byte in data:
        value = (value ^ byte) * _FNV_PRIME & 0xFFFFFFFFFFFFFFFF
    return value
