"""A fuzz target for the readers of other programs' packet filter rules.

For any bytes, a reader must return a result or raise its documented error.
"""

from __future__ import annotations

from contextlib import suppress
from ipaddress import ip_network

from weftnet.base.errors import NftError
from weftnet.base.ip import Family
from weftnet.host.firewall import direct_access, reverse_path
from weftnet.host.firewall.chain_analysis import Chain, Scope, judge
from weftnet.host.firewall.chain_flows import Overlay
from weftnet.host.firewall.chain_openings import edits, plan
from weftnet.host.firewall.chain_rules import listed_table, nft_table
from weftnet.host.firewall.per_packet import Traffic, search
from weftnet.linux.packet_filter import nft
from weftnet.migration import leftovers

OVERLAY = Overlay("weave", (ip_network("10.32.0.0/12"),), uplinks=("eth0",))
TRAFFICS = [Traffic("weave", 6784, family) for family in Family]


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
        bases = [Chain("inet", "filter", name, "prerouting") for name in table.chains]
        for traffic in TRAFFICS:
            found = search(bases, table, traffic, lambda _: "limit")
            assert found is None or found[0] in table.chains or found[1] == "too many jumps"
        for rule in table:
            direct_access.shielded(rule, "weave")
    for each in listing:
        reverse_path.is_filter(each.get("rule", {}).get("expr", []))
    leftovers.plan_nft(listing, "weave")
    leftovers.plan(text, "weave")
    nft.elements(listing, "s")
