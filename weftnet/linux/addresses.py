"""The IP addresses of network interfaces, and the marks of the IPv6 addresses that a node adds."""

from __future__ import annotations

import enum
from collections.abc import Iterable
from ipaddress import IPv6Interface, ip_interface
from typing import Any, Final

from pyroute2.netlink.rtnl.ifaddrmsg import ifaddrmsg

from weftnet.base.ip import Address, Family, Interface
from weftnet.linux import link_requests as req
from weftnet.linux.links import find_link
from weftnet.linux.netlink import CREATE, attribute
from weftnet.linux.rtnetlink import Request, RouteSocket

_IFA_RT_PRIORITY: Final = 9
_REPLACE: Final = 0x100
_IP: Final = [each.af for each in Family]


class Mark(enum.IntEnum):
    """The reason for an IPv6 address on a bridge, as the address's metric.

    IPv6 addresses have no labels, and kernels before 5.18 do not keep IFA_PROTO. The usual metric
    is 256, so another network of the host with the same prefix takes precedence.
    """

    MAPPED = 257
    FIXED = 258
    GATEWAY = 259
    #: The host's address in a named network, or its gateway. IPv4 addresses have this mark too.
    NETWORK = 260


#: The attribute by which a message is recognised without decoding it; a host may have hundreds.
NETWORK_MARK: Final = attribute(_IFA_RT_PRIORITY, int(Mark.NETWORK))


def add_marked(index: int, address: IPv6Interface, mark: Mark) -> Request:
    """Request an address with a mark for a link; if the link has the address, it gets the mark."""
    plain = req.add_address(index, address)
    body = plain.body + attribute(_IFA_RT_PRIORITY, int(mark))
    return Request(plain.kind, body, plain.what, CREATE | _REPLACE)


def mark_of(message: Any) -> Mark | None:
    """Return the mark in pyroute2's message about an address; None if it has none."""
    metric = message.get_attr("IFA_RT_PRIORITY")
    return next((each for each in Mark if each == metric), None)


def address_of(message: Any) -> Interface:
    """Return the address in a message of pyroute2."""
    text = message.get_attr("IFA_LOCAL") or message.get_attr("IFA_ADDRESS")
    return ip_interface((text, message["prefixlen"]))


def addresses_of(names: Iterable[str]) -> dict[str, list[Address]]:
    """Return the addresses of the interfaces that exist, by their names. This blocks.

    IPv4 comes first, and link-local addresses of IPv6 are left out.

    Raises:
        NetlinkError: the kernel refused.
    """
    found: dict[str, list[Address]] = {}
    with RouteSocket() as host:
        for name in names:
            if (link := find_link(host, name)) is not None:
                listed = (address_of(each).ip for each in list_messages(host, link.index))
                found[name] = [one for one in listed if one.version == 4 or not one.is_link_local]
    return found


def host_addresses() -> set[str]:
    """Return the addresses of all interfaces. Blocks, and raises as :func:`addresses_of`."""
    with RouteSocket() as host:
        return {str(address_of(each).ip) for each in list_messages(host)}


def list_messages(host: RouteSocket, index: int = 0) -> list[Any]:
    """List pyroute2's messages about the IP addresses of a link, or of all links.

    Those in named networks are left out; :mod:`.network_addresses` reads them.

    Raises:
        NetlinkError: the kernel refused.
    """
    listed = host.listed(req.list_addresses(index), bytes)
    found = [ifaddrmsg(each) for each in listed if NETWORK_MARK not in each]
    for each in found:
        each.decode()
    return [one for one in found if one["family"] in _IP and index in (0, one["index"])]
