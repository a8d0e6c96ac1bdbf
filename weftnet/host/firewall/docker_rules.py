"""Recognises the firewall rules that Docker writes: its chains, its DNAT and its drop rules.

The names here are those in Docker's manual. All other rules are recognised by their form.

Ref: moby, daemon/libnetwork/drivers/bridge/internal/iptabler and nftabler.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

from weftnet.base.errors import NftError
from weftnet.base.threads import run_in_thread
from weftnet.host.firewall.chain_rules import DESTINATION, DROP, IN, OUT, Rule, Table, condition
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import find_iptables, legacy_tables, run_iptables
from weftnet.linux.packet_filter.nft_chains import has_chain

#: Docker's chain for the operator's own rules. All packets to published ports traverse it.
USER_CHAIN: Final = "DOCKER-USER"
#: The chains in which Docker's iptables back end accepts connections to published ports. Docker
#: calls the first one directly before version 28, and through the second one since.
ACCEPTING_CHAINS: Final = ("DOCKER", "DOCKER-FORWARD")
#: The table of Docker's nftables back end.
TABLE: Final = "docker-bridges"
#: Table and chain of the DNAT rules of Docker's iptables back end.
_NAT, _NAT_CHAIN = "nat", "DOCKER"
#: A name that nft takes literally in a set.
_PLAIN_NAME: Final = re.compile(r"[\w.-]{1,15}", re.ASCII)


async def translates_ports() -> bool:
    """Return whether Docker publishes IPv4 ports by DNAT.

    With ``iptables: false``, Docker uses only its userland proxy. The host's input rules then
    decide who can reach the ports.
    """
    with suppress(OSError, NftError):
        listed = [each["chain"] for each in await nft.list_chains("nat")]
        if any((each["family"], each["table"]) == ("ip", TABLE) for each in listed):
            return True
        if await run_in_thread(has_chain, "ip", _NAT, _NAT_CHAIN):
            return True
        if _NAT in legacy_tables() and (tool := await find_iptables("legacy")):
            return bool(await run_iptables(tool, "-t", _NAT, "-S", _NAT_CHAIN))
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


def isolation_chains(table: Table) -> dict[str, set[str]]:
    """Find the chains that keep a runtime's bridges apart, each with the bridges that it protects.

    Docker, netavark and CNI's firewall plugin write such a chain in one form. Its only conditional
    rules are ``-o BRIDGE -j DROP``, and packets enter it by ``-i OTHER ! -o OTHER``, or from
    another such chain.
    """
    found = {
        name: {rule.conditions[0].values[0] for rule in rules if rule.conditions}
        for name, rules in table.chains.items()
        if not table.policies.get(name) and all(map(_may_isolate, rules))
    }
    calls = [rule for rule in table if rule.target in found and not _leaves_a_bridge(rule)]
    while others := {rule.target for rule in calls if rule.chain not in found} & found.keys():
        found = {name: bridges for name, bridges in found.items() if name not in others}
    return {name: {*filter(_PLAIN_NAME.fullmatch, bridges)} for name, bridges in found.items()}


def _may_isolate(rule: Rule) -> bool:
    form = [(each.key, len(each.values), each.negated) for each in rule.conditions]
    return form == ([(OUT, 1, False)] if rule.refuses else [])


def _leaves_a_bridge(rule: Rule) -> bool:
    sources = (one for each in rule.conditions if each.key == IN for one in each.values)
    return any(condition(OUT, name, negated=True) in rule.conditions for name in sources)
