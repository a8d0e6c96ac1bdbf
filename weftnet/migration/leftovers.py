"""Removal of the iptables rules, ipsets and IPsec state that a stopped Weave Net 2.x leaves.

Weave Net's rules must go because those of its policy controller drop packets to the bridge. Both
``weft reset`` and a start with ``--adopt`` remove the leftovers. The order ensures that traffic is
never left unencrypted or unfiltered:

1. The router removes Weave Net's bridge port and datapath. Until then the kernel forwards frames by
   Weave Net's flows, and only Weave Net's IPsec rules make the kernel encrypt those frames.
2. This module removes the iptables rules for IPsec, and then the security associations and
   policies. If they stayed, they would block this node's VXLAN traffic.
3. This module removes the other rules, once the node's own masquerade and policy rules are active.

Only tables that contain Weave Net's own chains are changed. Weave Net's rules in other chains are
recognised by their conditions and targets, not by their comments.

Weave Net's IPsec policies select UDP by a mark, and have no request ID. Its associations carry no
such mark, so they are found by the pairs of hosts that appear in those policies and in its rules.

Ref: docs/protocol/packet-filter.md#rules-of-weave-net, docs/operate/service.md#start-and-stop
(names of sets).
"""

from __future__ import annotations

import errno
import itertools
import logging
import re
import socket
from collections.abc import Awaitable, Callable, Iterator, Sequence, Set
from contextlib import closing, suppress
from functools import partial
from typing import Any, Final

import anyio

from weftnet.base.errors import NetlinkError, NftError, PlatformError
from weftnet.base.log import kv
from weftnet.base.reconciler import keep_running
from weftnet.base.threads import run_in_thread
from weftnet.host.firewall.expressions import match, payload
from weftnet.linux import netlink as nl
from weftnet.linux import uapi
from weftnet.linux.errors import lacks_resources
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import (
    find_iptables,
    legacy_tables,
    run_iptables,
    split_words,
)
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.rtnetlink import Request, RouteSocket
from weftnet.linux.xfrm import MARK, Direction, Ipsec, Policy

log = logging.getLogger(__name__)

TABLES: Final = ("filter", "nat", "mangle")
_FAMILY: Final = "ip"
CHAIN_PREFIX: Final = "WEAVE"
IPSEC_PREFIX: Final = "WEAVE-IPSEC"
SET_PREFIX: Final = "weave-"
#: The request that lists the names of all ipsets, without their elements.
_LIST_SETS: Final = Request(
    uapi.NFNL_SUBSYS_IPSET << 8 | uapi.IPSET_CMD_LIST,
    bytes([socket.AF_INET, 0, 0, 0])
    + nl.attribute(uapi.IPSET_ATTR_PROTOCOL, bytes([uapi.IPSET_PROTOCOL_MIN]))
    + nl.attribute(
        uapi.IPSET_ATTR_FLAGS | uapi.NLA_F_NET_BYTEORDER, uapi.IPSET_FLAG_LIST_SETNAME.to_bytes(4)
    ),
    "ipsets",
    uapi.NLM_F_DUMP,
)
_PORTS: Final = ("6783", "6784")
#: Port of weaveDNS, which Weave Net opens for containers of Docker.
_DNS: Final = 53
_PROTOCOLS: Final = ("tcp", "udp")
_TARGETS: Final = ("-j", "-g")
#: iptables-nft has this word in its error message if a table has rules that it cannot express.
_INCOMPATIBLE: Final = "incompatible"
#: The rule in OUTPUT that drops marked packets for which there is no IPsec policy.
_UNPROTECTED: Final = frozenset(
    {"!-p=esp", "--dir=out", "--pol=none", f"--mark={MARK:#x}/{MARK:#x}", "-j=DROP"}
)
_IPSEC_PAIR: Final = re.compile(rf"^-A {IPSEC_PREFIX}\S* -s (\S+)/32 -d (\S+)/32 ", re.MULTILINE)


async def clean_up(
    bridge: str,
    router_ready: anyio.Event,
    replacements: Sequence[Callable[[], Awaitable[None]]] | None,
    *,
    filters: bool,
) -> None:
    """Remove what Weave Net has left, and log it.

    Each of ``replacements`` returns once one part of the node's own rules is applied. Weave Net's
    remaining rules are removed after that, or are kept if ``replacements`` is None. ``filters`` is
    true if the node may change the packet filter.
    """
    await router_ready.wait()
    await _remove(partial(remove_ipsec, bridge, with_rules=filters))
    if replacements is not None:
        for applied in replacements:
            await applied()
        await _remove(partial(remove_rules, bridge))


