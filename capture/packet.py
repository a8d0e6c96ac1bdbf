"""This module captures frames without a TAP, by a packet socket on a veth pair, as Weave Net does.

One end of the pair, ``vethwe-bridge``, is a port of the bridge. The socket is bound to the other
end, ``vethwe-pcap``, and receives all frames that arrive there, whatever their destination. It does
not receive the frames that the router itself sends. Frames have a virtio-net header in both
directions. If the kernel strips a VLAN tag, it reports the tag in auxiliary data.

Ref: docs/protocol/packet-filter.md#router-port; docs/protocol/sleeve.md#the-bridges-port;
packet(7).
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from typing import Final

from weftnet.base.errors import CaptureError
from weftnet.linux import uapi
from weftnet.native import lib
from weftnet.native.datapath import Batch, Datapath

#: A frame limit that has no effect, because a batch is full long before it is reached.
_NO_LIMIT: Final = 1 << 20


class PacketPort:
    """A :class:`~weftnet.capture.device.FramePort` on an AF_PACKET socket."""

    kind = "packet"

    def __init__(self, sock: socket.socket, interface: str) -> None:
        self._socket = sock
        self._fd = sock.fileno()
        self.interface = interface
        #: Kernels before 6.2 refuse UDP super-frames. The data path detects this at the first
        #: refusal, and then writes single frames.
        self.gso_types = lib.WN_COALESCE_ALL

    def fileno(self) -> int:
        """Return the descriptor of the packet socket."""
        return self._fd

    def read(self, datapath: Datapath, batch: Batch, *, burst: bool = True) -> int:  # noqa: ARG002
        """Read frames until the socket is empty or the batch is full, many in each system call."""
        count = int(lib.wn_port_read(datapath.c, batch.c, self._fd, lib.WN_PORT_PACKET, _NO_LIMIT))
        if count < 0:
            code = batch.errno
            raise CaptureError("read from", self.interface, os.strerror(code), code)
        return count

    def write(self, datapath: Datapath, batch: Batch) -> int:
        """Write the batch's frames for the bridge, with one writev per frame or super-frame."""
        return int(lib.wn_port_write(datapath.c, batch.c, self._fd))

    def close(self) -> None:
        """Close the socket; the veth pair stays."""
        self._socket.close()


def open_packet(interface: str, buffer_bytes: int) -> PacketPort:
    """Open the capturing socket on ``interface`` (the router's end of the pair).

    Raises:
        CaptureError: no privilege, or no such interface.
    """
    try:
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
    except OSError as err:
        reason = "permission denied; run as root or with CAP_NET_RAW"
        raise CaptureError("open packet socket", interface, reason, err.errno or 0) from err
    try:
        index = socket.if_nametoindex(interface)
        sock.setsockopt(uapi.SOL_PACKET, uapi.PACKET_VNET_HDR, 1)
        sock.setsockopt(uapi.SOL_PACKET, uapi.PACKET_AUXDATA, 1)
        sock.setsockopt(uapi.SOL_PACKET, uapi.PACKET_IGNORE_OUTGOING, 1)
        promiscuous = struct.pack("iHH8s", index, uapi.PACKET_MR_PROMISC, 0, b"")
        sock.setsockopt(uapi.SOL_PACKET, uapi.PACKET_ADD_MEMBERSHIP, promiscuous)
        try:
            sock.setsockopt(socket.SOL_SOCKET, uapi.SO_RCVBUFFORCE, buffer_bytes)
        except PermissionError:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer_bytes)
        sock.bind((interface, socket.ETH_P_ALL))
    except OSError as err:
        sock.close()
        code = err.errno or errno.ENODEV  # if_nametoindex sets no errno
        raise CaptureError("capture on", interface, os.strerror(code), code) from err
    return PacketPort(sock, interface)
