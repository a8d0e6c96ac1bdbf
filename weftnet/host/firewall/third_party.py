"""Accept rules for the network's bridge in third-party chains that drop forwarded packets.

Docker sets the policy of iptables' FORWARD chain to DROP, and firewalld rejects packets at the end
of its own chain. An accept in the node's table cannot undo that. So the node puts its accept rules
at the top of such a chain, for packets that arrive by the bridge and for those that leave by it. It
uses the tool that owns the chain (:mod:`weftnet.host.firewall.chain_editors`). Packets to the
overlay that the chain would have dropped are then dropped in the node's table
(:attr:`~weftnet.host.firewall.ruleset.HostRules.strict`). The rules are removed when the chain no
longer drops packets, and at reset. Reading a legacy table would create it, so the node reads only
those that exist.

The same is done for frames that the family ``bridge`` or ebtables would not forward between ports.
What the node does not override is reported with a remedy: chains of that family at other hooks, and
rules that drop the network's packets by their conditions.

A table may belong to one program, and then no other can change its rules. The node has to ask that
program instead: see :mod:`weftnet.host.firewall.firewalld`.

Source of truth: docs/protocol/node.md#packet-filter.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Iterator, Mapping
from enum import StrEnum
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import ConfigError, NftError
from weftnet.base.ip import Family
from weftnet.host.firewall import firewalld
from weftnet.host.firewall.chain_analysis import (
    BRIDGE,
    FORWARD,
    Chain,
    ChainState,
    third_party_chains,
)
from weftnet.host.firewall.chain_editors import Editor, read_chain
from weftnet.host.firewall.chain_rules import Rule, to_words
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import find_iptables, legacy_tables

log = logging.getLogger(__name__)

BACKEND_VARIABLE: Final = "IPTABLES_BACKEND"
#: Legacy table of ebtables → hooks of its chains.
_EBTABLES: Final = {
    "filter": ("input", FORWARD, "output"),
    "nat": ("prerouting", "output", "postrouting"),
}


class Backend(StrEnum):
    """The kind of third-party chains to open: all that exist, or those of one tool.

    With NONE the node changes no packet filter; the user has to allow forwarding and masquerade.
    """

    AUTO = "auto"
    NFT = "nft"
    LEGACY = "legacy"
    NONE = "none"

    @classmethod
    def of(cls, environ: Mapping[str, str]) -> Backend:
        """Read the variable IPTABLES_BACKEND.

        Raises:
            ConfigError: the variable has an unknown value.
        """
        text = environ.get(BACKEND_VARIABLE) or cls.AUTO
        try:
            return cls(text)
        except ValueError as err:
            known = ", ".join(cls)
            raise ConfigError(f"{BACKEND_VARIABLE}: {text!r} is not one of {known}") from err


class Opened(msgspec.Struct):
    """The result of opening third-party chains.

    ``chains`` drop packets and were opened. ``strict`` has the families whose routed packets they
    handle. ``refused`` holds the reasons why traffic is still dropped, with remedies. ``read`` has
    table and name of every chain that was read. ``changed`` is true if one had to be opened.
    """

    chains: list[str] = msgspec.field(default_factory=list)
    refused: list[str] = msgspec.field(default_factory=list)
    strict: set[Family] = msgspec.field(default_factory=set)
    read: set[tuple[str, str]] = msgspec.field(default_factory=set)
    changed: bool = False


class Blocker(msgspec.Struct, frozen=True):
    """A third-party chain, or a rule in it, that drops traffic of the network.

    ``is_partial`` is true if it drops only some of the frames.
    """

    chain: str
    detail: str
    remedy: str
    is_partial: bool = False

    def __str__(self) -> str:
        return f"{self.chain}: {self.detail}; {self.remedy}"


async def open_chains(bridge: str, backend: Backend, *, with_ipv6: bool = False) -> Opened:
    """Add the node's rules to chains that drop packets, and remove them from all others.

    ``with_ipv6`` is true if containers need IPv6, so that rules against it are reported.

    Raises:
        NftError: the chains cannot be listed.
    """
    found = Opened()
    for chain in await _chains(backend, with_ipv6=with_ipv6):
        found.read.add((chain.table, chain.name))
        if chain.is_legacy and chain.family == BRIDGE and not await _has_tool(chain):
            continue  # ebtables may only be in use elsewhere; weft doctor reports what is missing
        try:
            editor, state = await read_chain(chain, bridge)
            if chain.hook != FORWARD:
                found.refused += map(str, _blockers(chain, bridge, editor, state))
                continue
            aimed = [] if state.drops and not state.is_opened else state.aimed
            try:
                await editor.change(state, wanted=state.drops)
            except NftError as err:
                if err.errno != errno.EPERM:
                    raise
                await _open_by_owner(chain, bridge, state)
                state.drops = False
            if state.drops:
                found.chains.append(str(chain))
                found.changed |= not state.is_opened
                found.strict.update(chain.ip_families)
            found.refused += (str(_aimed(chain, editor, rule)) for rule in aimed)
        except NftError as err:  # still open the other chains
            found.refused.append(str(err))
    return found


async def close_chains(bridge: str) -> None:
    """Remove the node's rules from every chain that has them.

    Raises:
        NftError: a tool refused.
    """
    for chain in await _chains(Backend.AUTO if nft.have_nft() else Backend.LEGACY):
        if chain.hook == FORWARD and (not chain.is_legacy or await _has_tool(chain)):
            editor, state = await read_chain(chain, bridge)
            await editor.change(state, wanted=False)


async def find_blockers(bridge: str, *, with_ipv6: bool = False) -> list[Blocker]:
    """Find what drops the bridge's traffic in third-party chains; change nothing.

    Raises:
        NftError: a tool refused, or is missing.
    """
    found: list[Blocker] = []
    for chain in await _chains(Backend.AUTO, with_ipv6=with_ipv6):
        if chain.is_legacy and chain.family == BRIDGE and not await _has_tool(chain):
            detail = "this table may drop frames of containers, but cannot be read"
            found.append(Blocker(str(chain), detail, f"install {chain.tool}", is_partial=True))
            continue
        editor, state = await read_chain(chain, bridge)
        if not chain.is_firewalld:
            found += _blockers(chain, bridge, editor, state)
        elif state.is_closed and not await firewalld.knows(bridge):
            remedy = f"weft launch opens it, or run: {firewalld.command(bridge)}"
            found.append(Blocker(str(chain), _DROPS, remedy))
        found += (_partial(chain, editor, rule) for rule in state.partial)
    return found


async def _chains(backend: Backend, *, with_ipv6: bool = False) -> list[Chain]:
    found: list[Chain] = []
    if backend in (Backend.AUTO, Backend.NFT):
        found += third_party_chains(await nft.list_chains("filter"))
    if backend in (Backend.AUTO, Backend.LEGACY):
        found += _legacy_chains()
    return [replace(each, with_ipv6=with_ipv6) for each in found]


def _legacy_chains() -> Iterator[Chain]:
    for family in ("ip", "ip6"):
        if "filter" in legacy_tables(family):
            yield Chain(family, "filter", "FORWARD", is_legacy=True)
    for table in sorted(legacy_tables(BRIDGE) & _EBTABLES.keys()):
        for hook in _EBTABLES[table]:
            yield Chain(BRIDGE, table, hook.upper(), hook, is_legacy=True)


async def _has_tool(chain: Chain) -> bool:
    return await find_iptables("legacy", chain.family) is not None


async def _open_by_owner(chain: Chain, bridge: str, state: ChainState) -> None:
    """Have the program that owns a chain open it.

    Raises:
        NftError: only the user can configure that program.
    """
    if chain.is_firewalld:
        await firewalld.trust(bridge)
    elif state.is_closed:
        reason = (
            "it drops forwarded packets, and its table belongs to another program; make that"
            f" program accept packets from and to {bridge}"
        )
        raise NftError("open", str(chain), reason, errno.EPERM)


# Descriptions ------------------------------------------------------------------------------------

_DROPS: Final = "it drops forwarded packets"
#: Hook of the family bridge → the traffic that a chain there can drop.
_TRAFFIC: Final = {
    "input": "frames from containers to this host",
    "output": "frames from this host to containers",
}


def _blockers(chain: Chain, bridge: str, editor: Editor, state: ChainState) -> Iterator[Blocker]:
    """Describe what a chain drops; the rules of a closed chain make no difference."""
    if not state.is_closed:
        yield from (_aimed(chain, editor, rule) for rule in state.aimed)
    elif chain.hook == FORWARD:
        remedy = (
            "weft launch adds accept rules, unless IPTABLES_BACKEND says otherwise; if the table"
            f" belongs to another program, make that program accept packets from and to {bridge}"
        )
        yield Blocker(str(chain), _DROPS, remedy)
    else:
        detail = f"it drops {_TRAFFIC.get(chain.hook, 'frames of containers')}"
        yield Blocker(str(chain), detail, f"let it accept them: {_acceptance(chain, bridge)}")


def _acceptance(chain: Chain, bridge: str) -> str:
    """Return the command that opens a chain of the family bridge."""
    (conditions,) = chain.wanted(bridge).values()
    if chain.is_legacy:
        words = " ".join(to_words(conditions))
        return f"{chain.tool} -t {chain.table} -I {chain.name} {words} -j ACCEPT"
    ((key, name),) = ((each.key, *each.values) for each in conditions)
    return f'nft insert rule {chain} {key} "{name}" accept'


def _aimed(chain: Chain, editor: Editor, rule: Rule) -> Blocker:
    what = _TRAFFIC.get(chain.hook, "traffic between containers")
    detail = f"the rule '{rule}' drops {what}"
    remedy = f"if that is not wanted, run: {editor.deletion(rule)}"
    return Blocker(str(replace(chain, name=rule.chain)), detail, remedy)


def _partial(chain: Chain, editor: Editor, rule: Rule) -> Blocker:
    detail = f"the rule '{rule}' drops some frames of containers"
    remedy = f"if that is not wanted, run: {editor.deletion(rule)}"
    return Blocker(str(replace(chain, name=rule.chain)), detail, remedy, is_partial=True)
