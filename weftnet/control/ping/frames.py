"""Builds and decodes the frames of ``weft ping``. Sans-IO.

A peer is probed with a *ping*, a special frame that the peer's router answers. A container is
probed with an ARP request or a neighbour solicitation. A ping has this layout (lengths in bytes):

    Ethernet  02:77:65:66:74:01 | 00:00:00:00:00:00 | 0x0800
    IPv4      DF | protocol 253 | 192.0.0.8 | 192.0.0.8
    ping      kind | flags | ID (5) | number of hops | from (6) | to (6) | 20 hops | padding
    hop       from (6) | to (6) | flags

Ref: docs/protocol/echoes.md#pings. The same layout is in native/src/fast_path/fast_maps.h.
"""

from __future__ import annotations

import socket
import struct
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from weftnet.base.ip import Address, checksum
from weftnet.base.names import PeerName
from weftnet.contract.overlays import FAST, SLEEVE, TCP

#: A flag: the ping neither opens a direct path nor keeps one open.
PASSIVE: Final = 1
#: A flag: the ping does not take the kernel's fast path, but goes through the router process.
BY_ROUTER: Final = 2
ID_LEN: Final = 5
MAC: Final = b"\x02weft\x01"

_ETHERNET: Final = MAC + bytes(6) + b"\x08\x00"
_IP: Final = struct.Struct("!BxHxxHBBH8s")
_HEADER: Final = struct.Struct("!BB5sB6s6s")
_HOP: Final = struct.Struct("!6s6sB")
_HOPS_MAX: Final = 20
_HEADER_AT: Final = len(_ETHERNET) + _IP.size
#: The length of the shortest ping's IP packet.
SIZE_MIN: Final = _IP.size + _HEADER.size + _HOPS_MAX * _HOP.size
_PROTOCOL: Final = 253
_DONT_FRAGMENT: Final = 0x4000
#: The dummy address of RFC 7600.
_ADDRESS: Final = IPv4Address("192.0.0.8").packed
_REQUEST, _REPLY = 1, 2
_ENCRYPTED, _VXLAN, _TCP = 1, 2, 4
#: The fields of an ICMP error: type and code, the MTU, and the ID of the quoted ping.
_ERROR: Final = struct.Struct("!2s4xH22x5s")
_FRAGMENTATION_NEEDED: Final = b"\3\4"
_ARP: Final = bytes.fromhex("0806 0001 0800 06 04 00")
_IPV6: Final = b"\x86\xdd"
_SOLICITATION: Final = 135
ADVERTISEMENT: Final = 136


class Hop(NamedTuple):
    """A link that a ping has crossed, as a router at one of its ends has recorded it."""

    source: PeerName
    target: PeerName
    overlay: str
    encrypted: bool


class Reply(NamedTuple):
    """A response to a request. ``key`` identifies the request by its ping ID or packed address.

    A ping's reply has ``hops``, an ICMP error has ``mtu``, and a container's response has ``mac``.
    """

    key: bytes
    hops: tuple[Hop, ...] = ()
    mtu: int | None = None
    mac: bytes = b""
    rtt_s: float = 0.0


def ping(ident: bytes, source: PeerName, target: PeerName, flags: int, size: int) -> bytes:
    """Build a request whose IP packet has ``size`` bytes, at least :data:`SIZE_MIN`."""
    fields = (0x45, size, _DONT_FRAGMENT, 64, _PROTOCOL)
    ip = _IP.pack(*fields, checksum(_IP.pack(*fields, 0, 2 * _ADDRESS)), 2 * _ADDRESS)
    header = _HEADER.pack(_REQUEST, flags, ident, 0, source.octets, target.octets)
    return _ETHERNET + (ip + header).ljust(size, b"\0")


def solicitation(own_mac: bytes, address: Address, mac: bytes = b"") -> bytes:
    """Build an ARP request or a neighbour solicitation. It is unicast if ``mac`` is given.

    The IPv4 request is an ARP probe (RFC 5227). It has no sender address, so it changes no ARP
    cache. The IPv6 counterpart, duplicate address detection, is not suitable: it would disable a
    tentative address, and its response is flooded. An ordinary solicitation is sent instead. Its
    source is the link-local address that is derived from ``own_mac``, which no container has.
    """
    wanted = address.packed
    if isinstance(address, IPv4Address):
        return (mac or b"\xff" * 6) + own_mac + _ARP + b"\1" + own_mac + bytes(10) + wanted
    interface_id = bytes([own_mac[0] ^ 2]) + own_mac[1:3] + b"\xff\xfe" + own_mac[3:]
    group = b"\xff\2" + bytes(9) + b"\1\xff" + wanted[-3:]
    ends = b"\xfe\x80" + bytes(6) + interface_id + (wanted if mac else group)
    body = bytes(4) + wanted + b"\1\1" + own_mac
    length = 4 + len(body)
    summed = struct.pack("!HHBx", length, socket.IPPROTO_ICMPV6, _SOLICITATION) + ends + body
    icmp = struct.pack("!BxH", _SOLICITATION, checksum(summed)) + body
    ip = struct.pack("!IHBB", 6 << 28, length, socket.IPPROTO_ICMPV6, 255) + ends
    return (mac or b"\x33\x33" + group[-4:]) + own_mac + _IPV6 + ip + icmp


def decode(frame: bytes) -> Reply | None:
    """Decode a response to either kind of request; return None for any other frame."""
    if frame.startswith(_ETHERNET):
        return _decode_ping(frame)
    if frame[12:22] == _ARP + b"\2" and frame[38:42] == bytes(4):
        return Reply(frame[28:32], mac=frame[6:12])
    is_icmp6 = len(frame) >= 78 and frame[12:14] == _IPV6 and frame[20] == socket.IPPROTO_ICMPV6
    if is_icmp6 and frame[54] == ADVERTISEMENT and not frame[0] & 1:
        return Reply(frame[62:78], mac=frame[6:12])
    return None


def _decode_ping(frame: bytes) -> Reply | None:
    if len(frame) >= _HEADER_AT + _ERROR.size and frame[23] == socket.IPPROTO_ICMP:
        kind, mtu, ident = _ERROR.unpack_from(frame, _HEADER_AT)
        return Reply(ident, mtu=mtu) if kind == _FRAGMENTATION_NEEDED else None
    if len(frame) < len(_ETHERNET) + SIZE_MIN:
        return None
    kind, _, ident, count, _, _ = _HEADER.unpack_from(frame, _HEADER_AT)
    if kind != _REPLY or not 0 < count <= _HOPS_MAX:
        return None
    hops = _HOP.iter_unpack(frame[_HEADER_AT + _HEADER.size :][: count * _HOP.size])
    return Reply(ident, tuple(_hop(*each) for each in hops))


def _hop(source: bytes, target: bytes, flags: int) -> Hop:
    overlay = TCP if flags & _TCP else FAST if flags & _VXLAN else SLEEVE
    return Hop(PeerName(source), PeerName(target), overlay, bool(flags & _ENCRYPTED))
