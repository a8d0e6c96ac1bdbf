"""The decision whether VXLAN datagrams need connection tracking.

The source port of these datagrams differs for each connection of a container, so each would take
two more entries in the host's conntrack table. The node exempts them from tracking. But a host
that drops everything by default may accept the port only in the state "new", which an untracked
datagram does not have. There the datagrams stay tracked.
"""

from __future__ import annotations

from typing import Final

from weftnet.base.errors import NftError
from weftnet.base.ip import Family
from weftnet.host.firewall.chain_analysis import Chain, third_party_chains
from weftnet.host.firewall.chain_editors import by_table, read_table
from weftnet.host.firewall.chain_flows import Overlay
from weftnet.host.firewall.chain_openings import plan
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import legacy_in_use

_HOOKS: Final = ("input", "output")


async def tracked_families(bridge: str) -> set[Family]:
    """Return the families in which a third-party chain may drop the host's packets by default."""
    try:
        chains = third_party_chains(await nft.list_chains("filter"), _HOOKS)
    except NftError:
        return set(Family)
    for family in Family:
        if legacy_in_use(family.nft):
            chains += [Chain(family.nft, "filter", one.upper(), one, True) for one in _HOOKS]
    found: set[Family] = set()
    for group in by_table(chains):
        if not found.issuperset(group[0].ip_families) and await _may_drop(group, bridge):
            found.update(group[0].ip_families)
    return found


async def _may_drop(chains: list[Chain], bridge: str) -> bool:
    try:
        editor = await read_table(chains)
    except NftError:
        return True
    return any(plan(each, editor.table, Overlay(bridge)).drops for each in chains)
