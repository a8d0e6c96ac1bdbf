"""The texts for a port that the host's firewall blocks: a description, and a command to open it.

A firewall manager such as ufw or firewalld would undo a change made with ``nft`` or ``iptables``.
This module therefore recognises the manager by the names of its chains and sets, and suggests the
manager's own command. :mod:`weftnet.doctor.ports` finds the blocked ports. Sans-IO.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.ip import Family
from weftnet.host.firewall.chain_editors import Editor
from weftnet.host.firewall.chain_packets import Refusal, parts_of
from weftnet.host.firewall.chain_rules import DESTINATION, SOURCE

#: Maximum number of hosts that a command lists. For more hosts, it opens the ports to everyone.
_HOSTS_MAX: Final = 3
#: Matches firewalld's chain for a zone or a policy, and its sub-chains, which have a suffix.
_FIREWALLD_CHAIN: Final = re.compile(
    r"filter_(?:IN|OUT)_(policy_)?(.+?)(_(?:pre|log|deny|allow|post))?"
)
#: Commands that lift a ban. The key is a substring by which the table, chains or sets of the
#: banning program are recognised.
_UNBAN: Final = {
    "f2b-": "fail2ban-client unban {}",
    "crowdsec": "cscli decisions delete --ip {}",
}


class Opening(msgspec.Struct, frozen=True):
    """Traffic to allow: packets to ``port``, or with ``is_reply``, TCP replies from ``port``."""

    protocol: str
    port: int
    is_reply: bool = False


def describe(refusal: Refusal, openings: Sequence[Opening], *, is_inbound: bool) -> str:
    """Return a text that says which chain and rule block which ports."""
    rule = refusal.cause or next(reversed(refusal.path), None)
    place = replace(refusal.chain, name=rule.chain) if rule else refusal.chain
    ports = [f"{each.protocol.upper()} {each.port}" for each in openings if not each.is_reply]
    what = ", ".join(ports) or f"replies of TCP {openings[0].port}"
    who = f"the rule '{rule}'" if rule else "its policy"
    return f"{place}: {who} blocks {'inbound' if is_inbound else 'outbound'} {what}"


def remedy(
    refusal: Refusal,
    editor: Editor,
    openings: Sequence[Opening],
    addresses: Sequence[str],
    *,
    is_inbound: bool,
    is_for_all: bool = True,
) -> str:
    """Return advice on how to open the blocked ports for the hosts at ``addresses``.

    ``is_for_all`` is true if ``addresses`` covers every host that the node knows.
    """
    end = SOURCE if is_inbound else DESTINATION
    bans = [
        part
        for rule in refusal.path
        for part in parts_of(rule)
        if part.key == end and not part.negated
    ]
    is_few = len(addresses) <= _HOSTS_MAX and (bool(bans) or not is_for_all)
    hosts = addresses if addresses and is_few else [""]
    last = refusal.path[-1].chain if refusal.path else ""
    has_ufw = any(name.startswith("ufw") for name in refusal.visited)
    if refusal.chain.is_firewalld and (where := _firewalld_place(refusal)):
        advice = f"run '{_firewalld(refusal, where, openings, hosts, is_inbound=is_inbound)}'"
    elif last.startswith("ufw") or (has_ufw and not last):
        advice = f"run '{' && '.join(_ufw(refusal, openings, hosts, is_inbound=is_inbound))}'"
    else:
        insertions = (
            _insertion(refusal, editor, opening, host, is_inbound=is_inbound)
            for host in hosts
            for opening in openings
        )
        advice = f"run '{' && '.join(insertions)}', and add that to the firewall's saved rules"
    names = [refusal.chain.table, last, *(value for each in bans for value in each.values)]
    for mark, command in _UNBAN.items():
        if bans and addresses and any(mark in each for each in names):
            unban = " && ".join(map(command.format, addresses[:_HOSTS_MAX]))
            return f"lift the ban with '{unban}'; or, to open only the node's ports, {advice}"
    return advice


def _insertion(
    refusal: Refusal, editor: Editor, opening: Opening, host: str, *, is_inbound: bool
) -> str:
    """Return the command that accepts packets at the top of the base chain.

    Replies are matched by their ACK flag, because conntrack is not available at every hook.
    """
    chain, port = refusal.chain, opening.port
    if editor.table.listed_by_nft:
        end = SOURCE if is_inbound else DESTINATION
        words = f"{Family.of(host).nft} {end} {host} " if host else ""
        what = f"sport {port} tcp flags ack" if opening.is_reply else f"dport {port}"
        return f"nft insert rule {chain} {words}{opening.protocol} {what} accept"
    table = "" if chain.table == "filter" else f" -t {chain.table}"
    words = f"-{'s' if is_inbound else 'd'} {host} " if host else ""
    what = f"--sport {port} --tcp-flags ACK ACK" if opening.is_reply else f"--dport {port}"
    return f"{editor.tool}{table} -I {chain.name} {words}-p {opening.protocol} {what} -j ACCEPT"


def _ufw(
    refusal: Refusal, openings: Sequence[Opening], hosts: Sequence[str], *, is_inbound: bool
) -> Iterator[str]:
    is_denied = any("-user-" in each.chain for each in refusal.path)
    for host in hosts:
        for opening in (each for each in openings if not each.is_reply):
            words = f"{opening.port}/{opening.protocol}"
            if host:
                ends = f"from {host} to any" if is_inbound else f"to {host}"
                words = f"{ends} port {opening.port} proto {opening.protocol}"
            rule = f"allow {words}" if is_inbound else f"allow out {words}"
            if is_denied:
                yield f"ufw prepend {rule}"
            # If a deny rule has the same conditions, "ufw prepend" does nothing. So also suggest
            # the command without "prepend", which replaces that deny rule.
            if not (is_denied and host):
                yield f"ufw {rule}"


def _firewalld_place(refusal: Refusal) -> str:
    """Return the firewall-cmd option that selects the zone or policy which refuses the packet.

    If no chain of a zone or policy refuses the packet, select the zone that the packet entered.
    """
    for name in reversed([each.chain for each in refusal.path]):
        if found := _FIREWALLD_CHAIN.fullmatch(name):
            return f"--{'policy' if found[1] else 'zone'}={found[2]}"
    # Since firewalld 2, the default verdict is not in the chain of the zone or policy. It comes
    # after the jump to that chain.
    visited = [found for name in refusal.visited if (found := _FIREWALLD_CHAIN.fullmatch(name))]
    zones = [f"--zone={each[2]}" for each in visited if not each[1]]
    return next(iter(zones or [f"--policy={each[2]}" for each in reversed(visited)]), "")


def _firewalld(
    refusal: Refusal,
    where: str,
    openings: Sequence[Opening],
    hosts: Sequence[str],
    *,
    is_inbound: bool,
) -> str:
    is_denied = any(each.chain.endswith(("_pre", "_deny")) for each in refusal.path)
    words = [where]
    for host in hosts:
        for opening in (each for each in openings if not each.is_reply):
            if host or is_denied:
                end = "source" if is_inbound else "destination"
                whom = f"family=ipv{Family.of(host).version} {end} address={host} " if host else ""
                port = f"port port={opening.port} protocol={opening.protocol}"
                words.append(f'--add-rich-rule="rule priority=-32768 {whom}{port} accept"')
            else:
                words.append(f"--add-port={opening.port}/{opening.protocol}")
    return f"firewall-cmd --permanent {' '.join(words)} && firewall-cmd {' '.join(words)}"
