"""Packet capture on an interface in a lab, which shows packets as they would be on a real wire.

The capture uses a packet socket with virtio headers instead of tcpdump. On veth the kernel passes
GSO packets of 64 KiB with partial checksums, and only the virtio header has the segment size. UDP
GSO packets are segmented here, so that tests can check on offloaded paths that no datagram exceeds
the MTU. TCP GSO packets stay whole. 802.1Q tags that the kernel strips are put back.

There is no thread: the kernel queues up to BUFFER_BYTES, and :meth:`Capture.packets` reads the
queue. After an overflow that call raises an error instead of returning an incomplete record.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

from weftnet.base.errors import WeftError
from weftnet.lab.frames import checksum
from weftnet.linux import uapi

BUFFER_BYTES = 256 * 1024 * 1024

_GSO_KIND_MASK = 0x7F

_VNET = struct.Struct("=BBHHHH")
_AUX = struct.Struct("=IIIHHHH")
_PCAP_HEADER = struct.Struct("=IHHiIII")
_PCAP_RECORD = struct.Struct("=IIII")
_PCAP_MAGIC_NS = 0xA1B23C4D
_LINKTYPE_ETHERNET = 1


class CaptureOverflowError(WeftError):
    """A capture that lost packets, because they arrived faster than they were read."""


@dataclass(slots=True, frozen=True)
class Packet:
    """One Ethernet frame as on the wire. ``time_ns`` is wall-clock time."""

    time_ns: int
    outgoing: bool
    data: bytes


class Capture:
    """A capture that records from its creation until ``close()``. It is also a context manager.

    Raises:
        OSError: the interface does not exist.
    """

    def __init__(
        self,
        interface: str,
        label: str,
        inside: Callable[[Callable[[], socket.socket]], socket.socket],
    ) -> None:
        """Start the capture. ``inside`` runs a function in the interface's namespace."""
        self._label = label
        self._packets: list[Packet] = []
        self._socket = inside(lambda: _open(interface))

    def packets(self) -> list[Packet]:
        """Return all packets so far, in order.

        Raises:
            CaptureOverflowError: packets were lost.
        """
        while True:
            try:
                data, control, _, address = self._socket.recvmsg(
                    _VNET.size + 256 * 1024, 512, socket.MSG_DONTWAIT
                )
            except BlockingIOError:
                break
            self._packets.extend(_unpack(data, control, address[2] == socket.PACKET_OUTGOING))
        _, drops = struct.unpack(
            "=II", self._socket.getsockopt(uapi.SOL_PACKET, uapi.PACKET_STATISTICS, 8)
        )
        if drops:
            raise CaptureOverflowError(f"capture on {self._label}: {drops} packets lost")
        return self._packets

    def take(self) -> list[Packet]:
        """Return all packets so far as :meth:`packets` does, and discard them."""
        found, self._packets = self.packets(), []
        return found

    def clear(self) -> None:
        """Discard all packets recorded so far."""
        self.take()

    def close(self) -> None:
        """Stop the capture. Packets that :meth:`packets` has not read yet are lost."""
        self._socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()


def _open(interface: str) -> socket.socket:
    # A socket with protocol 0 receives nothing, so no packet is queued before the options are set.
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    try:
        sock.setsockopt(socket.SOL_SOCKET, uapi.SO_RCVBUFFORCE, BUFFER_BYTES)
        sock.setsockopt(socket.SOL_SOCKET, uapi.SO_TIMESTAMPNS, 1)
        sock.setsockopt(uapi.SOL_PACKET, uapi.PACKET_VNET_HDR, 1)
        sock.setsockopt(uapi.SOL_PACKET, uapi.PACKET_AUXDATA, 1)
        sock.bind((interface, socket.ETH_P_ALL))
    except BaseException:
        sock.close()
        raise
    return sock


