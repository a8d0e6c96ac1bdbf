"""This module lists the IP addresses of interfaces, and marks the addresses that a node adds.

A *mark* is a special route metric on an address. It records why the node added the address, so that
the node recognises its own addresses after a restart.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterable
from ipaddress import IPv6Interface, ip_interface
from typing import Final

import msgspec

from weftnet.base.ip import Address, Family, Interface
from weftnet.linux import link_requests as req
from weftnet.linux import uapi
from weftnet.linux.links import find_link
from weftnet.linux.netlink import HEADER, attribute, number_of, read_attributes, text_of
from weftnet.linux.rtnetlink import REPLACE, Request, RouteSocket

#: ifaddrmsg: family, prefix length, flags, scope, interface.
_HEAD: Final = struct.Struct("=BBBBI")
_IP: Final = [each.af for each in Family]


class Mark(enum.IntEnum):
    """The reason why a bridge has an IPv6 address. The value is stored as the address's metric.

    The metric is used because IPv6 addresses have no labels, and kernels before 5.18 do not keep
    IFA_PROTO. All marks are above the default metric of 256. So if the host has another network
    with the same prefix, the route of that network takes precedence.
    """

    MAPPED = 257
    FIXED = 258
    GATEWAY = 259
    #: The host's address or gateway address in a named network. IPv4 addresses get this mark too.
    NETWORK = 260


#: The encoded attribute for ``Mark.NETWORK``. A host may have hundreds of such addresses. To save
#: time, callers search a message for these bytes instead of decoding the message.
NETWORK_MARK: Final = attribute(uapi.IFA_RT_PRIORITY, int(Mark.NETWORK))


class LinkAddress(msgspec.Struct, frozen=True):
    """An address of the link ``index``. ``flags`` holds the lower eight ``IFA_F_*`` bits."""

    index: int
    address: Interface
    flags: int
    scope: int
    label: str
    protocol: int
    mark: Mark | None


def add_marked(index: int, address: IPv6Interface, mark: Mark) -> Request:
    """Request that a link has an address with this mark. An existing address just gets the mark."""
    plain = req.add_address(index, address)
    body = plain.body + attribute(uapi.IFA_RT_PRIORITY, int(mark))
    return Request(plain.kind, body, plain.what, REPLACE)


def addresses_of(names: Iterable[str]) -> dict[str, list[Address]]:
    """Return the addresses of the named interfaces, by interface name. This call blocks.

    Missing interfaces and IPv6 link-local addresses are left out. IPv4 addresses come first.

    Raises:
        NetlinkError: the kernel refused.
    """
    found: dict[str, list[Address]] = {}
    with RouteSocket() as host:
        for name in names:
            if (link := find_link(host, name)) is not None:
                listed = (each.address.ip for each in list_addresses(host, link.index))
                found[name] = [one for one in listed if one.version == 4 or not one.is_link_local]
    return found


def host_addresses() -> set[str]:
    """Return the addresses of all interfaces. This call blocks, and may raise NetlinkError."""
    with RouteSocket() as host:
        return {str(each.address.ip) for each in list_addresses(host)}


def list_addresses(
    host: RouteSocket, index: int = 0, *, netnsid: int | None = None, in_networks: bool = False
) -> list[LinkAddress]:
    """List the IP addresses of the link ``index``, or of all links if ``index`` is 0.

    ``netnsid`` selects another network namespace. The host's addresses in named networks are left
    out, unless ``in_networks`` is set.

    Raises:
        NetlinkError: the kernel refused.
    """
    found = [
        _read(each)
        for each in host.one(req.list_addresses(index, netnsid=netnsid)).found
        if each[HEADER.size] in _IP and (in_networks or NETWORK_MARK not in each)
    ]
    return [each for each in found if index in (0, each.index)]


def _read(message: bytes) -> LinkAddress:
    _, length, flags, scope, index = _HEAD.unpack_from(message, HEADER.size)
    found = read_attributes(message[HEADER.size + _HEAD.size :])
    metric = number_of(found.get(uapi.IFA_RT_PRIORITY))
    return LinkAddress(
        index,
        ip_interface((found.get(uapi.IFA_LOCAL) or found[uapi.IFA_ADDRESS], length)),
        flags,
        scope,
        text_of(found.get(uapi.IFA_LABEL, b"")),
        number_of(found.get(uapi.IFA_PROTO)),
        next((each for each in Mark if each == metric), None),
    )
