"""Identification of the client of an API connection, and detection of its disconnect.

:class:`CallerProtocol` is uvicorn's HTTP protocol with two additions. It asks the kernel which user
opened the connection, and it cancels a waiting request when the client disconnects.

The credentials are those at the time of connect(2). They do not change if the client passes its
socket to another process.

The user of a TCP client is known only if the client is on this host. The owner of the client's
socket is queried by netlink (sock_diag, as ``ss`` does). If the kernel lacks that module, the owner
is read from /proc/net/tcp.

The kernel reports user 0 for a socket that its process has already closed. Only a socket that still
has an inode is therefore accepted. Otherwise any client could appear as root by closing quickly.

Ref: linux/inet_diag.h, linux/sock_diag.h.
"""

from __future__ import annotations

import asyncio
import ipaddress
import os
import socket
import struct
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Final

import anyio
import msgspec
from starlette.requests import Request
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from weftnet.linux import uapi
from weftnet.linux.netlink import HEADER, NetlinkSocket

_STATE: Final = "weft_caller"
_UCRED: Final = struct.Struct("3i")
#: Maximum number of groups that Python's getsockopt can return. If a client is in more groups, only
#: its primary group counts.
_GROUPS_MAX: Final = 256
_GROUP: Final = struct.Struct("i")

#: inet_diag_req_v2 up to its sockid: family, protocol, extensions, states.
_DIAG_REQUEST: Final = struct.Struct("=BBBxI")
#: inet_diag_sockid: ports, addresses, interface, and a cookie that means "any".
_SOCKET: Final = struct.Struct("!HH16s16s")
_ANY_SOCKET: Final = struct.pack("=III", 0, uapi.INET_DIAG_NOCOOKIE, uapi.INET_DIAG_NOCOOKIE)
#: inet_diag_msg: family and state, then the skipped sockid, timer and queues, then user and inode.
_DIAG_RESPONSE: Final = struct.Struct("=BB2x48x12xII")
_RESPONSE_LEN: Final = 4096
#: ESTABLISHED, FIN_WAIT1, FIN_WAIT2: connected, and still able to read a response.
_CONNECTED: Final = (uapi.TCP_ESTABLISHED, uapi.TCP_FIN_WAIT1, uapi.TCP_FIN_WAIT2)

Address = tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, int]


class Credentials(msgspec.Struct, frozen=True):
    """The identity of a client on a Unix socket: its process, its user and all its groups."""

    pid: int
    uid: int
    groups: frozenset[int]

    @classmethod
    def of(cls, sock: socket.socket) -> Credentials:
        """Return the credentials of a connected Unix socket's other end. Raises OSError."""
        raw = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)
        pid, uid, gid = _UCRED.unpack(raw)
        more = b""
        with suppress(OSError):
            more = sock.getsockopt(socket.SOL_SOCKET, uapi.SO_PEERGROUPS, _GROUPS_MAX * _GROUP.size)
        return cls(pid, uid, frozenset({gid, *(group for (group,) in _GROUP.iter_unpack(more))}))


class Caller:
    """The client of one connection.

    For a Unix socket, ``credentials`` identifies the client; it is None if the kernel did not
    report it. ``group`` is the group of the socket's file, whose members may call the API.

    For TCP, ``user`` is the client's user ID. It is None if the client is on another host or has
    closed the connection.
    """

    __slots__ = ("credentials", "gone", "group", "is_unix", "scopes", "user")

    def __init__(
        self,
        credentials: Credentials | None = None,
        group: int | None = None,
        *,
        is_unix: bool,
        user: int | None = None,
    ) -> None:
        self.credentials = credentials
        self.group = group
        self.is_unix = is_unix
        self.user = user
        self.gone = False
        #: The cancel scopes of waiting requests, for :class:`Presence`.
        self.scopes: set[anyio.CancelScope] = set()

    @property
    def trusted(self) -> bool:
        """True if the client is root, runs as our own user, or is in the Unix socket's group."""
        known = self.credentials
        if known is None:
            return self.user in (0, os.geteuid())
        return known.uid in (0, os.geteuid()) or self.group in known.groups

    @property
    def uid(self) -> int | None:
        """The client's user on either kind of socket, None if it is not known."""
        return self.user if self.credentials is None else self.credentials.uid

    def disconnected(self) -> None:
        """Cancel the waiting requests of a client that has disconnected."""
        self.gone = True
        for scope in self.scopes:
            scope.cancel()

    def while_present(self) -> Presence:
        """Return a context manager whose block is cancelled when the client disconnects."""
        return Presence(self)


