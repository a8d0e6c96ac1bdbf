"""Fuzz targets for the readers of other programs' packet filter rules.

For any bytes, a reader must return a finding, return nothing, or raise its documented error.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_network

from tests.fuzz.source import Source
from weftnet.base.errors import NftError
from weftnet.base.ip import Family
from weftnet.host.firewall import direct_access, reverse_path
from weftnet.host.firewall.chain_analysis import Chain, Scope, judge
from weftnet.host.firewall.chain_flows import Overlay
from weftnet.host.firewall.chain_openings import edits, plan
from weftnet.host.firewall.chain_rules import listed_table, nft_table
from weftnet.linux.netlink import each_attribute, read_attributes
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.per_packet.expressions import Attributes, decode_rule
from weftnet.linux.packet_filter.per_packet.legacy_tables import (
    IP_INFO,
    clear_counters,
    search_ebtables,
    search_iptables,
)
from weftnet.linux.packet_filter.per_packet.reach import BaseChain, Finding, search
from weftnet.linux.packet_filter.per_packet.rules import (
    AT_LINK_LAYER,
    Traffic,
    cached_traffic,
    condense,
)
from weftnet.linux.packet_filter.per_packet.watch import UNREADABLE
from weftnet.migration import leftovers

OVERLAY = Overlay("weave", (ip_network("10.32.0.0/12"),), uplinks=("eth0",))
TRAFFICS = [cached_traffic("weave", 6784, family) for family in Family]


class _OneSet:
    """A table in which all names stand for the same set."""

    def __init__(self, definition: bytes, elements: bytes) -> None:
        self._definition = definition
        self._elements = elements

    def definition(self, name: str) -> Attributes:
        return read_attributes(self._definition)

    def elements(self, name: str) -> Iterator[Attributes]:
        return (read_attributes(each) for _, each in each_attribute(self._elements))


def nftables_rules(data: bytes) -> None:
    """Search a set and a chain, to which all jumps lead; condensing the rules hides no finding."""
    for traffic in TRAFFICS:
        _search_nftables(data, traffic)


def _search_nftables(data: bytes, traffic: Traffic) -> None:
    source = Source(data)
    sets = _OneSet(source.block(), source.block())
    rules = []
    with suppress(*UNREADABLE):
        while source.left > 0:
            rules += decode_rule(source.block(), traffic, sets)
    bases = [BaseChain("forward", AT_LINK_LAYER, accepts=True)]
    whole, short = (search(bases, lambda _, own=each: own) for each in (rules, condense(rules)))
    assert (whole is None) == (short is None)
    _check(whole)


def iptables_table(data: bytes) -> None:
    """Search a table of legacy iptables, as the router does: with its counters cleared."""
    for traffic in TRAFFICS:
        info, entries = data[: IP_INFO.size], bytearray(data[IP_INFO.size :])
        with suppress(*UNREADABLE):
            clear_counters(entries, traffic.family)
            _check(search_iptables(info, bytes(entries), traffic))


def ebtables_table(data: bytes) -> None:
    """Search a table of legacy ebtables."""
    for traffic in TRAFFICS:
        with suppress(*UNREADABLE):
            _check(search_ebtables(data, traffic))


def listings(data: bytes) -> None:
    """Give a text to all that read the output of nft, iptables or ebtables."""
    text = data.decode("utf-8", "replace")
    listing = []
    with suppress(NftError):
        listing = nft.parse_listing(text)
    for table in (nft_table(listing), listed_table(text)):
        for family in ("inet", "bridge"):
            chain = Chain(family, "filter", next(iter(table.chains), "FORWARD"))
            for scope, rule in judge(chain, table, OVERLAY).denies.values():
                assert scope is not Scope.TOTAL or all(each.key for each in rule.conditions)
                assert str(rule).isprintable()
            for edit in edits(chain, table, "weave", plan(chain, table, OVERLAY).openings):
                assert not any(each.refuses for each in edit.old)
        for rule in table:
            direct_access.shielded(rule, "weave")
    for each in listing:
        reverse_path.is_filter(each.get("rule", {}).get("expr", []))
    leftovers.plan_nft(listing, "weave")
    leftovers.plan(text, "weave")
    nft.comments(listing)
    nft.elements(listing, "s")


def _check(finding: Finding | None) -> None:
    assert finding is None or finding.describe("a table").isprintable()
