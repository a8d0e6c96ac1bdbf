"""Finds other programs' NAT rules that match containers' packets, for ``weft doctor``.

A node keeps these rules from bridged frames (:mod:`weftnet.host.firewall.ruleset`), but they still
apply to what containers send to the host or through it. No probe can find such a rule, since it may
match any port.

TPROXY cannot work for containers at all: br_netfilter runs the prerouting chains early, and the IP
layer then detaches the socket that the rule has assigned (``ip_rcv_core`` in Linux).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec.structs import replace

from weftnet.base.threads import run_in_thread
from weftnet.host.firewall import third_party
from weftnet.host.firewall.chain_analysis import BRIDGE, Chain, Scope, judge
from weftnet.host.firewall.chain_editors import by_table, read_table
from weftnet.host.firewall.chain_flows import Overlay
from weftnet.host.firewall.chain_rules import (
    ACCEPT,
    DESTINATION,
    DROP,
    IN,
    PROTOCOL,
    RETURN,
    SOURCE,
    Condition,
    Rule,
    Table,
)
from weftnet.host.firewall.third_party import Backend, Blocker, has_tool

#: The analysis takes a rule without conditions for a default, which it does not name.
_ANY_PACKET: Final = Condition(PROTOCOL, ("ip", "ip6"))


async def find_translations(overlay: Overlay, *, spares_bridged: bool) -> list[Blocker]:
    """Find the rules that translate containers' packets by accident, or divert them in vain.

    ``spares_bridged`` says whether the node keeps NAT from bridged frames. A result has the scope
    TOTAL if its rule certainly does harm.

    Raises:
        NftError: a tool refused.
    """
    uplink = (*overlay.uplinks, "eth0")[0]
    found = []
    # Only NAT chains can translate, so a rule that is found in a filter chain has TPROXY.
    filters = await third_party.filter_chains(Backend.AUTO)
    early = [each for each in filters if each.hook == "prerouting" and each.family != BRIDGE]
    for chain, rule in await _search(early, overlay, _as_diversion):
        detail = f"the rule '{rule}' cuts containers off, since br_netfilter defeats TPROXY"
        remedy = f"exempt the interface {overlay.bridge}, and use REDIRECT for the containers"
        found.append(Blocker(third_party.place(chain, rule), detail, remedy))
    chains = await third_party.nat_chains()
    effect, scope = "rewrites traffic between containers", Scope.TOTAL
    if spares_bridged:  # Source NAT of routed packets does no harm.
        chains = [each for each in chains if each.hook == "prerouting"]
        effect, scope = "also takes what containers send to this host or through it", Scope.PARTIAL
    convert = partial(_as_translation, only_unaimed=spares_bridged)
    for chain, rule in await _search(chains, overlay, convert):
        side = "i" if chain.hook == "prerouting" else "o"
        option = f"-{side}" if isinstance(rule.listed, str) else f"{side}ifname"
        remedy = f"limit it to one interface, as with {option} {uplink}"
        detail = f"the rule '{rule}' {effect}"
        found.append(Blocker(third_party.place(chain, rule), detail, remedy, scope))
    return found


async def _search(
    chains: list[Chain], overlay: Overlay, convert: Callable[[Rule], Rule]
) -> list[tuple[Chain, Rule]]:
    """Find the rules that ``convert`` turns into denies of the traffic between containers."""
    found: list[tuple[Chain, Rule]] = []
    for group in by_table(chains):
        if group[0].is_legacy and not await has_tool(group[0]):
            continue
        listed = (await read_table(group)).table.chains
        table = Table({name: [*map(convert, rules)] for name, rules in listed.items()})
        for chain in group:
            denies = (await run_in_thread(judge, chain, table, overlay)).denies.values()
            found += ((chain, rule) for scope, rule in denies if scope >= Scope.PARTIAL)
    return found


def _as_translation(rule: Rule, *, only_unaimed: bool) -> Rule:
    """Make a NAT rule a deny. With ``only_unaimed``, spare one that names its traffic."""
    is_aimed = any(
        each.key in (IN, SOURCE, DESTINATION) and not each.negated for each in rule.conditions
    )
    if rule.refuses or (only_unaimed and is_aimed and (rule.translates or rule.target)):
        rule = replace(rule, verdict=ACCEPT, target="")
    elif rule.translates:
        return replace(rule, verdict=DROP, conditions=(*rule.conditions, _ANY_PACKET))
    if rule.verdict in (ACCEPT, RETURN):  # An exemption that may apply is taken to apply.
        return replace(rule, conditions=tuple(each for each in rule.conditions if each.key))
    return rule


def _as_diversion(rule: Rule) -> Rule:
    """Make a TPROXY rule a deny for all destinations, and keep only the exemptions of senders."""
    kept = tuple(each for each in rule.conditions if each.key != DESTINATION)
    if rule.translates:
        return replace(rule, verdict=DROP, conditions=(*kept, _ANY_PACKET))
    if rule.target:
        return replace(rule, conditions=kept)
    is_exemption = rule.verdict in (ACCEPT, RETURN) and all(
        each.key in (IN, SOURCE) for each in rule.conditions
    )
    return rule if is_exemption else replace(rule, verdict="")