def _unpack(data: bytes, control: list[tuple[int, int, bytes]], outgoing: bool) -> Iterator[Packet]:
    _, gso_kind, _, gso_size, _, _ = _VNET.unpack_from(data)
    frame = data[_VNET.size :]
    time_ns = 0
    for level, kind, body in control:
        if level == uapi.SOL_PACKET and kind == uapi.PACKET_AUXDATA:
            status, _, _, _, _, tci, tpid = _AUX.unpack_from(body)
            if status & uapi.TP_STATUS_VLAN_VALID:
                frame = frame[:12] + struct.pack("!HH", tpid or uapi.ETH_P_8021Q, tci) + frame[12:]
        elif level == socket.SOL_SOCKET and kind == uapi.SO_TIMESTAMPNS:
            seconds, nanoseconds = struct.unpack_from("=qq", body)
            time_ns = seconds * 1_000_000_000 + nanoseconds
    if gso_kind & _GSO_KIND_MASK == uapi.VIRTIO_NET_HDR_GSO_UDP_L4:
        for segment in segment_udp(frame, gso_size):
            yield Packet(time_ns, outgoing, segment)
    else:
        yield Packet(time_ns, outgoing, frame)


def segment_udp(frame: bytes, payload_bytes: int) -> Iterator[bytes]:
    """Segment an Ethernet/IPv4/UDP GSO packet into the datagrams that a NIC would have sent.

    Each datagram except the last gets ``payload_bytes`` of UDP payload. Each has its own length
    fields, the next IP identification and a correct IP checksum. The UDP checksum is 0, which means
    "no checksum".
    """
    ip_at = 14
    header_len = (frame[ip_at] & 0x0F) * 4
    udp_at = ip_at + header_len
    payload_at = udp_at + 8
    (first_id,) = struct.unpack_from("!H", frame, ip_at + 4)
    for number, start in enumerate(range(payload_at, len(frame), payload_bytes)):
        payload = frame[start : start + payload_bytes]
        header = bytearray(frame[ip_at:udp_at])
        length = header_len + 8 + len(payload)
        struct.pack_into("!HH", header, 2, length, (first_id + number) & 0xFFFF)
        header[10:12] = b"\0\0"
        header[10:12] = struct.pack("!H", checksum(bytes(header)))
        ports = frame[udp_at : udp_at + 4]
        udp = ports + struct.pack("!HH", 8 + len(payload), 0)
        yield frame[:ip_at] + bytes(header) + udp + payload


def write_pcap(path: str | os.PathLike[str], packets: Iterable[Packet]) -> None:
    """Write a pcap file with times in nanoseconds, for tcpdump and Wireshark."""
    with Path(path).open("wb") as file:
        file.write(_PCAP_HEADER.pack(_PCAP_MAGIC_NS, 2, 4, 0, 0, 262144, _LINKTYPE_ETHERNET))
        for packet in packets:
            seconds, nanoseconds = divmod(packet.time_ns, 1_000_000_000)
            length = len(packet.data)
            file.write(_PCAP_RECORD.pack(seconds, nanoseconds, length, length) + packet.data)


def read_pcap(path: str | os.PathLike[str]) -> Iterator[Packet]:
    """Yield the packets of a pcap file of either byte order and time resolution.

    Raises:
        ValueError: the file is not a pcap file of Ethernet frames.
    """
    data = Path(path).read_bytes()
    for order in "<>":
        magic = struct.unpack_from(f"{order}I", data)[0]
        if magic in (_PCAP_MAGIC_NS, 0xA1B2C3D4):
            break
    else:
        raise ValueError(f"{path}: not a pcap file")
    if struct.unpack_from(f"{order}I", data, 20)[0] != _LINKTYPE_ETHERNET:
        raise ValueError(f"{path}: not Ethernet")
    unit_ns = 1 if magic == _PCAP_MAGIC_NS else 1000
    at = _PCAP_HEADER.size
    while at + 16 <= len(data):
        seconds, fraction, length, _ = struct.unpack_from(f"{order}IIII", data, at)
        at += 16
        yield Packet(seconds * 10**9 + fraction * unit_ns, False, data[at : at + length])
        at += length