async def _remove(removal: Callable[[], Awaitable[list[str]]]) -> None:
    """Run a removal, and retry while the host lacks the resources to start iptables or nft."""

    async def attempt() -> None:
        try:
            for what in await removal():
                log.warning("leftover of Weave Net removed", extra=kv(what=what))
        except PlatformError as err:
            if lacks_resources(err):
                raise
            log.warning("leftovers of Weave Net not removed", extra=kv(err=str(err)))

    await keep_running("remove the leftovers of Weave Net", attempt)


# Rules: pure -------------------------------------------------------------------------------------


def plan(listing: str, bridge: str, prefix: str = CHAIN_PREFIX) -> list[list[str]]:
    """Return the iptables commands that remove Weave Net's rules and chains from one table.

    ``listing`` is the output of ``iptables -S``. Without chains of Weave Net there are no commands.
    With :data:`IPSEC_PREFIX` only the chains and rules for IPsec are removed.
    """
    lines = [words for line in listing.splitlines() if (words := _words(line))]
    chains = [words[1] for words in lines if words[0] == "-N" and words[1].startswith(prefix)]
    if not chains:
        return []
    rules = [
        ["-D", *words[1:]]
        for words in lines
        if words[0] == "-A" and not _is_weave_chain(words[1]) and _is_weaves(words, bridge, prefix)
    ]
    emptied = [["-F", chain] for chain in chains]
    return rules + emptied + [["-X", chain] for chain in chains]


def _words(line: str) -> list[str]:
    words = split_words(line)
    return words if len(words) >= 2 else []


def _is_weave_chain(name: str) -> bool:
    return name.startswith(CHAIN_PREFIX)


def _is_weaves(words: list[str], bridge: str, prefix: str) -> bool:
    chain, rule = words[1], words[2:]
    if any(flag in _TARGETS and target.startswith(prefix) for flag, target in _pairs(rule)):
        return True
    if chain == "OUTPUT":
        return _matches(rule) == _UNPROTECTED
    return prefix == CHAIN_PREFIX and _matches(rule) in _known(chain, bridge, rule)


def _pairs(words: list[str]) -> Iterator[tuple[str, str]]:
    return itertools.pairwise(words)


def _matches(rule: list[str]) -> frozenset[str]:
    """Return a rule's options as ``option=value`` and ``!option=value``, without comments."""
    found: set[str] = set()
    negated, words = "", list(rule)
    while words:
        word = words.pop(0)
        if word == "!":
            negated = "!"
            continue
        value = words.pop(0) if words and not words[0].startswith("-") and words[0] != "!" else ""
        if word not in ("-m", "--comment"):
            found.add(f"{negated}{word}={value}")
        negated = ""
    return frozenset(found)


def _known(chain: str, bridge: str, rule: list[str]) -> list[frozenset[str]]:
    """Return the rules that Weave Net may have put into the built-in chain ``chain``.

    If ``rule`` names an interface other than ``bridge``, that is taken to be Docker's bridge.
    """
    other = next((name for flag, name in _pairs(rule) if flag == "-i" and name != bridge), "")
    into, out_of = f"-o={bridge}", f"-i={bridge}"
    match chain:
        case "FORWARD":
            return [
                frozenset({f"-i={other}", into, "-j=DROP"}),
                frozenset({into, "--state=NEW", "-j=NFLOG", "--nflog-group=86"}),
                frozenset({into, "-j=DROP"}),
                frozenset({out_of, into, "-j=ACCEPT"}),
                frozenset({out_of, f"!{into}", "-j=ACCEPT"}),
                frozenset({into, "--ctstate=RELATED,ESTABLISHED", "-j=ACCEPT"}),
            ]
        case "INPUT":
            address = next((to for flag, to in _pairs(rule) if flag == "-d"), "")
            control = {"-d=127.0.0.1/32", "-p=tcp", "--dport=6784", "!--src-type=LOCAL"}
            found = [frozenset(control | {"!--ctstate=RELATED,ESTABLISHED", "-j=DROP"})]
            for protocol in _PROTOCOLS:
                begin = {f"-i={other}", f"-p={protocol}"}
                found.append(frozenset(begin | {f"--dport={_DNS}", "-j=ACCEPT"}))
                begin |= {f"-d={address}", "-j=DROP"}
                found += (frozenset(begin | {f"--dport={port}"}) for port in _PORTS)
            return found
        case "POSTROUTING":
            return [frozenset({into, "-j=ACCEPT"})]
        case _:
            return []


