"""A decoder of the overlay's UDP datagrams (sleeve and VXLAN), written only from the specification.

The decoder deliberately shares no code with the router, so that tests can use it as an independent
reader. The demo uses it to show what a frame looks like on the wire.

For an encrypted datagram, :meth:`Datagram.describe_sealed` shows the unencrypted header. The
records of such a datagram are meaningless, or decoding them fails. An unencrypted sleeve datagram
has this layout:

    Ethernet | IP | UDP | sender (6) | records ...
    record:  source peer (6) | destination peer (6) | length L (2) | Ethernet frame (L)

No input raises an exception: malformed bytes result in a :attr:`Datagram.error`.

Ref: docs/protocol/sleeve.md#datagrams, docs/protocol/sleeve.md#special-frames; vectors
``sleeve_udp.json`` and the session captures.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Literal

from weftnet.base.ip import Family, unpack
from weftnet.lab import frames

SLEEVE_PORT = 6783
VXLAN_PORT = 6784
NAME_LEN = 6
RECORD_HEADER_LEN = 14
#: The header of an encrypted datagram: sender (6), DF bit and sequence number (8), tag (16).
SEALED_HEADER_LEN = NAME_LEN + 8 + 16
_HEARTBEAT_LEN = 22
_FRAGMENT_TEST_LEN = 60001
_FRAGMENT_HEADER = 44

Kind = Literal["data", "heartbeat", "fragment-test", "pmtu-test"]


@dataclass(slots=True, frozen=True)
class Record:
    """One encapsulated frame, with its peers written as ``ce:01:00:00:00:01``."""

    source: str
    destination: str
    frame: bytes

    @property
    def kind(self) -> Kind:
        """Kind of the frame. Special frames begin with 14 zero bytes and differ only in length."""
        if self.frame[:14] != bytes(14):
            return "data"
        if len(self.frame) == _HEARTBEAT_LEN:
            return "heartbeat"
        return "fragment-test" if len(self.frame) == _FRAGMENT_TEST_LEN else "pmtu-test"

    def describe(self) -> str:
        """Return the record as one readable line."""
        if self.kind == "heartbeat":
            what = f"heartbeat, connection {int.from_bytes(self.frame[14:]):#x}"
        elif self.kind == "data":
            what = frames.describe(self.frame)
        else:
            what = f"{self.kind}, {len(self.frame)} bytes"
        return f"{self.source} → {self.destination}: {what}"


@dataclass(slots=True, frozen=True)
class Datagram:
    """One UDP datagram of the overlay.

    ``ip_len`` is the length of the IP packet on the wire, or of its largest fragment. ``error`` is
    None unless the datagram is malformed, for example because a record is truncated.
    """

    source: str
    destination: str
    source_port: int
    destination_port: int
    dont_fragment: bool
    fragments: int
    ip_len: int
    sender: str
    records: tuple[Record, ...]
    error: str | None
    payload: bytes

    def describe_sealed(self) -> list[str]:
        """Describe an encrypted datagram in lines: sender, sequence number, tag and length."""
        field = int.from_bytes(self.payload[NAME_LEN : NAME_LEN + 8])
        channel = "DF" if field >> 63 else "non-DF"
        tag = self.payload[NAME_LEN + 8 : SEALED_HEADER_LEN]
        return [
            *self.describe()[:2],
            f"sleeve from neighbour {self.sender}, {channel} channel, number {field & ~(1 << 63)}",
            f"  tag {tag.hex()}, {len(self.payload) - SEALED_HEADER_LEN} bytes of ciphertext",
        ]

    def describe(self) -> list[str]:
        """Return the datagram as readable lines: the outer headers, then each record."""
        flags = _describe_df(self.source, self.dont_fragment)
        flags += f", {self.fragments} fragments" if self.fragments > 1 else ""
        lines = [
            f"{_describe_ends(self.source, self.destination)}, {self.ip_len} bytes{flags}",
            f"UDP {self.source_port} → {self.destination_port}",
            f"sleeve from neighbour {self.sender}, {len(self.records)} record(s)",
        ]
        lines += [f"  {record.describe()}" for record in self.records]
        if self.error:
            lines.append(f"  error: {self.error}")
        return lines


@dataclass(slots=True, frozen=True)
class VxlanDatagram:
    """One VXLAN datagram of the fast path. Its VNI holds the 12-bit short IDs of the two peers.

    Ref: docs/protocol/sleeve.md#vxlan-datagrams.
    """

    source: str
    destination: str
    dont_fragment: bool
    to_id: int
    from_id: int
    frame: bytes

    def describe(self) -> list[str]:
        """Return the datagram as readable lines: the outer headers, then the frame."""
        flags = _describe_df(self.source, self.dont_fragment)
        return [
            f"{_describe_ends(self.source, self.destination)}{flags}; UDP to {VXLAN_PORT}",
            f"VXLAN from short ID {self.from_id:#05x} to {self.to_id:#05x}, by the kernel",
            f"  {frames.describe(self.frame)}",
        ]


def _describe_ends(source: str, destination: str) -> str:
    return f"{Family.of(source)} {source} → {destination}"


def _describe_df(source: str, dont_fragment: bool) -> str:
    if Family.of(source) is Family.IPV6:
        return ""
    return ", DF" if dont_fragment else ", no DF"


@dataclass(slots=True, frozen=True)
class _Packet:
    """An IP packet with UDP, or a fragment of it. Unfragmented IPv6 counts as ``dont_fragment``."""

    source: str
    destination: str
    length: int
    payload: bytes
    dont_fragment: bool
    ident: bytes = b""
    offset: int = 0
    more: bool = False


def _read_packet(frame: bytes) -> _Packet | None:
    kind, ip = int.from_bytes(frame[12:14]), frame[14:]
    for family, read in ((Family.IPV4, _read_ipv4), (Family.IPV6, _read_ipv6)):
        if kind == family.ethertype and len(ip) >= family.header_len:
            return read(ip) if ip[0] >> 4 == family.version else None
    return None


def _read_ipv4(ip: bytes) -> _Packet | None:
    header_len = (ip[0] & 0x0F) * 4
    length, _, flags = struct.unpack_from("!HHH", ip, 2)
    if ip[9] != frames.UDP or not 20 <= header_len <= length <= len(ip):
        return None
    ends, payload = (unpack(ip[12:16]), unpack(ip[16:20])), ip[header_len:length]
    offset, more = (flags & 0x1FFF) * 8, bool(flags & 0x2000)
    return _Packet(*ends, length, payload, bool(flags & 0x4000), ip[4:6], offset, more)


def _read_ipv6(ip: bytes) -> _Packet | None:
    length = 40 + int.from_bytes(ip[4:6])
    ends, payload = (unpack(ip[8:24]), unpack(ip[24:40])), ip[40:length]
    if length > len(ip):
        return None
    if ip[6] == frames.UDP:
        return _Packet(*ends, length, payload, dont_fragment=True)
    if ip[6] != _FRAGMENT_HEADER or len(payload) < 8 or payload[0] != frames.UDP:
        return None
    field = int.from_bytes(payload[2:4])
    return _Packet(*ends, length, payload[8:], False, payload[4:8], field & ~7, bool(field & 1))


def decode_vxlan(packet: bytes, port: int = VXLAN_PORT) -> VxlanDatagram | None:
    """Read an Ethernet frame of the underlay as VXLAN; None if it is anything else."""
    ip = _read_packet(packet)
    if ip is None or ip.offset or ip.more or len(udp := ip.payload) < 16:
        return None
    if int.from_bytes(udp[2:4]) != port or udp[8] != 0x08:
        return None
    vni = int.from_bytes(udp[12:15])
    return VxlanDatagram(
        ip.source, ip.destination, ip.dont_fragment, vni >> 12, vni & 0xFFF, udp[16:]
    )


def name(octets: bytes) -> str:
    """Format a peer name or MAC address with colons."""
    return octets.hex(":")


def decode_payload(payload: bytes) -> tuple[str, tuple[Record, ...], str | None]:
    """Split a UDP payload into sender, records and error.

    If a record is malformed, the records before it are still returned, as a router accepts them.
    """
    if len(payload) < NAME_LEN:
        return "", (), f"{len(payload)} bytes are too short for a sender name"
    records = []
    at = NAME_LEN
    error = None
    while at < len(payload):
        rest = len(payload) - at
        if rest < RECORD_HEADER_LEN:
            error = f"{rest} octets of trailing garbage"
            break
        (length,) = struct.unpack_from("!H", payload, at + 2 * NAME_LEN)
        frame = payload[at + RECORD_HEADER_LEN : at + RECORD_HEADER_LEN + length]
        if len(frame) < length:
            error = f"too short; expected frame of length {length}, got {len(frame)}"
            break
        source = name(payload[at : at + NAME_LEN])
        destination = name(payload[at + NAME_LEN : at + 2 * NAME_LEN])
        records.append(Record(source, destination, frame))
        at += RECORD_HEADER_LEN + length
    return name(payload[:NAME_LEN]), tuple(records), error


@dataclass(slots=True)
class _Partial:
    """The IP fragments of one datagram, by payload offset."""

    pieces: dict[int, bytes]
    total: int | None = None
    longest: int = 0

    def reassemble(self) -> bytes | None:
        """Return the reassembled payload; None while a fragment is missing."""
        data = b""
        for offset in sorted(self.pieces):
            if offset > len(data):
                return None
            data = data[:offset] + self.pieces[offset]
        return data if self.total is not None and len(data) == self.total else None


class Decoder:
    """A reader that turns Ethernet frames of an underlay into overlay datagrams.

    IP fragments are reassembled.

    A datagram counts as sleeve if its source or destination port is ``port``.
    """

    def __init__(self, port: int = SLEEVE_PORT) -> None:
        self._port = port
        self._partial: dict[tuple[str, str, bytes], _Partial] = {}

    def feed(self, frame: bytes) -> Datagram | None:
        """Return the datagram that ``frame`` contains or completes; None for anything else."""
        if (ip := _read_packet(frame)) is None:
            return None
        if not (ip.offset or ip.more):
            return self._datagram(ip, ip.payload, 1, ip.length)
        key = ip.source, ip.destination, ip.ident
        partial = self._partial.setdefault(key, _Partial({}))
        partial.pieces[ip.offset] = ip.payload
        partial.longest = max(partial.longest, ip.length)
        if not ip.more:
            partial.total = ip.offset + len(ip.payload)
        if (whole := partial.reassemble()) is None:
            return None
        del self._partial[key]
        return self._datagram(ip, whole, len(partial.pieces), partial.longest)

    def _datagram(self, ip: _Packet, udp: bytes, fragments: int, ip_len: int) -> Datagram | None:
        if len(udp) < 8:
            return None
        source_port, destination_port, udp_len = struct.unpack_from("!HHH", udp)
        if self._port not in (source_port, destination_port):
            return None
        sender, records, error = decode_payload(udp[8:udp_len])
        if udp_len != len(udp):
            error = error or f"UDP length {udp_len} in {len(udp)} bytes"
        return Datagram(
            source=ip.source,
            destination=ip.destination,
            source_port=source_port,
            destination_port=destination_port,
            dont_fragment=ip.dont_fragment,
            fragments=fragments,
            ip_len=ip_len,
            sender=sender,
            records=records,
            error=error,
            payload=udp[8:udp_len],
        )


def decode(packets: Iterable[bytes], port: int = SLEEVE_PORT) -> Iterator[Datagram]:
    """Yield the overlay datagrams among captured Ethernet frames, in order."""
    decoder = Decoder(port)
    for packet in packets:
        datagram = decoder.feed(packet)
        if datagram is not None:
            yield datagram
