"""This module decodes the headers of an IPv4 or IPv6 packet, up to its transport header. Sans-IO.

It skips the same extension headers as nftables, so it reports the protocol that the rules matched.

Ref: RFC 791 §3.1; RFC 8200 §3, §4.
"""

from __future__ import annotations

import socket
import struct
from typing import Final

import msgspec

from weftnet.base.ip import unpack

#: Version and header length, total length, fragment, protocol, source, destination.
_IPV4: Final = struct.Struct("!BxH2xHxB2x4s4s")
#: Payload length, next header, source, destination.
_IPV6: Final = struct.Struct("!4xHBx16s16s")
#: An extension header: next header, length in units of 8 bytes beyond the first 8, and (only in a
#: fragment header) the offset and flags.
_EXTENSION: Final = struct.Struct("!BBH4x")
_SKIPPED: Final = (
    socket.IPPROTO_HOPOPTS,
    socket.IPPROTO_ROUTING,
    socket.IPPROTO_FRAGMENT,
    socket.IPPROTO_DSTOPTS,
)


class IpHeader(msgspec.Struct, frozen=True):
    """The addresses and the protocol of a packet, and the position of its transport part.

    ``start`` is the offset of the transport header, and ``end`` the length of the packet. Both may
    lie beyond the decoded bytes. A fragment has a transport header only if ``is_first`` is true.
    """

    source: str
    destination: str
    protocol: int
    start: int
    end: int
    is_first: bool
    is_fragment: bool


def decode_header(data: bytes) -> IpHeader | None:
    """Decode the start of a packet. Return None if ``data`` has no complete IP header."""
    version = data[0] >> 4 if data else 0
    if version == 4 and len(data) >= _IPV4.size:
        first, length, fragment, protocol, source, destination = _IPV4.unpack_from(data)
        ends, start = (unpack(source), unpack(destination)), (first & 15) * 4
        is_first, is_fragment = not fragment & 0x1FFF, bool(fragment & 0x3FFF)
        return IpHeader(*ends, protocol, start, length, is_first, is_fragment)
    return _decode_ipv6(data) if version == 6 and len(data) >= _IPV6.size else None


def _decode_ipv6(data: bytes) -> IpHeader:
    length, protocol, source, destination = _IPV6.unpack_from(data)
    start, is_first, is_fragment = _IPV6.size, True, False
    while protocol in _SKIPPED and is_first and len(data) >= start + _EXTENSION.size:
        following, units, fragment = _EXTENSION.unpack_from(data, start)
        if protocol == socket.IPPROTO_FRAGMENT:
            units, is_first, is_fragment = 0, not fragment >> 3, True
        protocol, start = following, start + 8 * (units + 1)
    ends = unpack(source), unpack(destination)
    return IpHeader(*ends, protocol, start, _IPV6.size + length, is_first, is_fragment)
