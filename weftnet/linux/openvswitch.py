"""This module creates and removes the Open vSwitch datapath that Weave Net uses.

Rtnetlink cannot do that, so the requests use generic netlink.

Ref: linux/openvswitch.h, linux/genetlink.h.
"""

from __future__ import annotations

import errno
import struct
from typing import Final

from weftnet.base.errors import NetlinkError
from weftnet.linux import uapi
from weftnet.linux.netlink import HEADER, attribute, read_attributes
from weftnet.linux.rtnetlink import Request, RouteSocket

#: The kind of a datapath's own device.
KIND: Final = "openvswitch"
#: The features that Weave Net requests for its datapath.
_WEAVES_FEATURES: Final = uapi.OVS_DP_F_UNALIGNED | uapi.OVS_DP_F_VPORT_PIDS
#: genlmsghdr: command and version.
_HEAD: Final = struct.Struct("=BB2x")
_ATTRIBUTES_AT: Final = HEADER.size + _HEAD.size


def make_datapath(name: str) -> None:
    """Create a datapath without ports and flows.

    Raises:
        NetlinkError: the kernel refused. ENOENT means that the kernel has no Open vSwitch.
    """
    _request(
        uapi.OVS_DP_CMD_NEW,
        name,
        attribute(uapi.OVS_DP_ATTR_UPCALL_PID, 0)
        + attribute(uapi.OVS_DP_ATTR_USER_FEATURES, _WEAVES_FEATURES),
    )


def remove_datapath(name: str) -> None:
    """Remove a datapath with its flows and its VXLAN ports.

    The request identifies the datapath by name. An interface index would be ambiguous, because it
    also matches a datapath that merely has this interface as a port.

    Raises:
        NetlinkError: the kernel refused.
    """
    _request(uapi.OVS_DP_CMD_DEL, name)


def _request(command: int, name: str, attributes: bytes = b"") -> None:
    with RouteSocket(uapi.NETLINK_GENERIC) as netlink:
        body = _HEAD.pack(uapi.CTRL_CMD_GETFAMILY, 1)
        body += attribute(uapi.CTRL_ATTR_FAMILY_NAME, "ovs_datapath")
        found = netlink.listed(Request(uapi.GENL_ID_CTRL, body, name), bytes, errno.ENOENT)
        if not found:
            raise NetlinkError("configure", name, "this kernel has no Open vSwitch", errno.ENOENT)
        (family,) = struct.unpack(
            "=H", read_attributes(found[0][_ATTRIBUTES_AT:])[uapi.CTRL_ATTR_FAMILY_ID]
        )
        body = (
            _HEAD.pack(command, uapi.OVS_DATAPATH_VERSION)
            + bytes(4)
            + attribute(uapi.OVS_DP_ATTR_NAME, name)
            + attributes
        )
        netlink.listed(Request(family, body, name), bytes)