def plan_nft(listing: nft.Listing, bridge: str, prefix: str = CHAIN_PREFIX) -> list[Command]:
    """Return the nft transaction that removes Weave Net's rules and chains from one table.

    This is for tables that iptables refuses to read, because another program changed them with nft.
    """
    chains = [
        {"chain": {key: chain[key] for key in ("family", "table", "name")}}
        for each in listing
        if (chain := each.get("chain")) is not None and chain["name"].startswith(prefix)
    ]
    rules = [
        {"delete": {"rule": {key: rule[key] for key in ("family", "table", "chain", "handle")}}}
        for each in listing
        if (rule := each.get("rule")) is not None
        and not _is_weave_chain(rule["chain"])
        and _is_weaves_nft(rule["expr"], bridge, prefix)
    ]
    emptied = [{"flush": chain} for chain in chains]
    return [*rules, *emptied, *({"delete": chain} for chain in chains)] if chains else []


def _is_weaves_nft(expression: list[Command], bridge: str, prefix: str) -> bool:
    """Return whether a rule jumps to a chain of Weave Net, or is one of its rules elsewhere."""
    for each in expression:
        match each.get("jump") or each.get("goto"):
            case {"target": str(target)} if target.startswith(prefix):
                return True
    plain = [each for each in expression if "counter" not in each]
    if plain[-2:] == [match({"&": [{"meta": {"key": "mark"}}, MARK]}, MARK), {"drop": None}]:
        return _operand(plain[0], "right") in ("esp", socket.IPPROTO_ESP)
    if prefix != CHAIN_PREFIX:
        return False
    into, state = _interface("oifname", bridge), {"ct": {"key": "state"}}
    if len(plain) == 3 and _operand(plain[1], "left") == state:
        return [plain[0], plain[2]] == [into, {"accept": None}]
    to_dns = [match(payload(each, "dport"), _DNS) for each in _PROTOCOLS]
    if len(plain) == 3 and plain[1] in to_dns:
        return plain[2] == {"accept": None} and "iifname" in str(plain[0])
    return plain in (
        [into, {"drop": None}],
        [_interface("iifname", bridge), into, {"accept": None}],
        [_interface("iifname", bridge), _interface("oifname", bridge, "!="), {"accept": None}],
    )


def _operand(statement: Command, side: str) -> Any:
    found = statement.get("match")
    return found.get(side) if isinstance(found, dict) else None


def _interface(key: str, bridge: str, op: str = "==") -> Command:
    return match({"meta": {"key": key}}, bridge, op)


def is_set(name: str) -> bool:
    """Return whether an ipset belongs to Weave Net."""
    return name == "weaver-no-masq-local" or name.startswith(SET_PREFIX)


# Rules: shell ------------------------------------------------------------------------------------


async def find_rules() -> list[str]:
    """Describe the rules and ipsets that Weave Net has left; change nothing.

    Raises:
        PlatformError: a tool or the kernel refused.
    """
    found = [f"rules in {tool}" for tool, _ in await _tools_with_rules()]
    found += [f"rules in table ip {table}, by nft" for table in await _nft_only_tables()]
    return found + [f"ipset {name}" for name in await run_in_thread(_sets)]


async def may_have_rules() -> bool:
    """Return whether Weave Net has left rules. If a table is unreadable, assume that it has."""
    try:
        return bool(await find_rules() or (legacy_tables() and not await find_iptables("legacy")))
    except PlatformError:
        return True


async def remove_rules(bridge: str) -> list[str]:
    """Remove Weave Net's rules and ipsets, and return a description of what was removed.

    Raises the same errors as :func:`find_rules`.
    """
    removed = await _remove_chains(bridge, CHAIN_PREFIX)
    return removed + [f"ipset {name}" for name in await run_in_thread(_remove_sets)]


async def _remove_chains(bridge: str, prefix: str) -> list[str]:
    """Remove the chains whose names start with ``prefix``, and related rules in other chains."""
    what = "IPsec rules" if prefix == IPSEC_PREFIX else "rules"
    removed: list[str] = []
    for tool, listings in await _tools_with_rules():
        commands = [
            ("-t", table, *command)
            for table, listing in listings.items()
            for command in plan(listing, bridge, prefix)
        ]
        for command in commands:
            await run_iptables(tool, *command)
        if commands:
            removed.append(f"{what} of Weave Net in {tool}")
    for table in await _nft_only_tables():
        if transaction := plan_nft(await nft.list_table(_FAMILY, table) or [], bridge, prefix):
            await nft.transact(transaction)
            removed.append(f"{what} of Weave Net in table ip {table}")
    return removed


