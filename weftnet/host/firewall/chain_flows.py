"""Describes the overlay's traffic as flows, and decides how much of a flow a rule matches.

A *flow* is a class of packets, such as all new IPv4 packets from containers to other networks.
:mod:`weftnet.host.firewall.chain_analysis` traces flows through other programs' chains. Sans-IO.
"""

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
    UNTRANSLATED,
    Condition,
    Rule,
)

#: The name pattern of all bridge ports that a node creates. Rules match this pattern because some
#: kernels cannot match a port's bridge in nft.
PORTS: Final = "vethwe*"
NEW, ESTABLISHED = "new", "established"
_AT_SOURCE: Final = (IN, BRIDGE_IN, SOURCE)

#: Protocol, first and last address.
_Span = tuple[str, int, int]


class Overlay(msgspec.Struct, frozen=True):
    """The properties by which a firewall rule can match the overlay's traffic.

    ``networks`` contain the containers' addresses. ``with_ipv6`` is true if containers need IPv6.
    ``uplinks`` are the interfaces of the host's default routes. ``has_docker`` is true if the
    node may publish the ports of Docker's containers.
    """

    bridge: str
    networks: tuple[Network, ...] = ()
    with_ipv6: bool = False
    uplinks: tuple[str, ...] = ()
    has_docker: bool = False


class Match(IntEnum):
    """How much of a flow matches. For several conditions, the lowest of their values applies."""

    NONE = 0
    PERHAPS = 1
    SOME = 2
    ALL = 3


class Flow:
    """The packets of one protocol and conntrack state that come from or go to containers.

    ``ends`` says whether the source, the destination or both are containers. If ``sees_ports`` is
    true, the interfaces in rules are ports of the bridge, as in the nftables family ``bridge``.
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
        #: The ends of the flow that are containers: SOURCE, DESTINATION or both.
        self.ends = frozenset(ends)
        self.state = state
        self._overlay, self._protocol, self._sees_ports = overlay, protocol, sees_ports
        self._spans = [
            (int(each.network_address), int(each.broadcast_address))
            for each in overlay.networks
            if Family.of(each).nft == protocol
        ]

    def match(self, rule: Rule) -> Match:
        """Return how much of the flow matches a rule."""
        least = Match.ALL
        for each in rule.conditions:
            least = min(least, self._match(each, rule))
            if not least:
                break
        return least

    def is_named(self, rule: Rule) -> bool:
        """Return whether a matching rule explicitly names the overlay's bridge or addresses."""
        return any(
            self._is_at_container(each)
            and not each.negated
            and self._match(each, rule) > Match.PERHAPS
            for each in rule.conditions
            if each.key not in ("", PROTOCOL, STATE, TRANSPORT)
        )

    def _is_at_container(self, condition: Condition) -> bool:
        return (SOURCE if condition.key in _AT_SOURCE else DESTINATION) in self.ends

    def _match(self, condition: Condition, rule: Rule) -> Match:
        if condition in (UNMARKED, UNTRANSLATED) and rule.verdict in (ACCEPT, RETURN):
            # These conditions exclude only published ports, which are not among the flows.
            return Match.ALL
        if condition.key in (SOURCE, DESTINATION):
            return self._match_addresses(condition)
        if condition.key in (PROTOCOL, STATE):
            is_in = (
                self._protocol if condition.key == PROTOCOL else self.state
            ) in condition.values
            return _to_match(condition, some=is_in, every=is_in)
        if condition.key in ("", TRANSPORT):
            return Match.SOME if condition.key else Match.PERHAPS
        if not self._is_at_container(condition):
            return self._match_uplinks(condition)
        ours = PORTS if self._sees_ports and condition.key in (IN, OUT) else self._overlay.bridge
        every = any(covers(value, ours) for value in condition.values)
        found = _to_match(
            condition, some=every or any(covers(ours, one) for one in condition.values), every=every
        )
        # A deny for even one bridge port cuts that container off completely, so it counts as ALL.
        return Match.ALL if found and rule.refuses else found

    def _match_uplinks(self, condition: Condition) -> Match:
        if condition.values == (self._overlay.bridge,):
            return _to_match(condition, some=False, every=False)
        found = (
            any(covers(one, name) for one in condition.values) for name in self._overlay.uplinks
        )
        return Match.SOME if any(is_in != condition.negated for is_in in found) else Match.PERHAPS

    def _match_addresses(self, condition: Condition) -> Match:
        try:
            spans = [
                one[1:] for one in map(address_span, condition.values) if one[0] == self._protocol
            ]
        except OSError, ValueError:  # a named set, a MAC address, or a mask with gaps
            return Match.PERHAPS
        if not spans:
            return Match.NONE
        if self._is_at_container(condition):
            some = any(a <= last and first <= b for a, b in spans for first, last in self._spans)
            return _to_match(condition, some=some, every=some and _are_within(self._spans, spans))
        if _are_within(spans, self._spans):
            return _to_match(condition, some=False, every=False)
        # A rule for a source outside the overlay is usually a ban. That client may never have any
        # traffic with containers.
        return Match.PERHAPS if condition.key == SOURCE and not condition.negated else Match.SOME


def _to_match(condition: Condition, *, some: bool, every: bool) -> Match:
    if condition.negated:
        some, every = not every, not some
    return Match.ALL if every else Match.SOME if some else Match.NONE


def _are_within(inner: list[tuple[int, int]], outer: list[tuple[int, int]]) -> bool:
    return all(any(first <= a and b <= last for first, last in outer) for a, b in inner)


def address_span(text: str) -> _Span:
    """Parse an address, a prefix or a range. This is faster than ipaddress for long ban lists."""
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
    """Return whether ``pattern`` matches everything that ``name`` does. Both may end in ``*``."""
    if pattern.endswith("*"):
        return name.rstrip("*").startswith(pattern[:-1])
    return pattern == name
