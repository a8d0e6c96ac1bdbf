"""Accept rules that let the overlay reach Docker's containers on a joined bridge.

Since version 28.2, Docker has rules in ``raw PREROUTING`` that drop a packet to a container unless
it arrives on the container's own bridge. This module calls those rules *shields*. After
``weft attach-bridge``, packets from the overlay arrive on the overlay's bridge, so the shields drop
them. A user who joins two bridges wants them connected. The node therefore inserts accept rules for
the joined bridge's IPv4 and IPv6 subnets just before the shields.

In two cases the node cannot insert these rules, and the user must configure Docker to allow the
access. One is that Docker uses its nftables back end, where no other table can override a drop. The
other is that the operator has a deny rule after the shields, which the accept rules would bypass.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from functools import partial
from ipaddress import ip_network
from typing import Final

from msgspec.structs import replace

from weftnet.base.ip import Family
from weftnet.base.threads import run_in_thread
from weftnet.host.firewall.chain_analysis import BRIDGE, Chain, judge, third_party_chains
from weftnet.host.firewall.chain_editors import read_table
from weftnet.host.firewall.chain_flows import Overlay
from weftnet.host.firewall.chain_openings import Edit, edits, mark
from weftnet.host.firewall.chain_rules import ACCEPT, DESTINATION, IN, Rule, Table, condition
from weftnet.host.firewall.docker_rules import TABLE as DOCKER_TABLE
from weftnet.host.firewall.docker_rules import shielded
from weftnet.host.firewall.third_party import Backend, converge, has_tool
from weftnet.host.route_checks import bridge_subnets
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import legacy_tables

_TABLE: Final = "raw"
_CHAIN: Final = "PREROUTING"
#: Families for which Docker writes rules by iptables and ip6tables.
_FAMILIES: Final = ("ip", "ip6")
#: The reason that is reported when Docker's shields block a joined bridge.
REASON: Final = "Docker drops packets from the network to its containers"

#: Tables in which Docker keeps its shields.
TABLES: Final = frozenset({_TABLE, DOCKER_TABLE})

#: Joined bridge → its subnets of one family.
_Subnets = Mapping[str, list[str]]


def remedy(bridge: str) -> str:
    """Return the remedy: Docker's own options that allow the access."""
    return (
        f"make the network with '-o com.docker.network.bridge.trusted_host_interfaces={bridge}', or"
        " start Docker with --allow-direct-routing"
    )


# Pure --------------------------------------------------------------------------------------------


def _shields(chain: Chain, table: Table, bridge: str, joined: Collection[str]) -> dict[int, str]:
    """Map the index of each shield in ``chain`` to the joined bridge that it protects."""
    rules = enumerate(table.chains.get(chain.name, ()))
    return {at: name for at, rule in rules for name in shielded(rule, bridge) if name in joined}


def _later_denies(chain: Chain, overlay: Overlay, subnets: _Subnets, table: Table) -> list[Rule]:
    """List the operator's deny rules that an accept rule before the shields would bypass."""
    bridge, rules = overlay.bridge, table.chains.get(chain.name, [])
    first = min(_shields(chain, table, bridge, subnets), default=len(rules))
    later = [
        rule for rule in rules[first:] if not shielded(rule, bridge) and rule.verdict != ACCEPT
    ]
    networks = (
        *overlay.networks,
        *(ip_network(subnet) for listed in subnets.values() for subnet in listed),
    )
    later_table = Table(table.chains | {chain.name: later})
    found = judge(chain, later_table, replace(overlay, networks=networks))
    return [rule for _, rule in found.denies.values()]


def _edits(chain: Chain, overlay: Overlay, subnets: _Subnets, table: Table) -> list[Edit]:
    bridge = overlay.bridge
    shields = _shields(chain, table, bridge, subnets)
    if not shields or _later_denies(chain, overlay, subnets, table):
        return edits(chain, table, bridge)
    new = tuple(
        Rule((condition(IN, bridge), condition(DESTINATION, each)), ACCEPT, comment=mark(bridge))
        for name in sorted(set(shields.values()))
        for each in subnets[name]
    )
    return edits(chain, table, bridge, [Edit(chain.name, min(shields), new)])


def _is_editable(chain: Chain) -> bool:
    return chain.is_iptables and chain.table == _TABLE


def _obstacles(chain: Chain, overlay: Overlay, subnets: _Subnets, table: Table) -> Iterator[str]:
    """Yield a reason if the node cannot bypass the shields in ``chain``."""
    if names := ", ".join(sorted(set(_shields(chain, table, overlay.bridge, subnets).values()))):
        if not _is_editable(chain):
            yield f"{names}: {REASON}"
        elif denies := _later_denies(chain, overlay, subnets, table):
            yield f"{names}: {REASON}, and accepting them would lift '{denies[0]}' of {chain}"


# Shell -------------------------------------------------------------------------------------------


async def open_joined(overlay: Overlay, joined: Collection[str], backend: Backend) -> list[str]:
    """Add accept rules that are needed, and remove those that no longer are.

    ``joined`` are the bridges that are joined to the overlay. Return a message with reason and
    remedy for the bridges that stay unreachable.

    Raises:
        NftError: a tool refused.
    """
    reasons: list[str] = []
    for chain in await _chains(backend):
        subnets = await _subnets(chain, joined)
        if _is_editable(chain):
            editor = await converge([chain], partial(_edits, chain, overlay, subnets))
        elif joined:
            editor = await read_table([chain])
        else:
            continue
        reasons += _obstacles(chain, overlay, subnets, editor.table)
    return [f"{each}; {remedy(overlay.bridge)}" for each in dict.fromkeys(reasons)]


async def close(bridge: str) -> None:
    """Remove all accept rules.

    Raises:
        NftError: a tool refused.
    """
    await open_joined(Overlay(bridge), (), Backend.AUTO)


async def find_shut(overlay: Overlay, joined: Collection[str]) -> dict[str, bool]:
    """Find the joined bridges that Docker shields from the overlay.

    Return a description of each, mapped to whether a running node would open that bridge.

    Raises:
        NftError: a tool refused.
    """
    found: dict[str, bool] = {}
    for chain in await _chains(Backend.AUTO):
        subnets, table = await _subnets(chain, joined), (await read_table([chain])).table
        if obstacles := list(_obstacles(chain, overlay, subnets, table)):
            found |= dict.fromkeys(obstacles, False)
        elif any(each.new for each in _edits(chain, overlay, subnets, table)):
            for name in _shields(chain, table, overlay.bridge, joined).values():
                found.setdefault(f"{name}: {REASON}", True)
    return found


async def _subnets(chain: Chain, joined: Collection[str]) -> _Subnets:
    def subnets(bridge: str) -> list[str]:
        return sorted(str(at) for at in bridge_subnets(bridge) if Family.of(at).nft == chain.family)

    return {bridge: await run_in_thread(subnets, bridge) for bridge in joined}


async def _chains(backend: Backend) -> list[Chain]:
    """List the filter chains at the prerouting hook.

    A legacy table is included only if it already exists, because reading it would create it.
    """
    found: list[Chain] = []
    if backend is not Backend.LEGACY and nft.have_nft():
        found += third_party_chains(await nft.list_chains("filter"), ("prerouting",))
    for family in () if backend is Backend.NFT else _FAMILIES:
        chain = Chain(family, _TABLE, _CHAIN, "prerouting", is_legacy=True)
        if _TABLE in legacy_tables(family) and await has_tool(chain):
            found.append(chain)
    return [each for each in found if each.family != BRIDGE]
