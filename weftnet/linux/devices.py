"""This module names the devices that Weftnet and Weave Net create, and looks up their indices."""

from __future__ import annotations

import errno
import fcntl
import socket
from typing import Final

from weftnet.linux import uapi

#: The router's port on the bridge.
PORT: Final = "vethwe-bridge"
#: The veth peer of ``PORT``, if the router captures with a packet socket as Weave Net does.
PACKET_END: Final = "vethwe-pcap"
#: The fast path's VXLAN device. The placeholder is its UDP port.
VXLAN: Final = "vethwe-vx{}"
#: The temporary device with which the control process tests whether the kernel supports the fast
#: path. The placeholder is the node's port number.
VXLAN_PROBE: Final = "vethwe-vt{}"
#: The TAP device that provides additional queues when a busy router forwards in several threads.
TAP_QUEUES: Final = "vethwe-queues"
#: Weave Net's Open vSwitch datapath.
FAST_DATAPATH: Final = "datapath"
#: The prefix of a device's alias, which is followed by the device's original name. The alias lets
#: the router find a device that somebody has renamed.
USUAL_NAME: Final = "weft:"
_IFREQ_LEN: Final = 40


def index_of(link: str) -> int:
    """Return the index of the link with this name, or 0 if there is no such link."""
    try:
        return socket.if_nametoindex(link)
    except OSError:
        return 0


def is_missing(link: str) -> bool:
    """Return whether the kernel confirms that no link has this name.

    ``if_nametoindex`` cannot confirm that. It reports no errno, and it also fails when the process
    has run out of file descriptors.
    """
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
            fcntl.ioctl(probe, uapi.SIOCGIFINDEX, link.encode().ljust(_IFREQ_LEN, b"\0"))
    except OSError as err:
        return err.errno == errno.ENODEV
    return False
