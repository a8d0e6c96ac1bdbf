"""Types and helpers that let one piece of code handle both IPv4 and IPv6."""

from __future__ import annotations

import enum
import socket
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
)
from typing import Final

Address = IPv4Address | IPv6Address
Interface = IPv4Interface | IPv6Interface
Network = IPv4Network | IPv6Network

#: Below this MTU the kernel removes IPv6 from an interface (RFC 8200, section 5).
IPV6_MTU_MIN: Final = 1280
#: The message with which the control and router processes refuse a peer's address.
RECURSIVE_ROUTE: Final = "the route to the peer's address leads into the overlay itself"

#: Separates the IP addresses of one host in the text of a configured peer, the preferred one first.
OR: Final = "|"


class Family(enum.Enum):
    """A version of IP, with its constants. ``str`` gives "IPv4" or "IPv6"."""

    IPV4 = (4, socket.AF_INET, 32, 20, 0x0800, "ip", IPv4Network("0.0.0.0/0"))
    IPV6 = (6, socket.AF_INET6, 128, 40, 0x86DD, "ip6", IPv6Network("::/0"))

    def __init__(
        self,
        version: int,
        af: socket.AddressFamily,
        bits: int,
        header_len: int,
        ethertype: int,
        nft: str,
        everywhere: Network,
    ) -> None:
        self.version = version
        self.af = af
        self.bits = bits
        self.header_len = header_len
        self.ethertype = ethertype
        #: The name of the table family and of the header in nftables.
        self.nft = nft
        self.everywhere = everywhere

    @staticmethod
    def of(address: str | bytes | Address | Network) -> Family:
        """Return the family of a valid address or network, given as an object, text or bytes."""
        if isinstance(address, str):
            is_ipv6 = ":" in address
        elif isinstance(address, bytes):
            is_ipv6 = len(address) == 16
        else:
            is_ipv6 = address.version == 6
        return Family.IPV6 if is_ipv6 else Family.IPV4

    def __str__(self) -> str:
        return f"IPv{self.version}"


def pack(address: str) -> bytes:
    """Return the 4 or 16 bytes of an address.

    Raises:
        OSError: the text is not an address.
    """
    return socket.inet_pton(Family.of(address).af, address)


def unpack(packed: bytes) -> str:
    """Return a packed address as text, in the canonical form that is used to compare addresses.

    Raises:
        ValueError: ``packed`` has neither 4 nor 16 bytes.
    """
    return socket.inet_ntop(Family.of(packed).af, packed)


def join_host_port(host: str, port: int | str) -> str:
    """Return ``host:port``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split_host_port(text: str) -> tuple[str, str]:
    """Return the host without brackets, and the port or "". A bare IPv6 address has no port."""
    if text.startswith("[") and text.endswith("]"):
        return text[1:-1], ""
    host, colon, port = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        return host[1:-1], port
    return (host, port) if colon and ":" not in host else (text, "")


def checksum(data: bytes) -> int:
    """Return the Internet checksum (RFC 1071) of ``data``."""
    # The ones' complement sum of the 16-bit words equals the whole number modulo 0xffff.
    return -int.from_bytes(data + bytes(len(data) % 2)) % 0xFFFF
