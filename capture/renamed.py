"""Restores the names of the node's devices after they were renamed.

A new device in the place of a renamed one would have no containers, so the old one gets its name
back. A running router knows each device by its index. A starting router finds a device by its
alias, which holds the original name and which a rename does not change.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from pyroute2.netlink.exceptions import NetlinkError as KernelRefusal

from weftnet.linux.devices import USUAL_NAME
from weftnet.linux.iproute import find_link, name_of, netlink


def mark_device(ip: Any, link: Any, name: str) -> None:
    """Write the device's name into its alias, unless it has an alias already."""
    if not link.get_attr("IFLA_IFALIAS"):
        ip.link("set", index=link["index"], ifalias=f"{USUAL_NAME}{name}")


def restore_names(names: Iterable[str]) -> list[str]:
    """Find renamed devices by their original names and rename them back; return the changes.

    Raises:
        NetlinkError: the kernel refused.
    """
    changed: list[str] = []
    for name in names:
        with netlink("configure", name) as ip:
            if find_link(ip, name) is not None:
                continue
            found = [link for link in ip.get_links() if _is_marked(link, name)]
        if found:
            changed += restore_name(name, found[0]["index"])
    return changed


def restore_name(name: str, index: int) -> list[str]:
    """Rename the device with this index back to ``name``; return the changes.

    Raises:
        NetlinkError: the kernel refused.
    """
    with netlink("configure", name) as ip:
        try:
            now = name_of(ip, index)
        except KernelRefusal:
            return []  # the device is gone
        if now == name or find_link(ip, name) is not None:
            return []
        ip.link("set", index=index, state="down")  # older kernels rename nothing that is up
        ip.link("set", index=index, ifname=name)
        ip.link("set", index=index, state="up")
    return [f"{now} renamed to {name}"]


def _is_marked(link: Any, name: str) -> bool:
    return str(link.get_attr("IFLA_IFALIAS") or "") == f"{USUAL_NAME}{name}"
