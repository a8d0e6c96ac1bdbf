"""The sender of VXLAN heartbeats, which take the same path as the containers' frames.

    frame    14 zeros | UID of the connection (8) | length of the frame (2) | zeros

A heartbeat leaves by the router's port like a frame from the bridge, and the same program sends it
through the VXLAN device. So whatever stops the frames also stops the heartbeats.

Source of truth: docs/protocol/sleeve.md#vxlan-heartbeats.
"""

from __future__ import annotations

import socket
import struct

from weftnet.base.errors import PlatformError
from weftnet.native import lib


class HeartbeatSender:
    """A packet socket that sends on the router's port and receives nothing.

    Raises:
        PlatformError: this process may not open one.
    """

    def __init__(self, interface: str) -> None:
        self._interface = interface
        try:
            self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK)
        except OSError as err:
            reason = f"{err.strerror}; it needs CAP_NET_RAW"
            raise PlatformError("send", "VXLAN heartbeats", reason, err.errno or 0) from err

    def send(self, peer: int, uid: int, mtu: int) -> None:
        """Send a heartbeat as long as the longest packet, ``mtu``, to the peer with this index.

        Raises:
            OSError: the kernel refused.
        """
        length = lib.WN_ETH_LEN + mtu
        head = bytes(lib.WN_ETH_LEN) + struct.pack("!QH", uid, length)
        frame = head.ljust(lib.WN_FAST_PEER_AT, b"\0") + struct.pack("=I", peer)
        self._socket.sendto(frame.ljust(length, b"\0"), (self._interface, 0))

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()
