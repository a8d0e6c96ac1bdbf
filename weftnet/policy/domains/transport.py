"""Extracts DNS messages from the UDP datagrams and TCP segments that are sent to a pod. Sans-IO.

A TCP stream is parsed only if it was seen from its SYN on. Guessing where a message begins would be
unsafe: a pod can influence where segments begin, and may control some bytes inside a response. It
could thus make those bytes look like the start of a message, and forge a response.

Ref: RFC 7766 §8.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

import msgspec

from weftnet.base.ip import checksum, pack
from weftnet.linux.packet_filter.ip_header import decode_header

#: A stream is forgotten after this idle time. That is sooner than the diversion can time out
#: (``interception.ALIVE_S``), so no segment of a known stream can have passed unread.
IDLE_S: Final = 100
#: Maximum number of streams for each pod. Ended streams are evicted first, then the longest idle.
STREAMS_MAX: Final = 256
#: Maximum number of bytes of incomplete messages in all streams of a pod.
BUFFERED_LEN_MAX: Final = 128 << 10
_EARLY_SEGMENTS_MAX: Final = 64
_DNS_HEADER_LEN: Final = 12
_SEQUENCES: Final = 1 << 32
_FIN, _SYN, _RST = 1, 2, 4
#: Ports, sequence number, header length, flags.
_TCP: Final = struct.Struct("!HHI4xBB")
_UDP: Final = struct.Struct("!HH4x")


class Packet(msgspec.Struct, frozen=True):
    """A UDP datagram, for which ``sequence`` is None, or a TCP segment."""

    source: tuple[str, int]
    destination: tuple[str, int]
    payload: bytes
    sequence: int | None = None
    flags: int = 0


def decode_packet(data: bytes) -> Packet | None:
    """Decode an IP packet. Return None unless it is a complete, unfragmented UDP or TCP packet."""
    header = decode_header(data)
    if header is None or header.is_fragment or header.end > len(data):
        return None
    body = data[header.start : header.end]
    try:
        if header.protocol == socket.IPPROTO_TCP:
            source_port, port, sequence, offset, flags = _TCP.unpack_from(body)
            start = (offset >> 4) * 4
        elif header.protocol == socket.IPPROTO_UDP:
            (source_port, port), sequence, flags, start = _UDP.unpack_from(body), None, 0, _UDP.size
        else:
            return None
    except struct.error:
        return None
    ends = (header.source, source_port), (header.destination, port)
    return Packet(*ends, body[start:], sequence, flags)


def whole_messages(packet: Packet) -> list[bytes] | None:
    """Return the messages in a packet, assuming that it begins with one; None if one is partial."""
    if packet.sequence is None:
        return [packet.payload]
    stream = _Stream(0, 0, data=bytearray(packet.payload))
    found = list(stream.messages())
    return None if stream.data or any(len(each) < _DNS_HEADER_LEN for each in found) else found


def encode_reset(packet: Packet) -> bytes:
    """Return a TCP reset, as an IP packet, that replaces a segment on the way to its receiver."""
    (source, source_port), (destination, port) = packet.source, packet.destination
    ends = pack(source) + pack(destination)
    tcp = _TCP.pack(source_port, port, packet.sequence, 5 << 4, _RST) + bytes(2)
    tcp += checksum(ends + struct.pack("!HH", socket.IPPROTO_TCP, 20) + tcp).to_bytes(2) + bytes(2)
    if ":" in source:
        return struct.pack("!B3xHBB", 0x60, 20, socket.IPPROTO_TCP, 64) + ends + tcp
    header = struct.pack("!BxH4xBB", 0x45, 40, 64, socket.IPPROTO_TCP)
    return header + checksum(header + ends).to_bytes(2) + ends + tcp


@dataclass(slots=True)
class _Stream:
    #: The sequence numbers of the stream's first byte, and of the next byte that is expected.
    first: int
    expected: int
    seen_at: float = 0.0
    #: A stream is kept after its FIN, since its segments may be retransmitted.
    has_ended: bool = False
    data: bytearray = field(default_factory=bytearray)
    #: The segments after a gap, by their sequence numbers.
    early: dict[int, bytes] = field(default_factory=dict)

    def __len__(self) -> int:
        return len(self.data) + sum(map(len, self.early.values()))

    def add(self, sequence: int, payload: bytes) -> None:
        if len(payload) > len(self.early.get(sequence, b"")):
            self.early[sequence] = payload
        half = _SEQUENCES // 2
        for start in sorted(self.early, key=lambda at: (at - self.expected + half) % _SEQUENCES):
            if (known := (self.expected - start) % _SEQUENCES) >= half:
                break
            new = self.early.pop(start)[known:]
            self.data += new
            self.expected = (self.expected + len(new)) % _SEQUENCES

    def messages(self) -> Iterator[bytes]:
        while len(self.data) >= (end := 2 + int.from_bytes(self.data[:2], "big")):
            yield bytes(self.data[2:end])
            del self.data[:end]


class Reassembler:
    """The TCP streams from resolvers to one pod."""

    def __init__(self) -> None:
        self._streams: dict[tuple[tuple[str, int], int], _Stream] = {}

    def follows(self, packet: Packet, now: float) -> bool:
        """Return whether a packet can be parsed: it is UDP, a SYN, or part of a known stream."""
        if packet.sequence is None or packet.flags & _SYN:
            return True
        stream = self._streams.get((packet.source, packet.destination[1]))
        return stream is not None and now - stream.seen_at <= IDLE_S

    def handle(self, packet: Packet, now: float) -> list[bytes]:
        """Return the messages that a packet completes."""
        if packet.sequence is None:
            return [packet.payload]
        key, sequence = (packet.source, packet.destination[1]), packet.sequence
        stream = self._streams.pop(key, None)
        if packet.flags & _SYN:
            sequence = (sequence + 1) % _SEQUENCES
            if stream is None or stream.first != sequence:  # else it is a retransmission
                stream = _Stream(sequence, sequence, now)
        if stream is None or now - stream.seen_at > IDLE_S or packet.flags & _RST:
            return []
        stream.seen_at = now
        if not stream.has_ended:
            stream.add(sequence, packet.payload)
            end = (sequence + len(packet.payload)) % _SEQUENCES
            stream.has_ended = bool(packet.flags & _FIN) and stream.expected == end
        found, streams = list(stream.messages()), self._streams
        if len(stream.early) <= _EARLY_SEGMENTS_MAX:
            streams[key] = stream
        if len(streams) > STREAMS_MAX:
            ended = (each for each in streams if streams[each].has_ended)
            del streams[next(ended, next(iter(streams)))]
        while len(stream) and sum(map(len, streams.values())) > BUFFERED_LEN_MAX:
            del streams[next(each for each in streams if len(streams[each]))]
        return found

    def forget(self, packet: Packet) -> None:
        """Forget the stream of a packet."""
        self._streams.pop((packet.source, packet.destination[1]), None)
