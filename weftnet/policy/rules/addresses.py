"""IPv4 and IPv6 addresses as canonical text, and as integers in one common number space. Sans-IO.

An IPv4 address is its usual 32-bit value. An IPv6 address is its 128-bit value plus 2^128. One
sorted list of ranges can therefore hold both families, and an IPv4 range never overlaps or adjoins
an IPv6 range: ``0.0.0.0/0`` contains no IPv6 address, and ``::/0`` contains no IPv4 address.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import Final

from weftnet.base.ip import Family, Network, pack, unpack

#: The first and the last address of a range, as integers from :func:`number_of`.
Range = tuple[int, int]

_IPV6_START: Final = 1 << Family.IPV6.bits


def canonical_address(text: str) -> str:
    """Return the canonical spelling of an address, or "" if the text is not an address."""
    try:
        return unpack(pack(text))
    except OSError, ValueError:
        return ""


def canonical_addresses(texts: Iterable[str]) -> tuple[str, ...]:
    """Return the addresses in canonical spelling, IPv4 first; skip invalid and unspecified ones."""
    found = (each for each in map(canonical_address, texts) if each not in ("", "0.0.0.0", "::"))
    return tuple(sorted(found, key=lambda each: Family.of(each).version))


def of_family(addresses: Iterable[str], family: Family) -> tuple[str, ...]:
    """Return the addresses of one family."""
    return tuple(each for each in addresses if Family.of(each) is family)


def families_of(addresses: Iterable[str]) -> tuple[Family, ...]:
    """Return the families that occur among addresses, IPv4 first."""
    found = set(map(Family.of, addresses))
    return tuple(each for each in Family if each in found)


def preferred(addresses: Sequence[str], family: Family) -> str:
    """Return the first address of a family, else the first of the other one, else ""."""
    return next(iter(of_family(addresses, family) or addresses), "")


def number_of(address: str) -> int:
    """Convert an address to its integer in the common number space of both families."""
    return _start(Family.of(address)) + int.from_bytes(pack(address), "big")


def address_of(number: int) -> str:
    """Convert an integer from :func:`number_of` back to an address."""
    family = Family.IPV4 if number < _IPV6_START else Family.IPV6
    return unpack((number - _start(family)).to_bytes(family.bits // 8, "big"))


def range_of(network: Network) -> Range:
    """Return the first and the last address of a network as integers."""
    first = _start(Family.of(network)) + int(network.network_address)
    return first, first + network.num_addresses - 1


def is_within(number: int, ranges: Sequence[Range]) -> bool:
    """Return whether a number is in one of the ranges, which must be disjoint and sorted."""
    after = bisect_right(ranges, number, key=itemgetter(0))
    return after > 0 and number <= ranges[after - 1][1]


def ranges_in(ranges: Iterable[Range], family: Family) -> tuple[Range, ...]:
    """Return the ranges of one family."""
    return tuple(each for each in ranges if (each[0] < _IPV6_START) is (family is Family.IPV4))


def _start(family: Family) -> int:
    return 0 if family is Family.IPV4 else _IPV6_START
