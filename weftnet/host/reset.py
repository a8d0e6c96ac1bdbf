"""Removal of everything that a node has made on its host: links, tables and rules.

This works without a running node. It also removes what an earlier Weave Net has left
(:mod:`host.firewall.weave_net`).

Kernel settings stay, since other programs may rely on them by now. Links of another bridge stay,
and so do foreign tables and chains.

Source of truth: docs/protocol/node.md#start-and-stop.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterable, Iterator
from typing import Any, Final

import anyio
import anyio.to_thread

from weftnet.base.errors import NetlinkError, PlatformError
from weftnet.host.firewall import (
    bridge_table,
    direct_access,
    firewalld,
    foreign,
    ruleset,
    weave_net,
)
from weftnet.host.joined_bridges import THEIR_END
from weftnet.linux.devices import VXLAN
from weftnet.linux.netlink import netlink
from weftnet.linux.packet_filter import nft

#: Beginning of the names of all links that a node makes, at both ends of a pair.
PREFIX: Final = "vethwe"
DEFAULT_BRIDGE: Final = "weave"
_PATIENCE_S: Final = 30


def clean(bridge: str) -> list[str]:
    """Remove everything that a node has made for a bridge; describe what was removed.

    Each part is tried, even if another one fails. Stop the router first: a running router would
    make everything again. The call blocks; use :func:`remove` on an event loop.

    Raises:
        PlatformError: the first failure.
    """
    return anyio.run(remove, bridge)


async def remove(bridge: str) -> list[str]:
    """Do the same as :func:`clean`, on an event loop."""
    removed: list[str] = []
    errors: list[PlatformError] = []
    try:
        links = await anyio.to_thread.run_sync(_remove_links, bridge)
        removed += links
        for port in _vxlan_ports(links):
            await anyio.to_thread.run_sync(_remove_ipsec, port)
    except PlatformError as err:
        errors.append(err)
    try:
        removed += await remove_rules(bridge)
    except PlatformError as err:
        errors.append(err)
    if bridge == DEFAULT_BRIDGE:  # the rules of Weave Net do not tell their bridge
        try:
            removed += await weave_net.remove(bridge)
        except PlatformError as err:
            errors.append(err)
    if errors:
        raise errors[0]
    return removed


async def remove_rules(bridge: str) -> list[str]:
    """Remove the rules for a bridge from all packet filters; describe what was removed.

    Each part is tried, even if another one fails.

    Raises:
        PlatformError: the first failure.
    """
    removed: list[str] = []
    errors: list[PlatformError] = []
    if nft.have_nft():
        table = ruleset.table_name(bridge)
        families = (ruleset.FAMILY, bridge_table.FAMILY, ruleset.IPV6)
        tables = [(family, table) for family in families]
        if bridge == DEFAULT_BRIDGE:
            tables += [(family, ruleset.POLICY_TABLE) for family in ruleset.POLICY_FAMILIES]
        for family, name in tables:
            try:
                removed += await _remove_table(family, name)
            except PlatformError as err:
                errors.append(err)
    for undo in (foreign.close_chains, direct_access.close, firewalld.forget):
        try:
            await undo(bridge)
        except PlatformError as err:
            errors.append(err)
    if errors:
        raise errors[0]
    return removed


async def _remove_table(family: str, name: str) -> list[str]:
    if await nft.list_table(family, name) is None:
        return []
    table = {"family": family, "name": name}
    # add the table first, since another program may have deleted it by now
    await nft.transact([{"add": {"table": table}}, {"delete": {"table": table}}])
    return [f"table {family} {name}"]


def _remove_links(bridge: str) -> list[str]:
    removed: list[str] = []
    with netlink("remove links of", bridge) as ip:
        for name in _ours(list(ip.get_links()), bridge):
            # a link may be gone already: with one end of a pair the kernel removes the other
            index = ip.link_lookup(ifname=name)
            if index:
                ip.link("del", index=index[0])
                removed.append(f"link {name}")
    return removed


def _vxlan_ports(removed: Iterable[str]) -> list[str]:
    """Find the UDP ports of killed routers among the removed links.

    Only a router that was killed leaves its VXLAN device.
    """
    before = f"link {VXLAN.format('')}"
    return [each.removeprefix(before) for each in removed if each.startswith(before)]


def _remove_ipsec(port: str) -> None:
    """Remove IPsec keys and guards for VXLAN, by a program of the router."""
    argv = (sys.executable, "-m", "weftnet.router.fast_path.leftovers", port)
    try:
        done = subprocess.run(
            argv, capture_output=True, text=True, check=False, timeout=_PATIENCE_S
        )
    except subprocess.TimeoutExpired as err:
        raise PlatformError("remove", "IPsec", f"no end after {_PATIENCE_S} s") from err
    if done.returncode:
        raise PlatformError("remove", "IPsec", done.stderr.strip()[-200:])


def _ours(links: list[Any], bridge: str) -> Iterator[str]:
    """Yield the names of the links to delete, the bridge last."""
    by_index = {link["index"]: link for link in links}
    names = {index: str(link.get_attr("IFLA_IFNAME")) for index, link in by_index.items()}
    found = next((index for index, name in names.items() if name == bridge), 0)
    if found and not _is_bridge(by_index[found]):
        raise NetlinkError("remove", bridge, "it is not a bridge; it is left alone")
    for index, link in by_index.items():
        if not names[index].startswith(PREFIX):
            continue
        # the far end of a pair between bridges (host.joined_bridges) is a port of a foreign bridge
        ends = [each for each in (index, _peer(link)) if each in by_index]
        near = [each for each in ends if not names[each].startswith(THEIR_END)]
        masters = {_master(by_index[each]) for each in near} - {0}
        if not masters or found in masters:
            yield names[index]
    if found:
        yield bridge


def _is_bridge(link: Any) -> bool:
    info = link.get_attr("IFLA_LINKINFO")
    return info is not None and info.get_attr("IFLA_INFO_KIND") == "bridge"


def _master(link: Any) -> int:
    return int(link.get_attr("IFLA_MASTER") or 0)


def _peer(link: Any) -> int:
    """Return the index of a veth's other end; 0 if that is in another namespace."""
    if link.get_attr("IFLA_LINK_NETNSID") is not None:
        return 0
    return int(link.get_attr("IFLA_LINK") or 0)
