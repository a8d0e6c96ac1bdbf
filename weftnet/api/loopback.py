"""The user at the other end of a TCP connection, if that end is a socket of this host.

The kernel knows the owner of each socket. It is queried by netlink (sock_diag, as ``ss`` does);
if the kernel lacks that module, /proc/net/tcp is read.

A socket that its process has closed already has no owner, and the kernel reports user 0 for it. So
only a socket that still has an inode counts: otherwise a quick client could pass for root.

Ref: linux/inet_diag.h, linux/sock_diag.h.
"""

from __future__ import annotations

import ipaddress
import socket
import struct
from pathlib import Path
from typing import Any, Final

from weftnet.linux.netlink import HEADER, NetlinkSocket

_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
#: inet_diag_req_v2 up to its sockid: family, protocol, extensions, states.
_WANTED: Final = struct.Struct("=BBBxI")
#: inet_diag_sockid: ports, addresses, interface, and a cookie that means "any".
_SOCKET: Final = struct.Struct("!HH16s16s")
_ANY_SOCKET: Final = struct.pack("=III", 0, 0xFFFFFFFF, 0xFFFFFFFF)
#: inet_diag_msg: family, state, then behind its sockid timers, queues, user and inode.
_FOUND: Final = struct.Struct("=BB2x48x12xII")
_RESPONSE_LEN: Final = 4096
#: ESTABLISHED, FIN_WAIT1, FIN_WAIT2: connected, and still able to read a response.
_CONNECTED: Final = (1, 4, 5)

Address = tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, int]


def find_owner(sock: Any) -> int | None:
    """Return the user ID at the other end; None if that end is on another host, or closed.

    ``sock`` is a connected TCP socket, or asyncio's view of one.
    """
    try:
        there, here = _address(sock.getpeername()), _address(sock.getsockname())
    except OSError:  # the connection ended meanwhile
        return None
    try:
        return _ask(there, here)
    except OSError:  # ENOENT means no such socket, or no such module
        return _read_list(there, here)


def _address(name: tuple[Any, ...]) -> Address:
    found = ipaddress.ip_address(str(name[0]).partition("%")[0])
    return getattr(found, "ipv4_mapped", None) or found, int(name[1])


def _ask(there: Address, here: Address) -> int | None:
    """Query sock_diag for the socket that is connected from ``there`` to ``here``."""
    family = socket.AF_INET if there[0].version == 4 else socket.AF_INET6
    body = _WANTED.pack(family, socket.IPPROTO_TCP, 0, 0xFFFFFFFF)
    body += _SOCKET.pack(there[1], here[1], there[0].packed, here[0].packed) + _ANY_SOCKET
    with NetlinkSocket(_NETLINK_SOCK_DIAG) as kernel:  # responds during the send call
        response = kernel.request(_SOCK_DIAG_BY_FAMILY, body, length=_RESPONSE_LEN)
    _, state, user, inode = _FOUND.unpack_from(response, HEADER.size)
    return user if inode and state in _CONNECTED else None


def _read_list(there: Address, here: Address) -> int | None:
    """Look the socket up in the kernel's list of TCP connections."""
    name = "tcp" if there[0].version == 4 else "tcp6"
    ends = [_as_listed(there), _as_listed(here)]
    try:
        with Path("/proc/thread-self/net", name).open(encoding="ascii") as lines:
            for line in lines:
                fields = line.split()
                if fields[1:3] == ends:
                    connected = int(fields[3], 16) in _CONNECTED and fields[9] != "0"
                    return int(fields[7]) if connected else None
    except OSError:
        pass
    return None


def _as_listed(address: Address) -> str:
    words = struct.unpack(f"={len(address[0].packed) // 4}I", address[0].packed)
    return "".join(f"{word:08X}" for word in words) + f":{address[1]:04X}"
