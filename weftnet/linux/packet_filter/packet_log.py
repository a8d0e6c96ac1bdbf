"""This module receives and decodes the packets that nftables rules log through NFLOG.

The decoder is Sans-IO. After the netlink header comes::

    | family u8 | version u8 | group u16, big-endian | attributes ...

NFULA_PAYLOAD is the packet, and NFULA_PREFIX is the rule's log prefix. NFULA_IFINDEX_INDEV and
NFULA_IFINDEX_OUTDEV are the input and output interfaces. For a bridged packet, the bridge ports are
in NFULA_IFINDEX_PHYSINDEV and NFULA_IFINDEX_PHYSOUTDEV. A kernel without br_netfilter reports the
ports as the input and output interfaces instead.

Ref: linux/netfilter/nfnetlink_log.h.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from weftnet.linux import uapi
from weftnet.linux.event_socket import EventSocket
from weftnet.linux.netlink import HEADER, attribute, read_attributes, split, text_of
from weftnet.linux.packet_filter.ip_header import decode_header

_ATTRIBUTES_AT: Final = HEADER.size + 4
#: Number of bytes to copy from each packet. This is enough to include the port numbers, even after
#: the usual IP options and extension headers.
_COPY_LEN: Final = 256
_PROTOCOLS: Final = {
    socket.IPPROTO_ICMP: "ICMP",
    socket.IPPROTO_TCP: "TCP",
    socket.IPPROTO_UDP: "UDP",
    socket.IPPROTO_ICMPV6: "ICMPv6",
    socket.IPPROTO_SCTP: "SCTP",
}
_WITH_PORTS: Final = ("TCP", "UDP", "SCTP")


class LoggedPacket(msgspec.Struct, frozen=True):
    """An IP packet that a rule has logged. The port numbers are 0 if the protocol has no ports.

    ``in_index`` and ``out_index`` are the input and output interface, or 0 if there is none. For a
    bridged packet, they are the bridge ports.
    """

    prefix: str
    source: str
    destination: str
    protocol: str
    source_port: int = 0
    port: int = 0
    in_index: int = 0
    out_index: int = 0


def decode_packets(data: bytes) -> Iterator[LoggedPacket]:
    """Yield the IP packets in one datagram; skip everything else."""
    for kind, _, _, message in split(data):
        if kind == uapi.NFNL_SUBSYS_ULOG << 8 | uapi.NFULNL_MSG_PACKET:
            packet = _packet(read_attributes(message[_ATTRIBUTES_AT:]))
            if packet is not None:
                yield packet


def _packet(found: Mapping[int, bytes]) -> LoggedPacket | None:
    data = found.get(uapi.NFULA_PAYLOAD, b"")
    if (header := decode_header(data)) is None:
        return None
    protocol = _PROTOCOLS.get(header.protocol, str(header.protocol))
    ports = (0, 0)
    if protocol in _WITH_PORTS and header.is_first and len(data) >= header.start + 4:
        ports = struct.unpack_from(">HH", data, header.start)
    came, goes = (
        int.from_bytes((found.get(port) or found.get(device, b""))[:4], "big")
        for port, device in (
            (uapi.NFULA_IFINDEX_PHYSINDEV, uapi.NFULA_IFINDEX_INDEV),
            (uapi.NFULA_IFINDEX_PHYSOUTDEV, uapi.NFULA_IFINDEX_OUTDEV),
        )
    )
    prefix = text_of(found.get(uapi.NFULA_PREFIX, b""))
    return LoggedPacket(prefix, header.source, header.destination, protocol, *ports, came, goes)


class NflogSocket(EventSocket):
    """A socket for the packets that rules log into ``group``. Use it as a context manager.

    Raises:
        OSError: the kernel has no packet log, or another program reads this group.
    """

    def __init__(self, group: int) -> None:
        super().__init__(uapi.NETLINK_NETFILTER)
        try:
            self._configure(group, uapi.NFULA_CFG_CMD, bytes([uapi.NFULNL_CFG_CMD_BIND]))
            mode = struct.pack(">IBB", _COPY_LEN, uapi.NFULNL_COPY_PACKET, 0)
            self._configure(group, uapi.NFULA_CFG_MODE, mode)
            # Have each packet delivered at once, instead of in batches.
            self._configure(group, uapi.NFULA_CFG_QTHRESH, struct.pack(">I", 1))
        except BaseException:
            self.close()
            raise

    def _configure(self, group: int, kind: int, content: bytes) -> None:
        body = struct.pack(">BBH", 0, 0, group) + attribute(kind, content)
        self.request(uapi.NFNL_SUBSYS_ULOG << 8 | uapi.NFULNL_MSG_CONFIG, body, uapi.NLM_F_ACK)

    async def wait(self) -> list[LoggedPacket]:
        """Wait for packets; return those that have arrived."""
        # Ignore an overflow. The rules' counters still include the packets that were lost here.
        found, _ = await self.receive()
        return [packet for datagram in found for packet in decode_packets(datagram)]
