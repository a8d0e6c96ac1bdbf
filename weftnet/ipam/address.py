"""IPAM represents IPv4 addresses, ranges and CIDRs as plain integers, with these types.

An address is the 32-bit integer that its octets form, with the first octet most significant. A
range is half-open: ``[start, end)``. Address arithmetic never overflows 32 bits, because
:func:`parse_universe` refuses an allocation range that would end at 2^32.

Ref: docs/protocol/addresses.md#numbers-ranges-and-subnets; vectors ``ipam_space.json``
(ranges) and ``ipam_gossip.json`` (subnets).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache
from ipaddress import IPv6Address
from typing import Final, NamedTuple, Self

from weftnet.base.errors import ConfigError

ADDRESS_MAX: Final = 0xFFFFFFFF
BITS: Final = 32
_BITS_V6: Final = 128
#: Minimum number of addresses in a subnet to allocate from, which is a /30.
SUBNET_SIZE_MIN: Final = 4


class AddressError(ConfigError):
    """A text that is not a valid address, CIDR or subnet."""


def parse_address(text: str) -> int:
    """Parse a dotted-decimal address. Raises AddressError.

    A leading zero is refused, because some programs read such a number as octal.
    """
    value = _octets(text)
    if value is None:
        raise AddressError(f"invalid IP Address: {text}")
    return value


def _octets(text: str) -> int | None:
    parts = text.split(".")
    if len(parts) != 4:
        return None
    value = 0
    for part in parts:
        if not (part.isascii() and part.isdecimal() and len(part) <= 3):
            return None
        if int(part) > 255 or (len(part) > 1 and part[0] == "0"):
            return None
        value = value << 8 | int(part)
    return value


def _is_v6(text: str) -> bool:
    try:
        return IPv6Address(text).scope_id is None
    except ValueError:
        return False


def format_address(value: int) -> str:
    """Return an address in dotted decimal."""
    return f"{value >> 24}.{value >> 16 & 255}.{value >> 8 & 255}.{value & 255}"


class Range(NamedTuple):
    """A range of addresses ``[start, end)`` with ``start <= end``."""

    start: int
    end: int

    @property
    def size(self) -> int:
        """Number of addresses."""
        return self.end - self.start

    def contains(self, value: int) -> bool:
        """Return whether an address lies inside the range."""
        return self.start <= value < self.end

    def overlaps(self, other: Range) -> bool:
        """Return whether two ranges share an address."""
        return self.start < other.end and other.start < self.end

    def covers(self, other: Range) -> bool:
        """Return whether all of ``other`` lies inside this range."""
        return self.start <= other.start and other.end <= self.end

    def as_cidr_text(self) -> str:
        """Format the range as ``start/prefix`` if its size is a power of two, else ``first-last``.

        An empty range has no last address. It is written as ``start/32``, as in Weave Net.
        """
        size = self.size
        if size & (size - 1) == 0:
            return f"{format_address(self.start)}/{BITS + 1 - max(size, 1).bit_length()}"
        return str(self)

    def __str__(self) -> str:
        """Format the range as ``first-last``, the last address included."""
        return f"{format_address(self.start)}-{format_address(self.end - 1)}"


class Cidr(NamedTuple):
    """An address, which may have host bits, and a prefix length."""

    addr: int
    prefix_len: int

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse ``a.b.c.d/len``.

        Raises:
            AddressError: the text has another form. Weave Net's clients depend on the wording of
                the message.
        """
        head, _, tail = text.partition("/")
        value = _octets(head)
        # The prefix length may have leading zeros, because no program reads it as octal.
        digits = tail.lstrip("0") or tail[:1]
        if not (digits.isascii() and digits.isdecimal() and len(digits) <= 3):
            raise AddressError(f"invalid CIDR address: {text}")
        if value is None and int(digits) <= _BITS_V6 and _is_v6(head):
            raise AddressError(f"invalid Non-IPv4 address not supported: {text}")
        if value is None or int(digits) > BITS:
            raise AddressError(f"invalid CIDR address: {text}")
        return cls(value, int(digits))

    @classmethod
    def parse_subnet(cls, text: str) -> Self:
        """Parse a subnet to allocate addresses from: no host bits, /30 or larger, not /0.

        Raises:
            AddressError: the subnet breaks a rule, which the message names. The size is checked
                before the host bits.
        """
        found = cls.parse(text)
        if found.prefix_len == 0 or found.size < SUBNET_SIZE_MIN:
            raise AddressError(f"invalid subnet - smaller than minimum size 4: {text}")
        if not found.is_subnet:
            raise AddressError(
                f"invalid subnet - bits after network prefix are not all zero: {text}"
            )
        return found

    @property
    def size(self) -> int:
        """Number of addresses; 2^32 for a /0."""
        return 1 << (BITS - self.prefix_len)

    @property
    def is_subnet(self) -> bool:
        """True if all host bits are zero."""
        return self.addr & (self.size - 1) == 0

    @property
    def range(self) -> Range:
        """Range of :attr:`size` addresses that starts at ``addr``, even if host bits are set."""
        return _range_of(self, 0)

    @property
    def host_range(self) -> Range:
        """Range of the subnet without its first and last address, which are never allocated."""
        return _range_of(self, 1)

    def __str__(self) -> str:
        return f"{format_address(self.addr)}/{self.prefix_len}"


