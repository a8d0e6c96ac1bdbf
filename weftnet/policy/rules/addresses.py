"""Addresses of both families: as text in one spelling, and as numbers on one line. Without I/O.

IPv6 begins far behind IPv4 on that line. So one sorted list of ranges holds both families, and no
range of one touches the other: ``0.0.0.0/0`` has no IPv6 address, and ``::/0`` no IPv4 address.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import Final

from weftnet.base.ip import Family, Network, pack, unpack

#: A first and a last number.
Range = tuple[int, int]

_IPV6_START: Final = 1 << Family.IPV6.bits


def canonical_address(text: str) -> str:
    """Return an address in the spelling by which it is compared; "" if the text is none."""
    try:
        return unpack(pack(text))
    except (OSError, ValueError):
        return ""


def canonical_addresses(texts: Iterable[str]) -> tuple[str, ...]:
    """Return those of the texts that a host can have as its address, IPv4 first."""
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
    """Return an address as a number."""
    return _start(Family.of(address)) + int.from_bytes(pack(address), "big")


def address_of(number: int) -> str:
    """Return the address that has a number."""
    family = Family.IPV4 if number < _IPV6_START else Family.IPV6
    return unpack((number - _start(family)).to_bytes(family.bits // 8, "big"))


def range_of(network: Network) -> Range:
    """Return the numbers of a network."""
    first = _start(Family.of(network)) + int(network.network_address)
    return first, first + network.num_addresses - 1


def is_within(number: int, ranges: Sequence[Range]) -> bool:
    """Return whether a number is in one of some ranges, which are disjoint and in order."""
    after = bisect_right(ranges, number, key=itemgetter(0))
    return after > 0 and number <= ranges[after - 1][1]


def ranges_in(ranges: Iterable[Range], family: Family) -> tuple[Range, ...]:
    """Return the ranges of one family."""
    return tuple(each for each in ranges if (each[0] < _IPV6_START) is (family is Family.IPV4))


def _start(family: Family) -> int:
    return 0 if family is Family.IPV4 else _IPV6_START
