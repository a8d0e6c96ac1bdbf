"""Kinds of overlay traffic, and how much of each a third-party rule matches. Without I/O."""

from __future__ import annotations

import socket
from collections.abc import Iterable
from enum import IntEnum
from typing import Final

import msgspec

from weftnet.base.ip import Family, Network
from weftnet.host.firewall.chain_rules import (
    ACCEPT,
    BRIDGE_IN,
    DESTINATION,
    IN,
    OUT,
    PROTOCOL,
    RETURN,
    SOURCE,
    STATE,
    TRANSPORT,
    UNMARKED,
    Condition,
    Rule,
)

#: Names of all ports that a node makes. Not every kernel can match the bridge of a port in nft.
PORTS: Final = "vethwe*"
NEW, ESTABLISHED = "new", "established"
_AT_SOURCE: Final = (IN, BRIDGE_IN, SOURCE)

#: Protocol, first and last address.
_Span = tuple[str, int, int]


class Overlay(msgspec.Struct, frozen=True):
    """What rules can know a network by.

    ``networks`` hold the addresses of its containers, which need IPv6 if ``with_ipv6`` is true.
    ``uplinks`` are the interfaces of the host's default routes. ``has_docker`` is true if the
    node may publish the ports of Docker's containers.
    """

    bridge: str
    networks: tuple[Network, ...] = ()
    with_ipv6: bool = False
    uplinks: tuple[str, ...] = ()
    has_docker: bool = False


class Match(IntEnum):
    """How many packets of a flow match. Conditions together match as the least of them does."""

    NONE = 0
    PERHAPS = 1
    SOME = 2
    ALL = 3


class Flow:
    """The packets of one protocol and conntrack state from containers, to containers, or both.

    With ``sees_ports``, interfaces are ports of the bridge, as in the family ``bridge``.
    """

    def __init__(
        self,
        overlay: Overlay,
        protocol: str,
        ends: Iterable[str] = (SOURCE, DESTINATION),
        state: str = NEW,
        *,
        sees_ports: bool = False,
    ) -> None:
        #: The ends at which a container is.
        self.ends = frozenset(ends)
        self.state = state
        self._overlay, self._protocol, self._sees_ports = overlay, protocol, sees_ports
        self._spans = [
            (int(each.network_address), int(each.broadcast_address))
            for each in overlay.networks
            if Family.of(each).nft == protocol
        ]

    def match(self, rule: Rule) -> Match:
        """Return how many of the packets match a rule."""
        least = Match.ALL
        for each in rule.conditions:
            least = min(least, self._match(each, rule))
            if not least:
                break
        return least

    def is_named(self, rule: Rule) -> bool:
        """Return whether a rule that matches has the overlay's bridge or addresses in it."""
        return any(
            self._is_inside(each) and not each.negated and self._match(each, rule) > Match.PERHAPS
            for each in rule.conditions
            if each.key not in ("", PROTOCOL, STATE, TRANSPORT)
        )

    def _is_inside(self, each: Condition) -> bool:
        return (SOURCE if each.key in _AT_SOURCE else DESTINATION) in self.ends

    def _match(self, each: Condition, rule: Rule) -> Match:
        if each == UNMARKED and rule.verdict in (ACCEPT, RETURN):
            return Match.ALL  # guarded ports are not among the flows that have to pass
        if each.key in (SOURCE, DESTINATION):
            return self._match_addresses(each)
        if each.key in (PROTOCOL, STATE):
            is_in = (self._protocol if each.key == PROTOCOL else self.state) in each.values
            return _of(each, some=is_in, every=is_in)
        if each.key in ("", TRANSPORT):
            return Match.SOME if each.key else Match.PERHAPS
        if not self._is_inside(each):
            return self._match_uplinks(each)
        ours = PORTS if self._sees_ports and each.key in (IN, OUT) else self._overlay.bridge
        every = any(covers(value, ours) for value in each.values)
        found = _of(each, some=every or any(covers(ours, one) for one in each.values), every=every)
        # a container whose port is denied has no traffic left
        return Match.ALL if found and rule.refuses else found

    def _match_uplinks(self, each: Condition) -> Match:
        if each.values == (self._overlay.bridge,):
            return _of(each, some=False, every=False)
        found = (any(covers(one, name) for one in each.values) for name in self._overlay.uplinks)
        return Match.SOME if any(is_in != each.negated for is_in in found) else Match.PERHAPS

    def _match_addresses(self, each: Condition) -> Match:
        try:
            spans = [one[1:] for one in map(address_span, each.values) if one[0] == self._protocol]
        except (OSError, ValueError):  # a named set, a MAC address, or a mask with gaps
            return Match.PERHAPS
        if not spans:
            return Match.NONE
        if self._is_inside(each):
            some = any(a <= last and first <= b for a, b in spans for first, last in self._spans)
            return _of(each, some=some, every=some and _are_within(self._spans, spans))
        if _are_within(spans, self._spans):
            return _of(each, some=False, every=False)
        # a banned client is not known to have any traffic with containers
        return Match.PERHAPS if each.key == SOURCE and not each.negated else Match.SOME


def _of(each: Condition, *, some: bool, every: bool) -> Match:
    if each.negated:
        some, every = not every, not some
    return Match.ALL if every else Match.SOME if some else Match.NONE


def _are_within(inner: list[tuple[int, int]], outer: list[tuple[int, int]]) -> bool:
    return all(any(first <= a and b <= last for first, last in outer) for a, b in inner)


def address_span(text: str) -> _Span:
    """Parse addresses faster than ipaddress does, since ban lists are long."""
    start, _, end = text.partition("-")
    address, _, length = start.partition("/")
    protocol, af, bits = (
        ("ip6", socket.AF_INET6, 128) if ":" in text else ("ip", socket.AF_INET, 32)
    )
    first = int.from_bytes(socket.inet_pton(af, address))
    if end:
        return protocol, first, int.from_bytes(socket.inet_pton(af, end))
    return protocol, first, first | (1 << bits - int(length or bits)) - 1


def covers(pattern: str, name: str) -> bool:
    """Return whether ``pattern`` matches all that ``name``, a name or a pattern, matches."""
    if pattern.endswith("*"):
        return name.rstrip("*").startswith(pattern[:-1])
    return pattern == name
