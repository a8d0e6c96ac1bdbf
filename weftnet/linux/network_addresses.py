"""This module manages the addresses that the host's bridge has in named networks.

These addresses are *marked*: their metric is ``Mark.NETWORK`` of :mod:`weftnet.linux.addresses`.

A marked address without a subnet (/32 or /128) is an anycast gateway, which is a gateway address
that every host has. It has host scope in IPv4 and is deprecated in IPv6, so that the kernel never
selects it as a source address.

IPv6 selects the source address that shares the longest prefix with the destination. For a
destination just outside of a named network, it could thus select the host's address in that
network. To prevent this, each subnet gets an address label, since labels take precedence over the
prefix length.

Every function blocks, and raises NetlinkError if the kernel refuses.

Ref: RFC 6724 §5, rules 3, 6 and 8; Linux include/uapi/linux/if_addr.h, if_addrlabel.h, neighbour.h.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterable
from functools import lru_cache
from ipaddress import ip_interface
from typing import Final

from weftnet.base.ip import Address, Family, Interface
from weftnet.base.names import Mac
from weftnet.linux import link_requests as req
from weftnet.linux import uapi
from weftnet.linux.addresses import NETWORK_MARK
from weftnet.linux.devices import index_of
from weftnet.linux.errors import BridgeMissingError
from weftnet.linux.netlink import HEADER, attribute, read_attributes
from weftnet.linux.rtnetlink import MAKE, Request, RouteSocket
from weftnet.linux.settings import sysctl

#: ifaddrmsg: family, prefix length, flags, scope, interface index.
_ADDRESS: Final = struct.Struct("=BBBBI")
_DEPRECATED: Final = attribute(uapi.IFA_CACHEINFO, struct.pack("=II8x", 0, 0xFFFFFFFF))
#: The errors which mean that an address is already gone, possibly with its link or with IPv6.
_GONE: Final = (errno.EADDRNOTAVAIL, errno.ENODEV, errno.ENXIO, errno.EOPNOTSUPP)

#: ifaddrlblmsg: family, prefix length, interface index.
_LABEL: Final = struct.Struct("=BxBxI4x")
_OUR_LABEL: Final = attribute(uapi.IFAL_LABEL, 6783)

#: ndmsg: family, interface index, flags.
_NEIGHBOUR: Final = struct.Struct("=B3xI2xBx")


def is_anycast(address: Interface) -> bool:
    """Return whether a marked address is an anycast gateway."""
    return address.network.prefixlen == address.max_prefixlen


def read(bridge: str) -> set[Interface]:
    """Return the marked addresses of a bridge, or an empty set if the bridge does not exist."""
    if not (index := index_of(bridge)):
        return set()
    with RouteSocket() as host:
        found = host.listed(req.list_addresses(index), bytes, errno.ENODEV)
    return {_address_in(each[HEADER.size :]) for each in found if NETWORK_MARK in each}


def add(bridge: str, addresses: Iterable[Interface]) -> list[Interface]:
    """Add marked addresses to a bridge, and return the addresses that are new."""
    if not (index := index_of(bridge)):
        raise BridgeMissingError("find", bridge, "no such bridge; is the router running?")
    # Without this setting, deleting the first address of a subnet would also delete all other
    # addresses in that subnet. The first address may be one from ``weft expose``.
    sysctl.ensure(sysctl.NET / "ipv4" / "conf" / bridge / "promote_secondaries", "1")
    added = []
    with RouteSocket() as host:
        for each in addresses:
            if each.version == 6 and not is_anycast(each):
                host.one(
                    Request(uapi.RTM_NEWADDRLABEL, _label(index, each), str(each)), errno.EEXIST
                )
            if not host.one(_addition(index, each), errno.EEXIST).errno:
                added.append(each)
    return added


def remove(bridge: str, addresses: Iterable[Interface]) -> None:
    """Remove marked addresses from a bridge."""
    index = index_of(bridge)
    with RouteSocket() as host:
        for each in addresses:
            host.one(req.delete_address(index, each), *_GONE)
            if each.version == 6:
                label = Request(uapi.RTM_DELADDRLABEL, _label(index, each), str(each))
                host.one(label, errno.ESRCH, *_GONE)


def remove_stale_labels() -> None:
    """Remove our address labels of deleted bridges. The kernel does not remove them itself."""
    request = Request(
        uapi.RTM_GETADDRLABEL, _LABEL.pack(socket.AF_INET6, 0, 0), "address labels", uapi.NLM_F_DUMP
    )
    with RouteSocket() as host:
        found = host.listed(request, bytes, errno.EOPNOTSUPP)
        ours = [each[HEADER.size :] for each in found if each.endswith(_OUR_LABEL)]
        links = dict(socket.if_nameindex()) if ours else {}
        for body in ours:
            if (index := _LABEL.unpack_from(body)[2]) and index not in links:
                host.one(Request(uapi.RTM_DELADDRLABEL, body, request.what), errno.ESRCH)


def forget_neighbour(bridge: str, address: Address) -> None:
    """Delete an entry of the neighbour cache, if there is one."""
    with RouteSocket() as host:
        host.one(_neighbour(uapi.RTM_DELNEIGH, bridge, address), errno.ENOENT)


def resolve(bridge: str, address: Address) -> Mac | None:
    """Return a neighbour's MAC address, or None while the kernel is still soliciting it."""
    with RouteSocket() as host:
        host.one(_neighbour(uapi.RTM_NEWNEIGH, bridge, address, uapi.NTF_USE, uapi.NLM_F_CREATE))
        (message,) = host.listed(_neighbour(uapi.RTM_GETNEIGH, bridge, address), bytes)
    octets = read_attributes(message[HEADER.size + _NEIGHBOUR.size :]).get(uapi.NDA_LLADDR)
    return Mac(octets) if octets else None


def _neighbour(kind: int, bridge: str, address: Address, use: int = 0, flags: int = 0) -> Request:
    head = _NEIGHBOUR.pack(Family.of(address).af, index_of(bridge), use)
    return Request(kind, head + attribute(uapi.NDA_DST, address.packed), str(address), flags)


def _addition(index: int, address: Interface) -> Request:
    is_ipv6 = address.version == 6
    scope = uapi.RT_SCOPE_HOST if is_anycast(address) and not is_ipv6 else uapi.RT_SCOPE_UNIVERSE
    flags = uapi.IFA_F_NODAD if is_ipv6 else 0
    body = _ADDRESS.pack(Family.of(address).af, address.network.prefixlen, flags, scope, index)
    body += attribute(uapi.IFA_LOCAL, address.packed) + NETWORK_MARK
    if is_ipv6 and is_anycast(address):
        body += _DEPRECATED
    return Request(uapi.RTM_NEWADDR, body, str(address), MAKE)


@lru_cache(maxsize=4096)  # Cached, because the addresses are listed for each new container.
def _address_in(body: bytes) -> Interface:
    packed = read_attributes(body[_ADDRESS.size :])[uapi.IFA_ADDRESS]
    return ip_interface((packed, _ADDRESS.unpack_from(body)[1]))


def _label(index: int, address: Interface) -> bytes:
    head = _LABEL.pack(socket.AF_INET6, address.network.prefixlen, index)
    return head + attribute(uapi.IFAL_ADDRESS, address.network.network_address.packed) + _OUR_LABEL
