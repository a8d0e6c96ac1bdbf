"""Addresses of peers as text: ``IP:port``, with an IPv6 address in brackets.

Ref: docs/protocol/mesh.md#ipv6.
"""

from __future__ import annotations

import ipaddress
import re
from typing import Final

from weftnet.base.ip import Family, join_host_port, pack, split_host_port, unpack

PORT: Final = re.compile(r"[0-9]{1,5}")
#: The number of leading bytes of an IPv6 address that its host cannot choose freely.
_SUBNET_LEN: Final = 8


def split_addr(addr: str) -> tuple[str, int] | None:
    """Split ``IP:port``; return None for any other text."""
    host, port = split_host_port(addr)
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return None
    return (host, int(port)) if PORT.fullmatch(port) and int(port) < 65536 else None


def host_of(addr: str) -> str:
    """Return the IP address of ``IP:port``."""
    return split_host_port(addr)[0]


def family_of(addr: str) -> Family:
    """Return the family of ``IP:port``."""
    return Family.IPV6 if addr.startswith("[") else Family.IPV4


def same_spelling(text: str) -> str:
    """Normalise the user's ``host[:port]``, so that all spellings of an IPv6 address are equal."""
    host, port = split_host_port(text)
    try:
        ip = str(ipaddress.IPv6Address(host))
    except ValueError:
        return text
    return join_host_port(ip, port) if port else ip


def subscriber_of(ip: str) -> str:
    """Return the addresses that one host may control: one IPv4 address, or an IPv6 /64."""
    if Family.of(ip) is Family.IPV4:
        return ip
    return f"{unpack(pack(ip)[:_SUBNET_LEN].ljust(16, bytes(1)))}/64"


def to_topology(addr: str) -> str:
    """Return the form of ``IP:port`` in a topology record.

    Legacy peers dial every ``host:port`` in the topology, but cannot use IPv6. So an IPv6 address
    is written as ``IP/port``, which they skip.
    """
    return addr if family_of(addr) is Family.IPV4 else "/".join(split_host_port(addr))


def from_topology(text: str) -> str:
    """Undo :func:`to_topology`; return any other text as it is."""
    host, slash, port = text.rpartition("/")
    return join_host_port(host, port) if slash and ":" in host else text
