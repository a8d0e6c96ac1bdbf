"""Finds IPv6 reverse path filters in other programs' chains, such as firewalld's default one.

Bridged packets traverse the prerouting chains. A reverse path filter there drops a packet unless
the host would route its source address to the bridge. A host that has no address on the overlay (it
is not *exposed*) has no such route, so the filter drops all IPv6 traffic between its containers.
"""

from __future__ import annotations

from typing import Any, Final

from weftnet.host.firewall.chain_analysis import third_party_chains
from weftnet.host.firewall.third_party import Blocker
from weftnet.linux.packet_filter import nft

#: The forms in which nft lists "fib ... missing". The second appears when an older nft lists a rule
#: that a newer nft has written.
_NO_ROUTE: Final = (False, {"prefix": {"addr": False, "len": 8}})


async def find_filters() -> list[Blocker]:
    """Find the chains that drop IPv6 between the containers of a host that is not exposed.

    Raises:
        NftError: the chains cannot be listed.
    """
    found = []
    for chain in third_party_chains(await nft.list_chains("filter"), ("prerouting",)):
        if chain.family not in ("ip6", "inet"):
            continue
        listing = await nft.list_chain(chain.family, chain.table, chain.name)
        if any(is_filter(each["rule"]["expr"]) for each in listing if "rule" in each):
            detail = "its reverse path filter drops IPv6 between containers"
            other = "set IPv6_rpfilter=no in firewalld.conf" if chain.is_firewalld else "remove it"
            found.append(
                Blocker(str(chain), detail, f"run 'weft expose --outbound-only', or {other}")
            )
    return found


def is_filter(statements: list[dict[str, Any]]) -> bool:
    """Return whether a rule drops each IPv6 packet whose source is not routed to its interface."""
    is_strict = False
    for statement in statements:
        match statement:
            case {"match": {"left": {"meta": {"key": "nfproto"}}, "op": "==", "right": "ipv6"}}:
                pass
            case {"match": {"left": {"fib": {"flags": list(flags)}}, "op": "==", "right": right}}:
                is_strict = "saddr" in flags and "iif" in flags and right in _NO_ROUTE
                if not is_strict:
                    return False
            case {"counter": _} | {"log": _} | {"drop": _}:
                pass
            case _:
                return False
    return is_strict and any("drop" in each for each in statements)
