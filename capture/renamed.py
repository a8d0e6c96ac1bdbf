"""Restores the names of the node's devices after they were renamed.

A new device in the place of a renamed one would have no containers, so the old one gets its name
back. A running router knows each device by its index. A starting router finds a device by its
alias, which holds the original name and which a rename does not change.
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
