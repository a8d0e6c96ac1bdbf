"""This module lists and aborts the TCP connections of other programs, as ``ss --kill`` does.

After an abort, the program gets ECONNABORTED, and its peer gets a reset. The kernel must have been
built with CONFIG_INET_DIAG_DESTROY.

Ref: Linux include/uapi/linux/inet_diag.h; net/ipv4/inet_diag.c.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from typing import Final

from weftnet.base.ip import Family
from weftnet.linux import uapi
from weftnet.linux.netlink import HEADER, NetlinkSocket

#: inet_diag_req_v2, up to the socket's ID: family, protocol, and the mask of states.
_REQUEST: Final = struct.Struct("!BB2xi")
#: inet_diag_sockid: ports, addresses, interface (0 for any), and cookie.
_ID: Final = struct.Struct("!HH16s16s4xq")
_FOUND: Final = struct.Struct(f"=BB2x{_ID.size}s")
_ANY: Final = -1
_MAPPED: Final = bytes(10) + b"\xff\xff"


def list_sockets(
    kernel: NetlinkSocket, protocol: int
) -> Iterator[tuple[int, tuple[bytes, int, bytes, int]]]:
    """Yield the state and the ends of each TCP or UDP socket, as :func:`abort` takes them.

    Raises:
        OSError: the kernel refused.
    """
    for family in Family:
        request = _REQUEST.pack(family.af, protocol, _ANY) + bytes(_ID.size)
        for response in kernel.stream(uapi.SOCK_DIAG_BY_FAMILY, request):
            _, state, found = _FOUND.unpack_from(response, HEADER.size)
            own_port, peer_port, *addresses, _ = _ID.unpack(found)
            own, peer = (each[: family.bits // 8].removeprefix(_MAPPED) for each in addresses)
            yield state, (own, own_port, peer, peer_port)


def abort(kernel: NetlinkSocket, own: bytes, own_port: int, peer: bytes, peer_port: int) -> None:
    """Abort the socket with these packed addresses and ports, in the namespace of ``kernel``.

    Raises:
        OSError: there is no such socket, or the kernel cannot abort it.
    """
    wanted = _ID.pack(own_port, peer_port, own, peer, _ANY)
    request = _REQUEST.pack(Family.of(own).af, socket.IPPROTO_TCP, _ANY) + wanted
    response = kernel.request(uapi.SOCK_DIAG_BY_FAMILY, request, length=1024)
    family, state, found = _FOUND.unpack_from(response, HEADER.size)
    # If the connection does not exist, the lookup returns the listening socket, which must stay
    # open. The ID in the response includes the socket's cookie, so the request to destroy the
    # socket cannot hit the listener if the connection ends in between.
    if state != uapi.TCP_LISTEN:
        request = _REQUEST.pack(family, socket.IPPROTO_TCP, _ANY) + found
        kernel.request(uapi.SOCK_DESTROY, request, uapi.NLM_F_ACK, length=1024)
