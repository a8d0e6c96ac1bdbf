"""Inserts accept rules for the overlay's bridge into other programs' chains that drop packets.

Docker sets the policy of iptables' FORWARD chain to DROP, and many rulesets reject packets at the
end of a chain. An accept in the node's own table cannot override such a *default*. So the node
*opens* the chain: just before the default, it inserts rules that accept packets from and to the
bridge (:mod:`weftnet.host.firewall.chain_openings`). If someone adds a deny rule after them, the
node moves its rules behind that rule. The accept rules are removed when the chain no longer drops
packets, and at ``weft reset``. While a chain is open, the node's own table drops the unsolicited
packets to the overlay that the chain would have dropped
(:attr:`~weftnet.host.firewall.ruleset.HostRules.strict`).

The node also opens the forward chains of ebtables and of the nftables family ``bridge``. It does
not open their chains at other hooks, and it overrides no explicit deny rule. It only reports such
chains and rules, with a remedy.

Reading a legacy table would create it, so the node reads only the tables that exist. An nftables
table may be owned by one program, and no other program can then change it. The node never edits the
table of firewalld, but asks that program: see :mod:`weftnet.host.firewall.firewalld`.

Ref: docs/protocol/packet-filter.md#tables.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import StrEnum
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import ConfigError, NftError
from weftnet.base.ip import Family
from weftnet.base.threads import run_in_thread
from weftnet.host.firewall import firewalld
from weftnet.host.firewall.chain_analysis import (
    BRIDGE,
    FORWARD,
    Chain,
    Scope,
    judge,
    reachable,
    third_party_chains,
)
from weftnet.host.firewall.chain_editors import Editor, by_table, read_table
from weftnet.host.firewall.chain_flows import PORTS, Overlay
from weftnet.host.firewall.chain_openings import Edit, Plan, edits, plan
from weftnet.host.firewall.chain_rules import IN, OUT, Rule, Table
from weftnet.host.firewall.docker_rules import isolation_chains, shielded
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import find_iptables, legacy_tables

BACKEND_VARIABLE: Final = "IPTABLES_BACKEND"
#: Maximum number of deny rules reported for one chain and :class:`Scope`. Without a limit, a ban
#: list would fill pages.
_NAMED_MAX: Final = 3
_ATTEMPTS: Final = 3
_IPTABLES: Final = {
    "filter": (FORWARD,),
    "mangle": ("prerouting", FORWARD, "postrouting"),
    "raw": ("prerouting",),
}
_EBTABLES: Final = {
    "filter": ("input", FORWARD, "output"),
    "nat": ("prerouting", "output", "postrouting"),
}
#: Family → legacy table → hooks of its chains that may drop the overlay's traffic.
_LEGACY: Final[Mapping[str, Mapping[str, tuple[str, ...]]]] = {
    "ip": _IPTABLES,
    "ip6": _IPTABLES,
    BRIDGE: _EBTABLES,
}
LEGACY_NAT: Final = {each.nft: {"nat": ("prerouting", "postrouting")} for each in Family}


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


class Blocker(msgspec.Struct, frozen=True):
    """A third-party chain, or a rule in it, that drops traffic of the network.

    ``is_liftable`` is true for a default drop that a running node bypasses with accept rules.
    """

    chain: str
    detail: str
    remedy: str
    scope: Scope = Scope.TOTAL
    is_liftable: bool = False

    def __str__(self) -> str:
        return f"{self.chain}: {self.detail}; {self.remedy}"


class Opened(msgspec.Struct):
    """The result of opening third-party chains.

    - ``chains``: the chains that drop packets by default and were opened.
    - ``strict``: the families whose routed packets those chains filter.
    - ``refused``: the reasons why the overlay is still blocked, with remedies.
    - ``denies``: the rules that block a part of the overlay's traffic.
    - ``read``: table and name of every chain that the result depends on.
    - ``isolated_bridges``: the bridges that container runtimes name in their isolation rules.
    - ``rule_count``: the number of rules that were read.
    - ``changed``: true if rules of the node were missing. Merely moving them does not count.
    """

    chains: list[str] = msgspec.field(default_factory=list)
    strict: set[Family] = msgspec.field(default_factory=set)
    refused: list[str] = msgspec.field(default_factory=list)
    denies: list[Blocker] = msgspec.field(default_factory=list)
    read: set[tuple[str, str]] = msgspec.field(default_factory=set)
    isolated_bridges: set[str] = msgspec.field(default_factory=set)
    rule_count: int = 0
    changed: bool = False


async def open_chains(overlay: Overlay, backend: Backend) -> Opened:
    """Add the node's rules to chains that drop packets, and remove them from all others.

    Raises:
        NftError: the chains cannot be listed.
    """
    found = Opened()
    for chains in by_table(await filter_chains(backend)):
        found.read |= {(each.table, each.name) for each in chains}
        if await _is_unreadable(chains[0]):
            continue  # weft doctor reports what is missing
        try:
            await _open_table(chains, overlay, found)
        except NftError as err:  # still open the other tables
            found.refused.append(str(err))
    return found


async def _open_table(chains: list[Chain], overlay: Overlay, found: Opened) -> None:
    def needed(table: Table) -> list[Edit]:
        plans = {each: plan(each, table, overlay) for each in chains if each.hook == FORWARD}
        dropping[:] = [chain for chain, each in plans.items() if each.drops]
        found.strict.update(family for each in dropping for family in each.ip_families)
        openings = [opening for each in plans.values() for opening in each.openings]
        names = {name for each in chains for name in reachable(table, each.name)}
        called = {each.chain for each in openings} - {each.name for each in chains}
        if called or any(each.shared for each in plans.values()):
            # Watch all chains, since any of them may gain or lose a jump to the opened chain.
            names |= table.chains.keys()
        found.read |= {(chains[0].table, name) for name in names}
        changes = edits(chains[0], table, overlay.bridge, openings) if plans else []
        found.changed |= any(len(each.new) > len(each.old) for each in changes)
        return changes

    dropping: list[Chain] = []
    if chains[0].is_firewalld:
        await firewalld.trust(overlay.bridge)
    if chains[0].is_firewalld or await _is_owned(chains[0]):
        editor = await read_table(chains)
        found.read |= {(chains[0].table, name) for name in editor.table.chains}
    else:
        editor = await converge(chains, needed)
    found.chains += map(str, dropping)
    # A runtime's network may be on the bridge by which the host reaches its LAN.
    for name, bridges in isolation_chains(editor.table).items():
        found.isolated_bridges |= bridges - {*overlay.uplinks}
        found.read.add((chains[0].table, name))
    found.rule_count += sum(map(len, editor.table.chains.values()))
    for each in await _examine(chains, editor, overlay):
        if each.scope is Scope.TOTAL:
            found.refused.append(str(each))
        elif each.scope is not Scope.UNKNOWN:
            found.denies.append(each)


async def converge(chains: Sequence[Chain], needed: Callable[[Table], list[Edit]]) -> Editor:
    """Read and edit the table of ``chains`` until ``needed`` returns no more edits.

    ``needed`` runs in a worker thread. Return the editor with the table's final content.

    Raises:
        NftError: a tool refused, or another program was faster each time.
    """
    failure = NftError("edit", str(chains[0]), "another program keeps changing its table")
    for left in reversed(range(_ATTEMPTS + 1)):
        editor = await read_table(chains)
        if not (changes := await run_in_thread(needed, editor.table)):
            return editor
        try:
            await editor.change(changes if left else ())
        except NftError as err:  # as when a firewall is being reloaded
            failure = err
    raise failure


async def close_chains(bridge: str) -> None:
    """Remove the node's rules from every chain that has them.

    Raises:
        NftError: a tool refused.
    """
    found = await filter_chains(Backend.AUTO if nft.have_nft() else Backend.LEGACY)
    for chains in by_table(each for each in found if each.hook == FORWARD):
        if not chains[0].is_legacy or await has_tool(chains[0]):
            await converge(chains, partial(edits, chains[0], bridge=bridge))


async def find_blockers(overlay: Overlay, backend: Backend = Backend.AUTO) -> list[Blocker]:
    """Find what drops the overlay's traffic in third-party chains; change nothing.

    ``backend`` says which chains a node would open.

    Raises:
        NftError: a tool refused, or is missing.
    """
    found: list[Blocker] = []
    managed = await filter_chains(backend)
    for chains in by_table(await filter_chains(Backend.AUTO)):
        if await _is_unreadable(first := chains[0]):
            detail = "this table may drop frames of containers, but cannot be read"
            found.append(Blocker(str(first), detail, f"install {first.tool}", Scope.PARTIAL))
            continue
        blockers = await _examine(chains, await read_table(chains), overlay)
        found += (
            blocker if first in managed else replace(blocker, is_liftable=False)
            for blocker in blockers
        )
    return found


async def filter_chains(backend: Backend) -> list[Chain]:
    """List the third-party chains that may drop the overlay's traffic. May raise NftError."""
    found: list[Chain] = []
    if backend in (Backend.AUTO, Backend.NFT):
        listed = third_party_chains(await nft.list_chains("filter"))
        found += (each for each in listed if not each.table.startswith(firewalld.OTHER_TABLES))
    if backend in (Backend.AUTO, Backend.LEGACY):
        found += legacy_chains()
    return found


