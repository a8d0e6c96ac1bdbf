"""Open vSwitch datapaths, which Weave Net uses. Only generic netlink creates and removes them.

Ref: linux/openvswitch.h, linux/genetlink.h.
"""

from __future__ import annotations

import errno
import struct
from typing import Final

from weftnet.base.errors import NetlinkError
from weftnet.linux.netlink import HEADER, attribute, read_attributes
from weftnet.linux.rtnetlink import Request, RouteSocket

#: The kind of a datapath's own device.
KIND: Final = "openvswitch"
_NETLINK_GENERIC: Final = 16
_CONTROLLER, _GET_FAMILY, _FAMILY_ID, _FAMILY_NAME = 16, 3, 1, 2
_NEW, _DELETE = 1, 2
_NAME, _UPCALL_PID, _FEATURES = 1, 2, 5
#: OVS_DP_F_UNALIGNED and OVS_DP_F_VPORT_PIDS, which Weave Net asks for.
_WEAVES_FEATURES: Final = 3
#: genlmsghdr: command and version.
_HEAD: Final = struct.Struct("=BB2x")
_ATTRIBUTES_AT: Final = HEADER.size + _HEAD.size


def make_datapath(name: str) -> None:
    """Create a datapath without ports and flows.

    Raises:
        NetlinkError: the kernel refused; ENOENT: it has no Open vSwitch.
    """
    _request(_NEW, name, attribute(_UPCALL_PID, 0) + attribute(_FEATURES, _WEAVES_FEATURES))


def remove_datapath(name: str) -> None:
    """Remove a datapath with its flows and its VXLAN ports.

    It is identified by name, since an index would also match the datapath of which a device is a
    port.

    Raises:
        NetlinkError: the kernel refused.
    """
    _request(_DELETE, name)


def _request(command: int, name: str, attributes: bytes = b"") -> None:
    with RouteSocket(_NETLINK_GENERIC) as netlink:
        body = _HEAD.pack(_GET_FAMILY, 1) + attribute(_FAMILY_NAME, "ovs_datapath")
        found = netlink.listed(Request(_CONTROLLER, body, name), bytes, errno.ENOENT)
        if not found:
            raise NetlinkError("configure", name, "this kernel has no Open vSwitch", errno.ENOENT)
        (family,) = struct.unpack("=H", read_attributes(found[0][_ATTRIBUTES_AT:])[_FAMILY_ID])
        body = _HEAD.pack(command, 2) + bytes(4) + attribute(_NAME, name) + attributes
        netlink.listed(Request(family, body, name), bytes)
