"""Capture without a TAP, by a packet socket on one end of a veth pair, as Weave does it.

``vethwe-bridge`` is the port of the bridge, ``vethwe-pcap`` the router's end. The socket receives
all frames that arrive there, whatever their MAC; the kernel ignores outgoing ones, which the router
itself has sent. Frames have a virtio-net header in both directions, and the kernel reports the VLAN
tags that it strips.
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

#: A number of frames larger than a batch holds.
_MOST: Final = 1 << 20


class PacketPort:
    """A :class:`~weftnet.capture.device.FramePort` on an AF_PACKET socket."""

    kind = "packet"

    def __init__(self, sock: socket.socket, interface: str) -> None:
        self._socket = sock
        self._fd = sock.fileno()
        self.interface = interface
        #: Kernels before 6.2 refuse UDP super-frames; the data path notices at the first one.
        self.gso_types = lib.WN_COALESCE_ALL

    def fileno(self) -> int:
        """Return the descriptor of the packet socket."""
        return self._fd

    def read(self, datapath: Datapath, batch: Batch, *, burst: bool = True) -> int:  # noqa: ARG002
        """Read frames until none waits or the batch is full, many with each system call."""
        count = int(lib.wn_port_read(datapath.c, batch.c, self._fd, lib.WN_PORT_PACKET, _MOST))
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
        sock.bind((interface, uapi.ETH_P_ALL))
    except OSError as err:
        sock.close()
        code = err.errno or errno.ENODEV  # if_nametoindex sets no errno
        raise CaptureError("capture on", interface, os.strerror(code), code) from err
    return PacketPort(sock, interface)
