"""Names of the devices that this router or Weave Net creates on a host, and their indices."""

from __future__ import annotations

import errno
import fcntl
import socket
from typing import Final

from weftnet.linux import uapi

PORT: Final = "vethwe-bridge"
#: The other end of the port when the router captures packets, as Weave Net's does too.
PACKET_END: Final = "vethwe-pcap"
#: The fast path's VXLAN device; its UDP port is filled in.
VXLAN: Final = "vethwe-vx{}"
#: The device with which control tests the kernel, by the node's port.
VXLAN_PROBE: Final = "vethwe-vt{}"
#: The TAP with further queues of the port, on a busy router with several workers.
TAP_QUEUES: Final = "vethwe-queues"
#: Weave Net's Open vSwitch datapath.
FAST_DATAPATH: Final = "datapath"
#: Prefix in a device's alias. The device's usual name follows, so that a renamed device is found.
USUAL_NAME: Final = "weft:"
_IFREQ_LEN: Final = 40


def index_of(link: str) -> int:
    """Return the index of the link with this name, 0 if there is none."""
    try:
        return socket.if_nametoindex(link)
    except OSError:
        return 0


def is_missing(link: str) -> bool:
    """Return whether the kernel confirms that no link has this name.

    ``if_nametoindex`` fails without an errno, also when the process is out of descriptors.
    """
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
            fcntl.ioctl(probe, uapi.SIOCGIFINDEX, link.encode().ljust(_IFREQ_LEN, b"\0"))
    except OSError as err:
        return err.errno == errno.ENODEV
    return False
