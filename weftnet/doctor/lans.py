"""Checks of the host's bridges and LANs that are joined to the overlay.

The checks look for forwarding loops, for Docker rules that block the overlay, and for interfaces
that accept router advertisements from containers. Only a running node can detect a loop and name
the other host in it, so its warning then replaces the checks of the joined LANs.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from weftnet.base.ip import Family
from weftnet.base.threads import run_in_thread
from weftnet.doctor.check import FAIL, OK, WARN, Check, drifted
from weftnet.host.firewall import advertisements, direct_access, ruleset
from weftnet.host.firewall.chain_flows import Overlay
from weftnet.host.joined_bridges import OUR_END, THEIR_END
from weftnet.host.lans.bridge_ports import BridgePort, BridgePorts, Role
from weftnet.host.needed_settings import sysctl
from weftnet.linux.packet_filter import nft
from weftnet.linux.settings.ipv6 import setting_name

_JOINED: Final = "joined LANs"


async def examine_lans(overlay: Overlay, *, has_node: bool) -> list[Check]:
    """Check the joined LANs and the ports of the network's bridge.

    Raises:
        PlatformError: netlink or nft failed.
    """
    bridge = overlay.bridge
    ports = BridgePorts(bridge)
    await run_in_thread(ports.refresh, None)
    if not ports.index:
        return []
    lans = [each for each in ports.ports.values() if each.role is not Role.GUEST]
    checks = [_joined(each, has_node=has_node) for each in sorted(lans, key=lambda port: port.name)]
    # Check whether Docker lets the network reach containers on joined bridges.
    joined = [port.other for port in ports.ports.values() if port.other]
    blocked = await direct_access.find_shut(overlay, joined) if joined else {}
    remedy = direct_access.remedy(bridge)
    checks += (
        drifted("Docker", FAIL, text, remedy, has_node=has_node)
        if is_liftable
        else Check("Docker", FAIL, text, remedy)
        for text, is_liftable in blocked.items()
    )
    return checks + await _advertisements(bridge, ports, has_node=has_node)


def _joined(port: BridgePort, *, has_node: bool) -> Check:
    if port.role is Role.JOIN:
        if port.vlans == frozenset():
            far = THEIR_END + port.name.removeprefix(OUR_END)
            detail = f"bridge {port.other} filters VLANs and lets none pass by {far}"
            remedy = f"bridge vlan add dev {far} vid 1 pvid untagged, or those that containers use"
            return Check(_JOINED, FAIL, detail, remedy)
        is_tagged = port.vlans is not None and 0 not in port.vlans
        only = ", for frames with a VLAN tag only" if is_tagged else ""
        if port.forwards:
            return Check(_JOINED, OK, f"bridge {port.other} is joined by {port.name}{only}")
        return Check(
            _JOINED,
            WARN,
            f"bridge {port.other} is not joined: {port.name} forwards nothing until it is certain"
            " that this makes no loop",
            "wait some seconds while the node runs; a loop then appears in weft status",
        )
    detail = f"{port.name} is a port of the network's bridge"
    if has_node:
        return Check(_JOINED, OK, f"{detail}, and no loop is seen")
    detail += "; only a running node sees whether another host joins the same LAN, and makes a loop"
    return Check(_JOINED, WARN, detail, "run weft launch, then weft doctor again")


async def _advertisements(bridge: str, ports: BridgePorts, *, has_node: bool) -> list[Check]:
    """Check whether containers can change routes of this host by router advertisements."""
    table = ruleset.table_name(bridge)
    filtered = nft.have_nft() and await nft.list_rules("bridge", table, advertisements.TO_HOST)
    own = [bridge, *ports.stacked.values()]
    danger = "a container can give this host an IPv6 route"
    checks = [Check("accept_ra", OK, f"{', '.join(own)}: router advertisements are refused")]
    if accepting := _accepting(own):
        why = "only the packet filter drops those of containers" if filtered else danger
        detail = f"{', '.join(accepting)}: router advertisements are accepted; {why}"
        checks = [drifted("accept_ra", FAIL, detail, _refuse(accepting), has_node=has_node)]
    if filtered:
        detail = "router advertisements of containers are dropped before they reach this host"
        return [*checks, Check("advertisements", OK, detail)]
    others = [each.other for each in ports.ports.values() if each.role is Role.JOIN and each.other]
    if accepting := _accepting(others):
        detail = f"{danger} by {', '.join(accepting)}, which is joined"
        remedy = f"run weft launch with its packet filter, or refuse them: {_refuse(accepting)}"
        checks.append(drifted("advertisements", FAIL, detail, remedy, has_node=has_node))
    return checks


def _accepting(interfaces: Iterable[str]) -> list[str]:
    return [each for each in interfaces if sysctl(_setting(each)) not in ("0", None)]


def _refuse(interfaces: Iterable[str]) -> str:
    return "; ".join(f"sysctl -w {_setting(each)}=0" for each in interfaces)


def _setting(interface: str) -> str:
    return setting_name(Family.IPV6, interface, "accept_ra")
