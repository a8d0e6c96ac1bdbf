"""This module makes the host ignore router advertisements and redirects from containers.

Any container can send IPv6 router advertisements and redirects to the whole network
(CVE-2020-11091). The node's packet filter drops them before they reach the host. These sysctls
protect the host even if the packet filter is missing.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from ipaddress import IPv6Interface, IPv6Network
from typing import Any, Final

from weftnet.linux import uapi
from weftnet.linux.links import Link
from weftnet.linux.settings import sysctl

_SETTINGS: Final = ("accept_ra", "accept_redirects")


def refuse_advertisements(link: Link) -> list[str]:
    """Make the kernel ignore router advertisements and redirects on a link.

    If the link is up, return a phrase for each IPv6 setting that had to be corrected. If
    such a link accepted advertisements until now, also remove the addresses and routes that
    came from them.

    Raises:
        NetlinkError: the kernel refused.
    """
    name = link.name
    if not name.isascii():  # The real name may not be UTF-8, and was then decoded with losses.
        with suppress(OSError):
            name = socket.if_indextoname(link.index)
    # On a host that does not forward, the kernel would still accept IPv4 redirects if the setting
    # for "all" is on. A node's host must forward anyway, so the interface's setting is enough.
    sysctl.ensure(sysctl.NET / "ipv4/conf" / name / "accept_redirects", "0")
    ipv6 = sysctl.NET / "ipv6/conf" / name
    changed = [key for key in _SETTINGS if sysctl.ensure(ipv6 / key, "0")]
    if not changed or not link.up:
        return []
    if "accept_ra" in changed:
        from weftnet.linux.iproute import netlink

        with netlink("configure", link.name) as ip:
            _undo_advertisements(ip, link.index, name)
    return [f"{name}: {key} 0" for key in changed]


def _undo_advertisements(ip: Any, index: int, name: str) -> None:
    """Undo what the kernel learnt from router advertisements: addresses, routes, MTU, hop limit."""
    from pyroute2.netlink.exceptions import NetlinkError as KernelRefusal

    kept: set[IPv6Network] = set()
    for each in ip.get_addr(index=index, family=socket.AF_INET6):
        address = IPv6Interface((each.get_attr("IFA_ADDRESS"), each["prefixlen"]))
        flags = each.get_attr("IFA_FLAGS")
        if (
            flags & (uapi.IFA_F_TEMPORARY | uapi.IFA_F_MANAGETEMPADDR)
            and not flags & uapi.IFA_F_PERMANENT
        ):
            with suppress(KernelRefusal):  # The address may have expired by now.
                ip.addr("del", index=index, address=str(address.ip), prefixlen=each["prefixlen"])
        else:
            kept.add(address.network)
    for route in list(ip.get_routes(family=socket.AF_INET6, oif=index)):
        network = IPv6Network((route.get_attr("RTA_DST") or "::", route["dst_len"]))
        expires = (
            route["proto"] == uapi.RTPROT_KERNEL and route.get_attr("RTA_CACHEINFO")["rta_expires"]
        )
        if route["proto"] == uapi.RTPROT_RA or (expires and network not in kept):
            gateway = {"gateway": found} if (found := route.get_attr("RTA_GATEWAY")) else {}
            with suppress(KernelRefusal):
                ip.route("del", dst=str(network), oif=index, proto=route["proto"], **gateway)
    ipv6 = sysctl.NET / "ipv6/conf"
    mtu = ip.link("get", index=index)[0].get_attr("IFLA_MTU")
    sysctl.ensure(ipv6 / name / "mtu", str(mtu))
    sysctl.ensure(ipv6 / name / "hop_limit", sysctl.read(ipv6 / "default/hop_limit") or "64")
