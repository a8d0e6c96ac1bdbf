"""The decision whether VXLAN datagrams need connection tracking.

The source port of these datagrams differs for each connection of a container, so each would take
two more entries in the host's conntrack table. The node exempts them from tracking. But a host
that drops everything by default may accept the port only in the state "new", which an untracked
datagram does not have. There the datagrams stay tracked.
"""

from __future__ import annotations

from typing import Final

from weftnet.base.errors import NftError
from weftnet.host.firewall.chain_analysis import Chain, third_party_chains
from weftnet.host.firewall.chain_editors import read_chain
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import legacy_in_use

_HOOKS: Final = ("input", "output")


async def is_needed(bridge: str) -> bool:
    """Return True if a third-party chain drops the host's own packets by default, or might."""
    try:
        found = third_party_chains(await nft.list_chains(), _HOOKS)
        chains = [each for each in found if each.family in ("ip", "inet")]
        if legacy_in_use():
            chains += [Chain("ip", "filter", each.upper(), each, is_legacy=True) for each in _HOOKS]
        for chain in chains:
            _, state = await read_chain(chain, bridge)
            if state.drops:
                return True
    except NftError:
        return True
    return False