class Presence:
    """The context manager of :meth:`Caller.while_present`.

    If the block is cancelled, no exception escapes: execution continues after the block.
    """

    __slots__ = ("_caller", "_scope")

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._scope = anyio.CancelScope()

    def __enter__(self) -> None:
        self._scope.__enter__()
        self._caller.scopes.add(self._scope)
        if self._caller.gone:
            self._scope.cancel()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        self._caller.scopes.discard(self._scope)
        return bool(self._scope.__exit__(kind, error, traceback))


def caller_of(request: Request) -> Caller:
    """Return the caller of a request that came through :class:`CallerProtocol`."""
    found = getattr(request.state, _STATE)
    if not isinstance(found, Caller):
        raise TypeError("requests come through CallerProtocol")
    return found


def caller_in(scope: Any) -> Caller | None:
    """Return the caller in an ASGI scope; None if :class:`CallerProtocol` was not the server."""
    found = scope.get("state", {}).get(_STATE)
    return found if isinstance(found, Caller) else None


class CallerProtocol(HttpToolsProtocol):
    """The protocol of one HTTP connection. It puts a :class:`Caller` into each scope's state."""

    _caller: Caller

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Ask the kernel for the client's identity."""
        super().connection_made(transport)
        self._caller = _identify(transport.get_extra_info("socket"))
        self.app_state = {**self.app_state, _STATE: self._caller}

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the client's waiting requests."""
        self._caller.disconnected()
        super().connection_lost(exc)


def _identify(sock: Any) -> Caller:
    if sock is None or sock.family != socket.AF_UNIX:
        return Caller(is_unix=False, user=None if sock is None else find_owner(sock))
    # ``sock`` is asyncio's restricted wrapper of the socket, which does support getsockopt.
    try:
        path = sock.getsockname()
        group = Path(path).stat().st_gid if path else None
        return Caller(Credentials.of(sock), group, is_unix=True)
    except OSError:
        return Caller(is_unix=True)


def find_owner(sock: Any) -> int | None:
    """Return the user ID at the other end; None if that end is on another host, or closed.

    ``sock`` is a connected TCP socket, or asyncio's wrapper of such a socket.
    """
    try:
        there, here = _address(sock.getpeername()), _address(sock.getsockname())
    except OSError:  # the connection ended meanwhile
        return None
    try:
        return _query_sock_diag(there, here)
    except OSError:  # ENOENT means no such socket, or no such module
        return _read_proc_net_tcp(there, here)


def _address(name: tuple[Any, ...]) -> Address:
    found = ipaddress.ip_address(str(name[0]).partition("%")[0])
    return getattr(found, "ipv4_mapped", None) or found, int(name[1])


def _query_sock_diag(there: Address, here: Address) -> int | None:
    """Return the owner of the socket connected from ``there`` to ``here``, using sock_diag."""
    family = socket.AF_INET if there[0].version == 4 else socket.AF_INET6
    body = _DIAG_REQUEST.pack(family, socket.IPPROTO_TCP, 0, 0xFFFFFFFF)
    body += _SOCKET.pack(there[1], here[1], there[0].packed, here[0].packed) + _ANY_SOCKET
    with NetlinkSocket(uapi.NETLINK_SOCK_DIAG) as kernel:  # The kernel responds within send().
        response = kernel.request(uapi.SOCK_DIAG_BY_FAMILY, body, length=_RESPONSE_LEN)
    _, state, user, inode = _DIAG_RESPONSE.unpack_from(response, HEADER.size)
    return user if inode and state in _CONNECTED else None


def _read_proc_net_tcp(there: Address, here: Address) -> int | None:
    """Return the owner of the socket connected from ``there`` to ``here``, using /proc/net/tcp."""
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