async def _ipsec_pairs() -> set[frozenset[str]]:
    """Return the pairs of hosts that Weave Net's rules for IPsec name."""
    listings = [each for _, found in await _tools_with_rules() for each in found.values()]
    return {frozenset(pair) for listing in listings for pair in _IPSEC_PAIR.findall(listing)}


async def _tools_with_rules() -> list[tuple[str, dict[str, str]]]:
    """List each iptables variant that has chains of Weave Net, with the listings of its tables.

    Only existing tables are read, since reading would create a missing one.
    """
    present = {"nf_tables": await _nft_tables(), "legacy": legacy_tables()}
    found: list[tuple[str, dict[str, str]]] = []
    for kind, tables in present.items():
        wanted = [table for table in TABLES if table in tables]
        tool = await find_iptables(kind) if wanted else None
        if tool is None:
            continue
        listings = {table: await _listed(tool, table) for table in wanted}
        if any(f"-N {CHAIN_PREFIX}" in listing for listing in listings.values()):
            found.append((tool, listings))
    return found


async def _nft_only_tables() -> list[str]:
    """List tables with Weave Net's chains that iptables refuses because nft has changed them."""
    tables = await _nft_tables()
    tool = await find_iptables("nf_tables") if tables else None
    return [each for each in sorted(tables) if tool is None or not await _listed(tool, each)]


async def _nft_tables() -> set[str]:
    """Return the names of nftables' tables with chains of Weave Net."""
    chains = [each["chain"] for each in (await nft.list_chains() if nft.have_nft() else [])]
    return {
        each["table"]
        for each in chains
        if each["family"] == _FAMILY and _is_weave_chain(each["name"])
    }


async def _listed(tool: str, table: str) -> str:
    """Return the table's rules; "" if iptables cannot express them."""
    try:
        return await run_iptables(tool, "-t", table, "-S")
    except NftError as err:
        if _INCOMPATIBLE not in str(err):
            raise
        return ""


def _sets() -> list[str]:
    with RouteSocket(uapi.NETLINK_NETFILTER) as netfilter:
        listed = netfilter.one(_LIST_SETS, errno.EINVAL).found  # a kernel without ipset has none
    found = (
        nl.read_attributes(each[nl.HEADER.size + 4 :]).get(uapi.IPSET_ATTR_SETNAME, b"")
        for each in listed
    )
    return [name for name in map(nl.text_of, found) if is_set(name)]


def _remove_sets() -> list[str]:
    if not (names := _sets()):
        return []
    from pyroute2 import IPSet
    from pyroute2.netlink.exceptions import NetlinkError as KernelRefusal

    from weftnet.linux.iproute import map_refusals

    with map_refusals("remove", "ipsets"), IPSet() as ipset:
        for name in names:  # a set cannot be destroyed while a set of sets has it as a member
            ipset.flush(name)
        for name in names:
            with suppress(KernelRefusal):
                ipset.destroy(name)
    if kept := _sets():
        raise NetlinkError("remove", f"ipsets {', '.join(kept)}", "a rule still uses them")
    return names


# IPsec -------------------------------------------------------------------------------------------


async def remove_ipsec(bridge: str, *, with_rules: bool = True) -> list[str]:
    """Remove Weave Net's IPsec state, and return a description of what was removed.

    The port and the datapath of Weave Net's router must already be gone.

    Raises:
        PlatformError: a tool or the kernel refused.
    """
    pairs = await _ipsec_pairs() if with_rules else set()
    removed = await _remove_chains(bridge, IPSEC_PREFIX) if with_rules else []
    return removed + await run_in_thread(_remove_state, pairs)


def _remove_state(pairs: Set[frozenset[str]]) -> list[str]:
    try:
        ipsec = Ipsec(0)
    except NetlinkError as err:
        if err.errno == errno.EPROTONOSUPPORT:  # a kernel without IPsec has none to remove
            return []
        raise
    with closing(ipsec):
        pairs |= {_ends(each.direction) for each in ipsec.policies() if _is_weaves_policy(each)}
        # Remove the associations first. If that fails, the policies still identify them next time.
        keys = ipsec.remove_associations(
            lambda each: each.transport and not each.reqid and _ends(each.direction) in pairs
        )
        policies = ipsec.remove_policies(_is_weaves_policy)
    found = f"IPsec of Weave Net (associations: {keys}, policies: {policies})"
    return [found] if keys or policies else []


def _is_weaves_policy(policy: Policy) -> bool:
    return (policy.mark, policy.protocol, policy.reqid) == ((MARK, MARK), socket.IPPROTO_UDP, 0)


def _ends(direction: Direction) -> frozenset[str]:
    return frozenset((direction.source, direction.target))
