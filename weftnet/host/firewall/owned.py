"""Conversion of the address ranges that this peer owns to networks in the packet filter's set.

Source of truth: docs/protocol/addresses.md#owned-ranges-on-the-host (``no-masq-local``):
neighbouring ranges are merged first, then covered by the fewest networks.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network, summarize_address_range

import msgspec


class Delta(msgspec.Struct, frozen=True):
    """The change of owned networks. ``wanted`` are all of them after the change, in order."""

    wanted: tuple[IPv4Network, ...]
    added: tuple[IPv4Network, ...]
    removed: tuple[IPv4Network, ...]


class OwnedRanges:
    """The record of the networks that were last asked for."""

    def __init__(self) -> None:
        self._networks: tuple[IPv4Network, ...] = ()

    @property
    def networks(self) -> tuple[IPv4Network, ...]:
        """The networks that were last asked for."""
        return self._networks

    def start_with(self, networks: Iterable[IPv4Network]) -> None:
        """Begin with the networks that the previous process has left in the packet filter."""
        self._networks = tuple(sorted(networks))

    def change(self, ranges: Iterable[tuple[int, int]]) -> Delta | None:
        """Set the owned ranges (start, end; end exclusive); return None if nothing changes."""
        wanted = cover(ranges)
        if wanted == self._networks:
            return None
        before, after = set(self._networks), set(wanted)
        self._networks = wanted
        return Delta(
            wanted,
            tuple(each for each in wanted if each not in before),
            tuple(sorted(before - after)),
        )


def cover(ranges: Iterable[tuple[int, int]]) -> tuple[IPv4Network, ...]:
    """Return the fewest networks that hold exactly the addresses of these ranges, in order.

    Empty ranges are ignored.

    Raises:
        ValueError: an end is outside of IPv4.
    """
    merged: list[list[int]] = []
    for start, end in sorted(ranges):
        if start >= end:
            continue
        if merged and start <= merged[-1][1]:
            merged[-1][1] = max(merged[-1][1], end)
        else:
            merged.append([start, end])
    return tuple(
        network
        for start, end in merged
        for network in summarize_address_range(IPv4Address(start), IPv4Address(end - 1))
    )
