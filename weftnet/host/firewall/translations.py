"""Finds other programs' NAT rules that match containers' packets, for ``weft doctor``.

A node keeps these rules from bridged frames (:mod:`weftnet.host.firewall.ruleset`), but they still
apply to what containers send to the host or through it. No probe can find such a rule, since it may
match any port.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from weftnet.base.threads import run_in_thread
from weftnet.host.firewall import third_party
from weftnet.host.firewall.chain_analysis import BRIDGE, Scope, judge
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
    """Find the rules that translate containers' packets by accident.

    ``spares_bridged`` says whether the node keeps NAT from bridged frames.

    Raises:
        NftError: a tool refused.
    """
    filters = await third_party.filter_chains(Backend.AUTO)
    chains = [each for each in filters if each.hook == "prerouting" and each.family != BRIDGE]
    chains += await third_party.nat_chains()
    effect = "rewrites traffic between containers"
    if spares_bridged:  # Source NAT of routed packets does no harm.
        chains = [each for each in chains if each.hook == "prerouting"]
        effect = "also takes what containers send to this host or through it"
    found: list[Blocker] = []
    for group in by_table(chains):
        if group[0].is_legacy and not await has_tool(group[0]):
            continue
        table = _as_denies((await read_table(group)).table, only_unaimed=spares_bridged)
        for chain in group:
            side = "-i" if chain.hook == "prerouting" else "-o"
            remedy = f"limit it to one interface, as with {side} {(*overlay.uplinks, 'eth0')[0]}"
            judged = await run_in_thread(judge, chain, table, overlay)
            found += (
                Blocker(third_party.place(chain, rule), f"the rule '{rule}' {effect}", remedy)
                for matched, rule in judged.denies.values()
                if matched >= Scope.PARTIAL
            )
    return found


def _as_denies(table: Table, *, only_unaimed: bool) -> Table:
    """Return a table whose only denies are the translations, so that the analysis names them.

    With ``only_unaimed``, a rule that names an interface or an address counts as intended.
    """

    def convert(rule: Rule) -> Rule:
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

    return Table({name: [*map(convert, rules)] for name, rules in table.chains.items()})
