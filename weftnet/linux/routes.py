"""Route lookups, as by ``ip route get``. They do not block."""

from __future__ import annotations

import errno
import struct
from typing import Final

import msgspec

from weftnet.base.errors import NetlinkError
from weftnet.base.ip import Family, pack, unpack
from weftnet.linux import rtnetlink as rt
from weftnet.linux.netlink import HEADER, attribute, read_attributes
from weftnet.linux.rtnetlink import Request, RouteSocket

#: The netlink groups with changes of the host's IPv4 and IPv6 addresses.
ADDRESS_GROUP: Final = 0x10 | 0x100
#: The other groups whose events may change a lookup: links, routes and rules of both families, and
#: next hops.
ROUTING_GROUPS: Final = 0x1 | 0x40 | 0x80 | 0x400 | 1 << 18 | 1 << 31
#: rtmsg: family, prefix lengths of destination and source, type.
_HEAD: Final = struct.Struct("=BBB4xB4x")
_RTA_DST, _RTA_SRC, _RTA_OIF, _RTA_PREFSRC = 1, 2, 4, 7
_RTN_LOCAL: Final = 2


class Path(msgspec.Struct, frozen=True):
    """The source address and the interface by which packets leave; ``local``: for this host."""

    source: str
    interface: int
    local: bool = False


def route(target: str, source: str = "") -> Path:
    """Return the path to an address, from ``source`` or from the address that the kernel chooses.

    Raises:
        NetlinkError: there is no route, or the host lacks ``source``.
    """
    family = Family.of(target)
    if source and family is Family.IPV6 and not is_local(source):  # the kernel checks only IPv4
        raise NetlinkError("find", f"a route from {source}", "no such address", errno.EADDRNOTAVAIL)
    body = _HEAD.pack(family.af, family.bits, family.bits if source else 0, 0)
    body += attribute(_RTA_DST, pack(target))
    if source:
        body += attribute(_RTA_SRC, pack(source))
    with RouteSocket() as netlink:
        (message,) = netlink.listed(Request(rt.GETROUTE, body, f"a route to {target}"), bytes)
    found = read_attributes(message[HEADER.size + _HEAD.size :])
    return Path(
        source or unpack(found.get(_RTA_PREFSRC, bytes(family.bits // 8))),
        struct.unpack("=I", found.get(_RTA_OIF, bytes(4)))[0],
        _HEAD.unpack_from(message, HEADER.size)[3] == _RTN_LOCAL,
    )


def is_local(address: str) -> bool:
    """Return whether an address is one of this host's."""
    try:
        return route(address).local
    except NetlinkError:
        return False
