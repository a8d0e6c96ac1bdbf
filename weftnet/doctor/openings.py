"""Finds the command that opens ports in this host's firewall.

ufw and firewalld would undo a change made with ``nft`` or ``iptables``, so each is asked whether it
is active. No rule is read. ``weft doctor`` asks, since the node's sandbox keeps ufw from running.

Ref: docs/guides/firewalls.md#find-a-closed-port.
"""

from __future__ import annotations

import shutil
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from weftnet.base.errors import PlatformError
from weftnet.base.ip import Family
from weftnet.contract.overlays import VXLAN_PORT_STEP
from weftnet.doctor.check import OK, WARN, Check, Opening
from weftnet.host.firewall import firewalld
from weftnet.linux.links import find_link_of
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import TOOLS, find_iptables, legacy_in_use
from weftnet.linux.routes import find_route
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.linux.settings.forwarding import uplinks

PORTS: Final = "ports"
_FIREWALLD: Final = "firewall-cmd"
#: How the names of the node's own tables and of kube-proxy's table begin.
_NO_FIREWALLS: Final = ("weave", "kube-proxy")


def node_ports(port: int, source: str = "", *, outbound: bool = False) -> Opening:
    """Return the opening for a node with this ``--port``."""
    udp = f"{port}-{port + VXLAN_PORT_STEP}"
    return Opening({"tcp": str(port), "udp": udp}, source, outbound=outbound)


def untested(port: int, reason: str) -> Check:
    """Return the check of the ports for a host that no neighbour has dialled."""
    opening = node_ports(port)
    return Check(PORTS, OK, f"{opening} were not tested: {reason}", opening=opening)


async def with_command(check: Check) -> Check:
    """Add the command for a check's opening to its remedy, if this host has a firewall.

    A check that no probe could make becomes a warning if firewalld says that the port is closed.
    """
    command = ""
    if (opening := check.opening) is not None:
        with suppress(PlatformError):  # The check "forward policy" reports unreadable rules.
            command = await _ufw(opening) or await _firewalld(opening) or await _chains(opening)
            if check.state == OK and await _firewalld_lacks(opening):
                detail = f"{check.detail}; firewalld does not list them as open"
                check = replace(check, state=WARN, detail=detail)
    if not command:
        return check
    advice = f"if this host's firewall closes them, {command}"
    return replace(check, remedy=f"{check.remedy}; {advice}" if check.remedy else advice)


async def _ask(*argv: str) -> str:
    """Return a program's output; "" if the program is missing or fails."""
    if shutil.which(argv[0]) is None:
        return ""
    status, stdout, _ = await nft.run_tool(argv)
    return "" if status else stdout.strip()


async def _ufw(opening: Opening) -> str:
    if not (await _ask("ufw", "status")).startswith("Status: active"):
        return ""
    commands = (
        f"ufw allow in on {opening.bridge} to any port {ports} proto {protocol}"
        if opening.bridge
        else f"ufw allow {way}{ports.replace('-', ':')}/{protocol}"
        for way in (("", "out ") if opening.outbound else ("",))
        for protocol, ports in opening.ports.items()
    )
    return f"run '{' && '.join(commands)}'"


async def _firewalld(opening: Opening) -> str:
    # The image has no firewall-cmd. Without a zone, the command applies to the default zone.
    if await _ask(_FIREWALLD, "--state") != "running" and not await _has_firewalld_table():
        return ""
    if opening.bridge:  # Opening a port in the bridge's zone might open it to other hosts too.
        words = f"--zone=trusted --change-interface={opening.bridge}"
    else:
        added = (f"--add-port={ports}/{protocol}" for protocol, ports in opening.ports.items())
        zone = await _zone(opening.source)
        words = " ".join((f"--zone={zone}", *added) if zone else added)
    return f"run '{_FIREWALLD} --permanent {words} && {_FIREWALLD} {words}'"


async def _has_firewalld_table() -> bool:
    chains = (each["chain"] for each in await nft.list_chains("filter"))
    return any((each["family"], each["table"]) == firewalld.TABLE for each in chains)


async def _firewalld_lacks(opening: Opening) -> bool:
    """Return whether firewalld runs, and the uplink's zone does not list the TCP port."""
    if (zone := await _zone(opening.source)) in ("", "trusted"):
        return False
    query = f"--query-port={opening.ports['tcp']}/tcp"
    return await _ask(_FIREWALLD, f"--zone={zone}", query) != "yes"


async def _zone(source: str) -> str:
    """Ask for the zone of the packets from ``source``, or from the uplink if that is empty."""
    interface = next(iter(uplinks()), "")
    if source and (path := find_route(source)) is not None:
        with RouteSocket() as host:
            interface = link.name if (link := find_link_of(host, path.interface)) else ""
    for key, value in (("source", source), ("interface", interface)):
        if value and (zone := await _ask(_FIREWALLD, f"--get-zone-of-{key}={value}")):
            return zone
    return await _ask(_FIREWALLD, "--get-default-zone")


async def _chains(opening: Opening) -> str:
    """Accept the packets in each filter chain at their hook, since any of these may drop them."""
    family = (Family.of(opening.source) if opening.source else Family.IPV4).nft
    hooks, bridge = ("input", "output") if opening.outbound else ("input",), opening.bridge
    commands: list[str] = []
    tools = [(await find_iptables("legacy", family), at) for at in hooks if legacy_in_use(family)]
    for chain in (each["chain"] for each in await nft.list_chains("filter")):
        if (hook := chain["hook"]) not in hooks or chain["table"].startswith(_NO_FIREWALLS):
            continue
        place = f"{chain['family']} {chain['table']} {chain['name']}"
        if place == f"{family} filter {hook.upper()}":
            tools.append((await find_iptables("nf_tables", family), hook))
        elif chain["family"] in (family, "inet"):
            start = f"nft insert rule {place}" + (bridge and f" iifname {bridge}")
            commands += (f"{start} {each} dport {at} accept" for each, at in opening.ports.items())
    for tool, hook in tools:
        start = f"{tool or TOOLS[family]} -I {hook.upper()}" + (bridge and f" -i {bridge}")
        commands += (
            f"{start} -p {protocol} --dport {ports.replace('-', ':')} -j ACCEPT"
            for protocol, ports in opening.ports.items()
        )
    return f"run '{' && '.join(commands)}', and add that to its saved rules" if commands else ""
