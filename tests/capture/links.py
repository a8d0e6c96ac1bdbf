"""Helpers that read and change the kernel's links, and settings for a test's bridge port."""

from __future__ import annotations

from typing import Any

from pyroute2 import IPRoute

from weftnet.capture.bridge import BridgeLayout

TAP = BridgeLayout("weave", "7a:9f:eb:b6:0c:6e", 1410, "tap")
PACKET = BridgeLayout("weave", "7a:9f:eb:b6:0c:6e", 1410, "packet")


def link(name: str) -> Any:
    with IPRoute() as ip:
        (found,) = ip.link("get", ifname=name)
    return found


def attributes(name: str) -> dict[str, Any]:
    found = link(name)
    return {
        "mac": found.get_attr("IFLA_ADDRESS"),
        "mtu": found.get_attr("IFLA_MTU"),
        "master": found.get_attr("IFLA_MASTER"),
        "up": bool(found["flags"] & 1),
    }


def change(name: str, **what: Any) -> None:
    with IPRoute() as ip:
        ip.link("set", index=ip.link_lookup(ifname=name)[0], **what)


def add(name: str, **what: Any) -> None:
    with IPRoute() as ip:
        ip.link("add", ifname=name, **what)


def links() -> set[str]:
    with IPRoute() as ip:
        return {found.get_attr("IFLA_IFNAME") for found in ip.get_links()}
