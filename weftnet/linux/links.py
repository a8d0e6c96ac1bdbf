"""The properties of a network interface, read from the kernel's messages about it.

Responses, dump entries and notifications have the same form::

    nlmsghdr (16 bytes), ifinfomsg: family u8, -, type u16, index i32, flags u32, change u32

Attributes follow. The settings of a bridge port are in IFLA_LINKINFO, or in IFLA_PROTINFO if the
message is from the bridge.

Source of truth: Linux include/uapi/linux/if_link.h, rtnetlink.h.
"""

from __future__ import annotations

import errno
import struct
import sys
from typing import Any, Final

import msgspec

from weftnet.linux import link_requests as req
from weftnet.linux.netlink import read_attributes, text_of
from weftnet.linux.rtnetlink import RouteSocket

_HEAD: Final = struct.Struct("=4xH10xBxxxiI")
_ATTRIBUTES_AT: Final = 32
_ADDRESS, _IFNAME, _MTU, _LINK, _MASTER = 1, 3, 4, 5, 10
_PROTINFO, _LINKINFO, _IFALIAS, _LINK_NETNSID = 12, 18, 20, 37
_KIND, _SLAVE_KIND, _SLAVE_DATA = 1, 4, 5
_STATE, _HAIRPIN = 1, 4
_XDP, _XDP_ATTACHED = 43, 2
_FORWARDING: Final = 3
_UP: Final = 1


class Link(msgspec.Struct, frozen=True):
    """A network interface. A missing index is 0, a missing text "".

    ``peer_index`` is the index of the veth peer in the peer's namespace; ``peer_nsid`` is the ID of
    that namespace, None for this one. ``bridge`` is the index of the bridge. ``hairpin`` and
    ``forwards`` describe the link as a port of its bridge.
    """

    index: int
    name: str
    kind: str
    mac: str
    mtu: int
    up: bool
    alias: str
    bridge: int
    peer_index: int
    peer_nsid: int | None
    hairpin: bool
    forwards: bool
    has_xdp: bool = False


def read_link(message: bytes) -> Link:
    """Decode a message about a link."""
    _, _, index, flags = _HEAD.unpack_from(message)
    found = read_attributes(message[_ATTRIBUTES_AT:])
    info = read_attributes(found.get(_LINKINFO, b""))
    port = found.get(_PROTINFO, b"")
    if text_of(info.get(_SLAVE_KIND, b"")) == "bridge":
        port = info.get(_SLAVE_DATA, b"")
    settings = read_attributes(port)
    nsid = found.get(_LINK_NETNSID)
    return Link(
        index=index,
        name=text_of(found.get(_IFNAME, b"")),
        kind=text_of(info.get(_KIND, b"")),
        mac=found.get(_ADDRESS, b"").hex(":"),
        mtu=_number(found.get(_MTU)),
        up=bool(flags & _UP),
        alias=text_of(found.get(_IFALIAS, b"")),
        bridge=_number(found.get(_MASTER)),
        peer_index=_number(found.get(_LINK)),
        peer_nsid=None if nsid is None else int.from_bytes(nsid, sys.byteorder, signed=True),
        hairpin=_number(settings.get(_HAIRPIN)) != 0,
        forwards=_number(settings.get(_STATE)) == _FORWARDING,
        has_xdp=_number(read_attributes(found.get(_XDP, b"")).get(_XDP_ATTACHED)) != 0,
    )


def _number(value: bytes | None) -> int:
    return 0 if value is None else int.from_bytes(value, sys.byteorder)


def find_link(netlink: RouteSocket, name: str) -> Link | None:
    """Find a link by its name; return None if there is none.

    Raises:
        NetlinkError: the kernel refused.
    """
    found = netlink.listed(req.get_link(name), read_link, errno.ENODEV)
    return found[0] if found else None


def find_link_of(netlink: RouteSocket, index: int, *, netnsid: int | None = None) -> Link | None:
    """Find a link by its index, here or in the namespace with the ID ``netnsid``.

    Returns None if there is none.

    Raises:
        NetlinkError: the kernel refused.
    """
    request = req.get_link_of(index, netnsid=netnsid)
    found = netlink.listed(request, read_link, errno.ENODEV)
    return found[0] if found else None


def read_whole(message: bytes) -> Any:
    """Decode everything in a message about a link; this uses pyroute2, which is slow."""
    from pyroute2.netlink.rtnl.ifinfmsg import ifinfmsg

    found = ifinfmsg(message)
    found.decode()
    return found
