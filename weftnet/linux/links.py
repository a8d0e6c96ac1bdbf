"""This module looks up network interfaces, and decodes the kernel's messages about them.

Responses, dump entries and notifications have the same form::

    nlmsghdr (16 bytes), ifinfomsg: family u8, -, type u16, index i32, flags u32, change u32

Attributes follow these headers. The settings of a bridge port are in IFLA_LINKINFO, or in
IFLA_PROTINFO if the bridge has sent the message.

Ref: Linux include/uapi/linux/if_link.h, rtnetlink.h.
"""

from __future__ import annotations

import errno
import struct
import sys
from typing import Final

import msgspec

from weftnet.linux import link_requests as req
from weftnet.linux import uapi
from weftnet.linux.link_requests import PortOption
from weftnet.linux.netlink import HEADER, each_attribute, number_of, read_attributes, text_of
from weftnet.linux.rtnetlink import RouteSocket

_HEAD: Final = struct.Struct("=4xH10xBxxxiI")
_ATTRIBUTES_AT: Final = 32


class Link(msgspec.Struct, frozen=True):
    """A network interface. If the kernel omits an attribute, an index is 0 and a text is "".

    - ``bridge`` is the index of the bridge that the link is a port of.
    - ``hairpin`` and ``forwards`` describe the link as a port of that bridge.
    - ``peer_index`` is the index of the veth peer in the peer's own namespace.
    - ``peer_nsid`` is the ID of the peer's namespace, or None if the peer is in this namespace.
    - ``qdisc`` is the kind of the link's root qdisc.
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
    altnames: tuple[str, ...] = ()
    qdisc: str = ""


class Device(Link, frozen=True, kw_only=True):
    """A link with all its bridge options and bridge port options, which take longer to decode.

    The dictionaries have ``BridgeOption`` and ``PortOption`` as keys. They omit the options that
    this kernel lacks.
    """

    has_carrier: bool
    bridge_options: dict[int, int]
    port_options: dict[int, int]


def read_device(message: bytes) -> Device:
    """Decode a message about a link, including its bridge options and bridge port options."""
    info = read_attributes(read_attributes(message[_ATTRIBUTES_AT:]).get(uapi.IFLA_LINKINFO, b""))

    def options(kind: int, data: int) -> dict[int, int]:
        found = info.get(data, b"") if text_of(info.get(kind, b"")) == "bridge" else b""
        return {key: number_of(value) for key, value in read_attributes(found).items()}

    return Device(
        *msgspec.structs.astuple(read_link(message)),
        has_carrier=bool(_HEAD.unpack_from(message)[3] & uapi.IFF_LOWER_UP),
        bridge_options=options(uapi.IFLA_INFO_KIND, uapi.IFLA_INFO_DATA),
        port_options=options(uapi.IFLA_INFO_SLAVE_KIND, uapi.IFLA_INFO_SLAVE_DATA),
    )


def read_link(message: bytes) -> Link:
    """Decode a message about a link."""
    _, _, index, flags = _HEAD.unpack_from(message)
    found = read_attributes(message[_ATTRIBUTES_AT:])
    info = read_attributes(found.get(uapi.IFLA_LINKINFO, b""))
    port = found.get(uapi.IFLA_PROTINFO, b"")
    if text_of(info.get(uapi.IFLA_INFO_SLAVE_KIND, b"")) == "bridge":
        port = info.get(uapi.IFLA_INFO_SLAVE_DATA, b"")
    settings = read_attributes(port)
    properties = each_attribute(found.get(uapi.IFLA_PROP_LIST, b""))
    nsid = found.get(uapi.IFLA_LINK_NETNSID)
    return Link(
        index=index,
        name=text_of(found.get(uapi.IFLA_IFNAME, b"")),
        kind=text_of(info.get(uapi.IFLA_INFO_KIND, b"")),
        mac=found.get(uapi.IFLA_ADDRESS, b"").hex(":"),
        mtu=number_of(found.get(uapi.IFLA_MTU)),
        up=bool(flags & uapi.IFF_UP),
        alias=text_of(found.get(uapi.IFLA_IFALIAS, b"")),
        bridge=number_of(found.get(uapi.IFLA_MASTER)),
        peer_index=number_of(found.get(uapi.IFLA_LINK)),
        peer_nsid=None if nsid is None else int.from_bytes(nsid, sys.byteorder, signed=True),
        hairpin=number_of(settings.get(PortOption.MODE)) != 0,
        forwards=number_of(settings.get(PortOption.STATE)) == uapi.BR_STATE_FORWARDING,
        has_xdp=number_of(
            read_attributes(found.get(uapi.IFLA_XDP, b"")).get(uapi.IFLA_XDP_ATTACHED)
        )
        != 0,
        altnames=tuple(
            text_of(value) for kind, value in properties if kind == uapi.IFLA_ALT_IFNAME
        ),
        qdisc=text_of(found.get(uapi.IFLA_QDISC, b"")),
    )


def find_link(netlink: RouteSocket, name: str) -> Link | None:
    """Return the link with this name, or None if there is no such link.

    Raises:
        NetlinkError: the kernel refused.
    """
    found = netlink.listed(req.get_link(name), read_link, errno.ENODEV)
    return found[0] if found else None


def find_link_of(netlink: RouteSocket, index: int, *, netnsid: int | None = None) -> Link | None:
    """Return the link with this index, or None if there is no such link.

    ``netnsid`` selects another network namespace.

    Raises:
        NetlinkError: the kernel refused.
    """
    request = req.get_link_of(index, netnsid=netnsid)
    found = netlink.listed(request, read_link, errno.ENODEV)
    return found[0] if found else None


def find_device(netlink: RouteSocket, name: str) -> Device | None:
    """Return the link with this name together with its options, or None if it does not exist."""
    found = netlink.listed(req.get_link(name), read_device, errno.ENODEV)
    return found[0] if found else None


def all_links(netlink: RouteSocket) -> list[Link]:
    """List the links of every kind. This call may raise NetlinkError."""
    return netlink.listed(req.list_links(kind=None), read_link)


def nsid_of(netlink: RouteSocket, netns_fd: int) -> int:
    """Return the ID that this namespace uses for another one, or -1. May raise NetlinkError."""
    (message,) = netlink.one(req.get_nsid(netns_fd)).found
    value = read_attributes(message[HEADER.size + 4 :])[uapi.NETNSA_NSID]
    return int.from_bytes(value, sys.byteorder, signed=True)
