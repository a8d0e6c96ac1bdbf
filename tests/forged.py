"""Builders of frames as a neighbour would send them. They use none of the product's code."""

from __future__ import annotations

import socket
import struct

#: In every frame, so that captures find it.
WORDS = b"not from a neighbour"


def _packet(source: str, target: str, port: int, payload: bytes) -> bytes:
    ends = socket.inet_aton(source) + socket.inet_aton(target)
    head = struct.pack("!BBHHHBBH", 0x45, 0, 28 + len(payload), 1, 0, 64, 17, 0) + ends
    checksum = struct.pack("!H", -sum(struct.unpack("!10H", head)) % 0xFFFF)
    udp = struct.pack("!4H", 4000, port, 8 + len(payload), 0)
    return head[:10] + checksum + head[12:] + udp + payload


def _octets(text: str) -> bytes:
    return bytes.fromhex(text.replace(":", ""))


def frame(mac: str, address: str, source_mac: str = "02:00:00:00:00:99") -> bytes:
    """Return a frame for a container, from addresses that no container has."""
    return _octets(mac + source_mac) + b"\x08\0" + _packet("10.32.9.9", address, 5000, WORDS)


def vxlan(to: int, source: int, inner: bytes) -> bytes:
    """Return a VXLAN datagram between two short IDs."""
    return struct.pack("!II", 8 << 24, to << 20 | source << 8) + inner


def sleeve(to: str, source: str, inner: bytes) -> bytes:
    """Return a sleeve datagram between two peer names."""
    return _octets(source + source + to) + struct.pack("!H", len(inner)) + inner


def underlay_packet(source: str, target: str, datagram: bytes, port: int = 6784) -> bytes:
    """Return the IP packet of a datagram, for a sender that forges its address."""
    return _packet(source, target, port, datagram)


def count(capture) -> int:
    """Return the number of forged frames that have arrived at a capture."""
    return sum(WORDS in each.data and not each.outgoing for each in capture.packets())