@lru_cache(maxsize=16)  # all requests use the same few subnets
def _range_of(cidr: Cidr, margin: int) -> Range:
    return Range(cidr.addr + margin, cidr.addr + cidr.size - margin)


def parse_universe(text: str) -> Cidr:
    """Parse the allocation range (``--ipalloc-range``), from which all nodes allocate.

    Raises:
        AddressError: the text is not a usable subnet, or the subnet contains 255.255.255.255.
    """
    found = Cidr.parse_subnet(text)
    if found.range.end > ADDRESS_MAX:
        raise AddressError(f"invalid range - must not contain 255.255.255.255: {found}")
    return found


def biggest_aligned(where: Range) -> Range:
    """Return a large CIDR block inside ``where``, which can be donated to another peer.

    The block's size is a power of two, and its start is a multiple of that size. The block covers
    more than a quarter of ``where``.
    """
    size = where.size
    if size == 0:
        return where
    block = 1 << (size.bit_length() - 1)
    over = size - block
    lead = where.start % block
    if lead == 0:
        return Range(where.start, where.start + block)
    if block - lead <= over:
        start = where.start + (block - lead)
        return Range(start, start + block)
    block >>= 1
    start = where.start + ((block - lead) if block >= lead else (2 * block - lead))
    return Range(start, start + block)


def cidrs(where: Range) -> Iterator[Cidr]:
    """Yield the fewest aligned blocks that cover exactly ``where``, in order."""
    start, end = where
    while start < end:
        size = 1 << ((end - start).bit_length() - 1)
        if start:
            size = min(size, start & -start)
        yield Cidr(start, BITS + 1 - size.bit_length())
        start += size


def merge_adjacent(ranges: Iterable[Range]) -> list[Range]:
    """Join the ranges that touch each other. ``ranges`` must be sorted and disjoint."""
    out: list[Range] = []
    for run in ranges:
        if out and out[-1].end == run.start:
            out[-1] = Range(out[-1].start, run.end)
        else:
            out.append(run)
    return out


def subtract(ranges: Iterable[Range], minus: Iterable[Range]) -> list[Range]:
    """Return the parts of ``ranges`` that are not in ``minus``.

    Each of the two arguments must be sorted and disjoint.
    """
    out: list[Range] = []
    holes = list(minus)
    index = 0
    for run in ranges:
        start, end = run
        while index < len(holes) and holes[index].end <= start:
            index += 1
        at = index
        while at < len(holes) and holes[at].start < end:
            if holes[at].start > start:
                out.append(Range(start, holes[at].start))
            start = max(start, holes[at].end)
            at += 1
        if start < end:
            out.append(Range(start, end))
    return out