def legacy_chains(
    layout: Mapping[str, Mapping[str, tuple[str, ...]]] = _LEGACY,
) -> Iterator[Chain]:
    """Yield the base chains of the legacy tables that exist."""
    for family, hooks in layout.items():
        for table in sorted(legacy_tables(family) & hooks.keys()):
            for hook in hooks[table]:
                yield Chain(family, table, hook.upper(), hook, True, is_early=table != "filter")


async def nat_chains() -> list[Chain]:
    """List the third-party NAT chains that bridged frames pass. May raise NftError."""
    listed = third_party_chains(await nft.list_chains("nat"), types=("nat",))
    return [*listed, *legacy_chains(LEGACY_NAT)]


async def nat_families() -> frozenset[Family]:
    """Return the families of :func:`nat_chains`. May raise NftError."""
    return frozenset(family for each in await nat_chains() for family in each.ip_families)


async def has_tool(chain: Chain) -> bool:
    """Return whether the tool for a legacy chain is installed."""
    return await find_iptables("legacy", chain.family) is not None


async def _is_unreadable(chain: Chain) -> bool:
    """Return whether ``chain`` is in a rarely used legacy table whose tool is not installed."""
    is_minor = chain.family == BRIDGE or chain.table != "filter"
    return chain.is_legacy and is_minor and not await has_tool(chain)


