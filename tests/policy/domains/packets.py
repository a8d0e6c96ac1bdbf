"""Builders of DNS responses, and of the UDP and TCP packets that contain them."""

from __future__ import annotations

import socket
import struct

import dns.message
import dns.rrset

from tests.policy.wire import packet6
from weftnet.policy.domains.reader import ResponseReader

RESOLVER = "10.32.0.53"
POD = "10.32.0.1"
FIN, SYN, RST = 1, 2, 4


def response(name: str, *records: str, kind: str = "A") -> dns.message.Message:
    """Return a response whose answer has records such as ``a.io. 60 A 192.0.2.1``."""
    made = dns.message.make_response(dns.message.make_query(name, kind, id=1))
    for each in records:
        owner, ttl, record_type, value = each.split()
        made.answer.append(dns.rrset.from_text(owner, int(ttl), "IN", record_type, value))
    return made


def resolved(name: str, address: str) -> bytes:
    """Return a response with one address."""
    kind = "AAAA" if ":" in address else "A"
    return response(name, f"{name}. 60 {kind} {address}", kind=kind).to_wire()


def udp(payload: bytes, pod: str = POD, source: str = RESOLVER) -> bytes:
    """Return a datagram from port 53."""
    return _ip(17, source, pod, struct.pack("!HHHH", 53, 4000, 8 + len(payload), 0) + payload)


def tcp(payload: bytes, sequence: int, flags: int = 0, port: int = 4000) -> bytes:
    """Return a segment from port 53, with TCP options."""
    header = struct.pack("!HHI4xBB6x", 53, port, sequence, 6 << 4, flags) + b"\1" * 4
    return _ip(6, RESOLVER, POD, header + payload)


def framed(message: bytes) -> bytes:
    """Return a message as it stands in a TCP stream."""
    return len(message).to_bytes(2, "big") + message


def passing(reader: ResponseReader) -> list[int]:
    """Take a reader's verdicts; return the IDs of the packets that pass unchanged."""
    return [each.id for each in reader.take_verdicts() if each.passes and not each.replacement]


def _ip(protocol: int, source: str, destination: str, body: bytes) -> bytes:
    if ":" in source:
        return packet6(source, destination, protocol, body, 0)
    header = struct.pack("!BxH2xHBB2x", 0x45, 20 + len(body), 0x4000, 64, protocol)
    return header + socket.inet_aton(source) + socket.inet_aton(destination) + body
