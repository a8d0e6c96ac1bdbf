"""Names of the devices that this router or Weave Net creates on a host, and their indices."""

from __future__ import annotations

import socket
from typing import Final

PORT: Final = "vethwe-bridge"
#: The other end of the port when the router captures packets, as Weave Net's does too.
PACKET_END: Final = "vethwe-pcap"
#: The fast path's VXLAN device; its UDP port is filled in.
VXLAN: Final = "vethwe-vx{}"
#: Weave Net's Open vSwitch datapath.
FAST_DATAPATH: Final = "datapath"
#: Prefix in a device's alias. The device's usual name follows, so that a renamed device is found.
USUAL_NAME: Final = "weft:"


def index_of(link: str) -> int:
    """Return the index of the link with this name, 0 if there is none."""
    try:
        return socket.if_nametoindex(link)
    except OSError:
        return 0