async def _is_owned(chain: Chain) -> bool:
    return not chain.is_legacy and await nft.is_owned(chain.family, chain.table)


# Descriptions ------------------------------------------------------------------------------------

_DROPS: Final = "it drops forwarded packets"
#: Hook of the family bridge → the traffic that a chain there can drop.
_TRAFFIC: Final = {
    "input": "frames from containers to this host",
    "output": "frames from this host to containers",
}


async def _examine(chains: list[Chain], editor: Editor, overlay: Overlay) -> list[Blocker]:
    """Describe what the base chains of a table drop."""
    found: list[Blocker] = []
    for chain in chains:
        judged = await run_in_thread(judge, chain, editor.table, overlay)
        planned = await run_in_thread(plan, chain, editor.table, overlay)
        if judged.is_closed:
            found += await _closed(chain, overlay.bridge, planned)
        for scope in reversed(Scope):
            rules = [rule for each, rule in judged.denies.values() if each is scope]
            found += _denies(chain, editor, scope, rules, overlay.bridge)
        is_edited = chain.hook == FORWARD and not chain.is_firewalld
        for rule in planned.unreached[:1] if is_edited else ():
            detail = f"the rule '{rule}' has no effect on containers"
            remedy = "move it ahead of the rule that drops all packets"
            found.append(Blocker(place(chain, rule), detail, remedy, Scope.PARTIAL))
    return found


async def _closed(chain: Chain, bridge: str, planned: Plan) -> list[Blocker]:
    """Describe a chain's default drop that the bridge's packets reach, with a remedy."""
    detail, is_liftable = _DROPS, False
    if chain.hook != FORWARD:
        detail = f"it drops {_TRAFFIC.get(chain.hook, 'frames of containers')}"
        remedy = f"let it accept them: {_acceptance(chain, bridge)}"
    elif chain.is_firewalld:
        if await firewalld.knows(bridge):
            return []
        remedy = f"weft launch opens it, or run: {firewalld.command(bridge)}"
        is_liftable = firewalld.can_be_asked()
    elif await _is_owned(chain):
        detail += ", and its table belongs to another program"
        remedy = f"make that program accept packets from and to {bridge}"
    elif planned.shared:
        detail += f" at the end of the chain {planned.shared[0]}, which other rules call too"
        remedy = f"give it a chain of its own, or accept packets from and to {bridge} yourself"
    else:
        remedy = f"weft launch adds accept rules, unless {BACKEND_VARIABLE} says otherwise"
        is_liftable = True
    return [Blocker(str(chain), detail, remedy, is_liftable=is_liftable)]


def _acceptance(chain: Chain, bridge: str) -> str:
    """Return the command with which the user can open a chain at a hook other than forward."""
    side, key = ("in", IN) if chain.hook in ("prerouting", "input") else ("out", OUT)
    if chain.is_legacy:
        option = f"--logical-{side}" if chain.family == BRIDGE else f"-{side[0]}"
        return f"{chain.tool} -t {chain.table} -I {chain.name} {option} {bridge} -j ACCEPT"
    return f'nft insert rule {chain} {key} "{PORTS if chain.family == BRIDGE else bridge}" accept'


def _denies(
    chain: Chain, editor: Editor, scope: Scope, rules: list[Rule], bridge: str
) -> Iterator[Blocker]:
    what = _TRAFFIC.get(chain.hook, "traffic between containers")
    effect = {
        Scope.TOTAL: f"drops {what}",
        Scope.PARTIAL: f"drops some {what}",
        Scope.ROUTED: "drops some traffic between containers and other networks",
        Scope.UNKNOWN: "also applies to containers",
    }[scope]
    for number, rule in enumerate(rules[:_NAMED_MAX], 1):
        more = f" (and {len(rules) - number} more)" if number == _NAMED_MAX < len(rules) else ""
        remedy = "if that is not wanted, remove it from your firewall's configuration"
        remedy += f", or run: {editor.deletion(rule)}"
        if chain.is_firewalld:
            remedy = "if that is not wanted, remove it with firewall-cmd"
        elif chain.hook == "prerouting" and (names := shielded(rule, bridge)):
            remedy = f"keep the rule, which protects {min(names)}; give that network another subnet"
        yield Blocker(place(chain, rule), f"the rule '{rule}'{more} {effect}", remedy, scope)


def place(chain: Chain, rule: Rule) -> str:
    """Name the chain of a rule that the base chain ``chain`` leads to."""
    return str(replace(chain, name=rule.chain))
