"""This module restores the names of the node's devices after somebody has renamed them.

Creating a new device under the original name would not help, since the containers are attached to
the renamed device. A running router recognises each device by its interface index. A router that is
starting finds the device by its alias, which records the original name and survives a rename.
"""

from __future__ import annotations

from collections.abc import Iterable

from weftnet.linux import link_requests as req
from weftnet.linux.devices import USUAL_NAME
from weftnet.linux.links import Link, all_links, find_link, find_link_of
from weftnet.linux.rtnetlink import RouteSocket


def mark_device(host: RouteSocket, link: Link, name: str) -> None:
    """Write the device's name into its alias, unless it has an alias already."""
    if not link.alias:
        host.one(req.set_alias(link.index, name, f"{USUAL_NAME}{name}"))


def restore_names(names: Iterable[str]) -> list[str]:
    """Find renamed devices by their original names and rename them back; return the changes.

    Raises:
        NetlinkError: the kernel refused.
    """
    changed: list[str] = []
    for name in names:
        with RouteSocket() as host:
            if find_link(host, name) is not None:
                continue
            found = [link for link in all_links(host) if link.alias == f"{USUAL_NAME}{name}"]
        if found:
            changed += restore_name(name, found[0].index)
    return changed


def restore_name(name: str, index: int) -> list[str]:
    """Rename the device with this index back to ``name``; return the changes.

    Raises:
        NetlinkError: the kernel refused.
    """
    with RouteSocket() as host:
        link = find_link_of(host, index)
        if link is None or find_link(host, name) is not None:
            return []
        for request in req.rename(index, name):
            host.one(request)
    return [f"{link.name} renamed to {name}"]
