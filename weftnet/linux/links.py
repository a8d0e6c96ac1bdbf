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
    """A network interface. A missing index is 0, a missing text "".

    ``peer_index`` is the index of the veth peer in the peer's namespace; ``peer_nsid`` is the ID of
    that namespace, None for this one. ``bridge`` is the index of the bridge. ``hairpin`` and
    ``forwards`` describe the link as a port of its bridge. ``qdisc`` is the kind of its root qdisc.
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
    """A link with all its options, as a bridge and as a bridge port. Decoding those takes longer.

    The keys are ``BridgeOption`` and ``PortOption``. An option that the kernel lacks is missing.
    """

    has_carrier: bool
    bridge_options: dict[int, int]
    port_options: dict[int, int]


def read_device(message: bytes) -> Device:
    """Decode the response to a request for a link, with its options."""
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


def find_device(netlink: RouteSocket, name: str) -> Device | None:
    """Find a link as :func:`find_link` does, and read its options too."""
    found = netlink.listed(req.get_link(name), read_device, errno.ENODEV)
    return found[0] if found else None


def all_links(netlink: RouteSocket) -> list[Link]:
    """List the links of every kind. Raises as :func:`find_link`."""
    return netlink.listed(req.list_links(kind=None), read_link)


def nsid_of(netlink: RouteSocket, netns_fd: int) -> int:
    """Return the ID that another namespace has here, or -1. Raises as :func:`find_link`."""
    (message,) = netlink.one(req.get_nsid(netns_fd)).found
    value = read_attributes(message[HEADER.size + 4 :])[uapi.NETNSA_NSID]
    return int.from_bytes(value, sys.byteorder, signed=True)
