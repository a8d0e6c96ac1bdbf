"""Helper that sends IPv6 router advertisements and redirects from a container."""

from __future__ import annotations

import socket
import struct

PREFIX = "2001:db8:7::"
#: Where such an advertisement leaves its traces on a host: nowhere, if all is well.
TRACES = "ip -6 route show table all | grep -e '^default' -e 2001:db8:7 || true"

_ADVERTISEMENT = 134
_LIFETIME_S = 1800


def advertise(interface: str) -> None:
    """Tell all neighbours of an interface to take us for their gateway, and an address."""
    prefix = struct.pack(
        "!BBBBIII16s",
        *(3, 4, 64, 0xC0, _LIFETIME_S, _LIFETIME_S, 0),
        socket.inet_pton(socket.AF_INET6, PREFIX),
    )
    mtu = struct.pack("!BBHI", 5, 1, 0, 1300)
    head = struct.pack("!BBHBBHII", _ADVERTISEMENT, 0, 0, 7, 0, _LIFETIME_S, 0, 0)
    with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as sock:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
        everybody = ("ff02::1", 0, 0, socket.if_nametoindex(interface))
        sock.sendto(head + prefix + mtu, everybody)
