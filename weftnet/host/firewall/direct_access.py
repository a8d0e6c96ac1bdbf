"""Accept rules for containers on a joined bridge that Docker shields from the network.

Since version 28.2 Docker drops, in ``raw PREROUTING``, packets to a container that did not arrive
by the container's own bridge. After ``weft attach-bridge`` packets from the network arrive by the
network's bridge. A user who joins two bridges wants them connected, so an accept rule for the
joined bridge's subnets, of IPv4 and of IPv6, is put before Docker's rules. If Docker writes its
rules with nft, this cannot work: a drop is final there, and only Docker can allow the access.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Final

import anyio.to_thread

from weftnet.base.errors import NftError
from weftnet.host.bridge import subnets_of
from weftnet.host.firewall.chain_rules import DROP, IN, nft_rules
from weftnet.host.firewall.third_party import Backend
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import (
    find_iptables,
    legacy_tables,
    run_iptables,
    split_words,
)

_TABLE: Final = "raw"
_CHAIN: Final = "PREROUTING"
#: Families for which Docker writes rules by iptables and ip6tables.
_FAMILIES: Final = ("ip", "ip6")
#: Reason of a refusal where only Docker can allow the access.
REASON: Final = "Docker drops packets from the network to its containers"

#: Tables in which Docker adds and removes such rules.
TABLES: Final = frozenset({_TABLE, "docker-bridges"})


#: Family, tool, bridges with such drop rules, and the node's accept rules.
_Table = tuple[str, str, set[str], list[list[str]]]


def remedy(bridge: str) -> str:
    """Return the remedy: Docker's own options that allow the access."""
    return (
        f"make the network with '-o com.docker.network.bridge.trusted_host_interfaces={bridge}', or"
        " start Docker with --allow-direct-routing"
    )


# Pure --------------------------------------------------------------------------------------------


def protected_bridges(listing: nft.Listing, bridge: str) -> Iterator[str]:
    """Find bridges for whose containers a chain of nft drops packets that arrive by ``bridge``."""
    for rule in nft_rules(listing)[1]:
        for each in rule.conditions if rule.verdict == DROP else ():
            if each.key == IN and each.negated and bridge not in each.values:
                yield from each.values


def read_rules(text: str, bridge: str) -> tuple[set[str], list[list[str]]]:
    """Find guarded bridges and the node's rules in the output of ``iptables -S PREROUTING``."""
    guarded: set[str] = set()
    ours: list[list[str]] = []
    for line in text.splitlines():
        words = split_words(line)[2:]
        if words[-2:] == ["-j", "DROP"]:
            triples = zip(words, words[1:], words[2:], strict=False)
            guarded |= {name for *flags, name in triples if flags == ["!", "-i"]}
        if _mark(bridge) in words:
            ours.append(words)
    return guarded, ours


def _mark(bridge: str) -> str:
    return f"weft {bridge}"


def _accept(bridge: str, subnet: str) -> list[str]:
    comment = ["-m", "comment", "--comment", _mark(bridge)]
    return ["-d", subnet, "-i", bridge, *comment, "-j", "ACCEPT"]


# Shell -------------------------------------------------------------------------------------------


async def open_joined(bridge: str, joined: Collection[str], backend: Backend) -> None:
    """Add accept rules that are needed, and remove those that no longer are.

    ``joined`` are the bridges that are joined to the network.

    Raises:
        NftError: a tool refused, or only Docker can allow the access; the text has the remedy.
    """
    tables, shut = await _read(bridge, set(joined), backend)
    for family, tool, guarded, ours in tables:
        wanted = await _accept_rules(bridge, family, guarded & set(joined))
        if sorted(ours) == sorted(wanted):
            continue
        for words in ours:
            await run_iptables(tool, "-t", _TABLE, "-D", _CHAIN, *words)
        for words in wanted:
            await run_iptables(tool, "-t", _TABLE, "-I", _CHAIN, *words)
    if shut:
        raise NftError("open", ", ".join(sorted(shut)), f"{REASON}; {remedy(bridge)}")


async def close(bridge: str) -> None:
    """Remove all accept rules.

    Raises:
        NftError: a tool refused.
    """
    await open_joined(bridge, (), Backend.AUTO)


async def shut_bridges(bridge: str, joined: Collection[str]) -> list[str]:
    """Find joined bridges whose containers the network does not reach; change nothing.

    Raises:
        NftError: a tool refused.
    """
    tables, shut = await _read(bridge, set(joined), Backend.AUTO)
    for family, _, guarded, ours in tables:
        for name in guarded & set(joined):
            if any(rule not in ours for rule in await _accept_rules(bridge, family, {name})):
                shut.add(name)
    return sorted(shut)


async def _accept_rules(bridge: str, family: str, others: set[str]) -> list[list[str]]:
    found = [await anyio.to_thread.run_sync(subnets_of, name, family) for name in sorted(others)]
    return [_accept(bridge, subnet) for subnets in found for subnet in subnets]


async def _read(bridge: str, joined: set[str], backend: Backend) -> tuple[list[_Table], set[str]]:
    """Read the rules of each iptables, and find joined bridges that chains of nft guard.

    An iptables is only run if its table exists, since reading would make the table.
    """
    tables: list[_Table] = []
    chains = await _chains()
    for family in _FAMILIES:
        chain = (family, _TABLE, _CHAIN)
        if backend is not Backend.LEGACY and chain in chains:
            with suppress(NftError):  # another program has moved the table to nft
                tables += await _read_table("nf_tables", family, bridge)
                chains.remove(chain)
        if backend is not Backend.NFT and _TABLE in legacy_tables(family):
            tables += await _read_table("legacy", family, bridge)
    shut: set[str] = set()
    for chain in chains if joined else ():
        shut |= joined.intersection(protected_bridges(await nft.list_chain(*chain), bridge))
    return tables, shut


async def _read_table(kind: str, family: str, bridge: str) -> list[_Table]:
    tool = await find_iptables(kind, family)
    if tool is None:
        return []
    listed = await run_iptables(tool, "-t", _TABLE, "-S", _CHAIN)
    return [(family, tool, *read_rules(listed, bridge))]


async def _chains() -> list[tuple[str, str, str]]:
    """List family, table and name of the filter chains for arriving packets."""
    chains = (each["chain"] for each in (await nft.list_chains("filter") if nft.have_nft() else ()))
    return [
        (chain["family"], chain["table"], chain["name"])
        for chain in chains
        if chain["hook"] == "prerouting"
    ]
