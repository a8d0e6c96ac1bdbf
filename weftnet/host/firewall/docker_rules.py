"""Recognises the firewall rules that Docker writes: its chains, its DNAT and its drop rules.

Ref: moby, daemon/libnetwork/drivers/bridge/internal/iptabler and nftabler.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from weftnet.base.errors import NftError
from weftnet.base.threads import run_in_thread
from weftnet.host.firewall.chain_rules import DESTINATION, DROP, IN, Rule
from weftnet.linux.packet_filter.iptables import find_iptables, legacy_tables, run_iptables
from weftnet.linux.packet_filter.nft_chains import has_chain

#: Docker's chain for the operator's own rules. All packets to published ports traverse it.
USER_CHAIN: Final = "DOCKER-USER"
#: The chains in which Docker's iptables back end accepts connections to published ports. Docker
#: calls the first one directly before version 28, and through the second one since.
ACCEPTING_CHAINS: Final = ("DOCKER", "DOCKER-FORWARD")
#: Table and chain of Docker's DNAT rules, for its iptables back end and its nftables back end.
_NAT_CHAINS: Final = (("nat", "DOCKER"), ("docker-bridges", "nat-PREROUTING"))


async def translates_ports() -> bool:
    """Return whether Docker publishes IPv4 ports by DNAT.

    With ``iptables: false``, Docker uses only its userland proxy. The host's input rules then
    decide who can reach the ports.
    """
    with suppress(OSError, NftError):
        if await run_in_thread(lambda: any(has_chain("ip", *each) for each in _NAT_CHAINS)):
            return True
        table, chain = _NAT_CHAINS[0]
        if table in legacy_tables() and (tool := await find_iptables("legacy")):
            return bool(await run_iptables(tool, "-t", table, "-S", chain))
    return False


def shielded(rule: Rule, bridge: str) -> set[str]:
    """Return the bridges that ``rule`` shields from traffic that arrives on ``bridge``.

    Docker's shielding rules have the form ``-d CONTAINER ! -i ITS_BRIDGE -j DROP``. For any other
    rule, the result is empty.
    """
    by_key = {each.key: each for each in rule.conditions}
    if rule.verdict != DROP or by_key.keys() != {DESTINATION, IN} or by_key[DESTINATION].negated:
        return set()
    is_single_address = all(
        each.partition("/")[2] in ("", "32", "128") for each in by_key[DESTINATION].values
    )
    names = set(by_key[IN].values)
    return names if is_single_address and by_key[IN].negated and bridge not in names else set()
