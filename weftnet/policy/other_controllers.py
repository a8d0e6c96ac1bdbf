"""Other policy controllers on this host, found by the names of their rules.

With two controllers both must allow a connection, so policies seem to deny what they allow. Rules
in legacy iptables are not checked.
"""

from __future__ import annotations

from typing import Final

from weftnet.linux.packet_filter import nft

#: Prefix of a table's or chain's name → the program that creates it.
_MARKS: Final = {
    "kube-network-policies": "kube-network-policies",
    "kindnet-network-policies": "kindnet",
    "KUBE-ROUTER-": "kube-router",
    "KUBE-NWPLCY-": "kube-router",
    "cali-": "Calico",
    "CILIUM_": "Cilium",
}


async def find_other_controllers() -> list[str]:
    """Return the names of other controllers whose rules are installed on this host.

    Raises:
        NftError: the rules cannot be listed.
    """
    chains = [each["chain"] for each in await nft.list_chains() if "chain" in each]
    names = {name for chain in chains for name in (chain["table"], chain["name"])}
    found = (who for mark, who in _MARKS.items() if any(name.startswith(mark) for name in names))
    return sorted(set(found))
