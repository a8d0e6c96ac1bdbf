"""The kernel's packet log (NFLOG): a decoder without I/O, and a socket for one group.

A datagram holds messages on 4-byte borders, each

    0       4     6      8    12    16      17       18      20
    | len   | type | flags | seq | pid | family | version | group | attributes ...
    attribute: len u16, type u16, content; type 9 is the packet, type 10 the rule's prefix

Lengths and types are in host byte order, the group is in network byte order. Type is
``4 << 8 | message``. Ref: linux/netfilter/nfnetlink_log.h.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Iterator
from typing import Final, Self

import msgspec

from weftnet.base.readiness import wait_readable
from weftnet.linux.rtnetlink import NETFILTER, attribute, read_attributes, text_of

_SUBSYSTEM: Final = 4
_PACKET, _CONFIG = 0, 1
_HEADER: Final = struct.Struct("=IHHII")
_GENERIC_LEN: Final = 4
_PAYLOAD, _PREFIX = 9, 10
_REQUEST_ACK: Final = 5
_ERROR: Final = 2
_RECEIVE_LEN: Final = 1 << 17
#: Bytes of each packet to copy: IP options and the ports fit in.
_COPY_LEN: Final = 96
_PROTOCOLS: Final = {1: "ICMP", 6: "TCP", 17: "UDP", 132: "SCTP"}
_WITH_PORTS: Final = ("TCP", "UDP", "SCTP")


class LoggedPacket(msgspec.Struct, frozen=True):
    """An IPv4 packet that a rule has logged; ports are 0 for protocols without them."""

    prefix: str
    source: str
    destination: str
    protocol: str
    source_port: int = 0
    port: int = 0


def decode_packets(data: bytes) -> Iterator[LoggedPacket]:
    """Yield the IPv4 packets in one datagram; skip everything else."""
    offset = 0
    while offset + _HEADER.size + _GENERIC_LEN <= len(data):
        length, kind, *_ = _HEADER.unpack_from(data, offset)
        if length < _HEADER.size or offset + length > len(data):
            return
        if kind == _SUBSYSTEM << 8 | _PACKET:
            found = read_attributes(data[offset + _HEADER.size + _GENERIC_LEN : offset + length])
            prefix = text_of(found.get(_PREFIX, b""))
            if (packet := _packet(prefix, found.get(_PAYLOAD, b""))) is not None:
                yield packet
        offset += length + 3 & ~3


def _packet(prefix: str, data: bytes) -> LoggedPacket | None:
    if len(data) < 20 or data[0] >> 4 != 4:
        return None
    start = (data[0] & 15) * 4
    protocol = _PROTOCOLS.get(data[9], str(data[9]))
    ports = (0, 0)
    is_first = not int.from_bytes(data[6:8], "big") & 0x1FFF
    if protocol in _WITH_PORTS and is_first and len(data) >= start + 4:
        ports = struct.unpack_from(">HH", data, start)
    source, destination = (socket.inet_ntoa(data[at : at + 4]) for at in (12, 16))
    return LoggedPacket(prefix, source, destination, protocol, *ports)


class PacketLog:
    """A socket for the packets that rules log into ``group``. Use it as a context manager.

    Raises:
        OSError: the kernel has no packet log, or another program reads this group.
    """

    def __init__(self, group: int) -> None:
        flags = socket.SOCK_RAW | socket.SOCK_CLOEXEC
        self._socket = socket.socket(socket.AF_NETLINK, flags, NETFILTER)
        try:
            self._socket.settimeout(5)
            self._configure(group, 1, b"\1")  # bind
            self._configure(group, 2, struct.pack(">IBB", _COPY_LEN, 2, 0))  # copy packets
            self._configure(group, 5, struct.pack(">I", 1))  # do not wait for more
            self._socket.setblocking(False)
        except BaseException:
            self._socket.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def _configure(self, group: int, kind: int, content: bytes) -> None:
        body = struct.pack(">BBH", 0, 0, group) + attribute(kind, content)
        head = _HEADER.pack(_HEADER.size + len(body), _SUBSYSTEM << 8 | _CONFIG, _REQUEST_ACK, 0, 0)
        self._socket.send(head + body)
        while True:
            answer = self._socket.recv(_RECEIVE_LEN)
            if _HEADER.unpack_from(answer)[1] == _ERROR:
                break  # packets may arrive before the answer
        number = -struct.unpack_from("=i", answer, _HEADER.size)[0]
        if number:
            raise OSError(number, os.strerror(number))

    async def wait(self) -> list[LoggedPacket]:
        """Wait for packets; return those that have arrived."""
        await wait_readable(self._socket.fileno())
        found: list[LoggedPacket] = []
        while True:
            try:
                found += decode_packets(self._socket.recv(_RECEIVE_LEN))
            except BlockingIOError:
                return found
            except OSError as err:
                if err.errno != errno.ENOBUFS:  # some were lost, which are still counted
                    raise
