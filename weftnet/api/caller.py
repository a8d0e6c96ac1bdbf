"""Identification of the client of an API connection, and detection of its disconnect.

:class:`CallerProtocol` is uvicorn's HTTP protocol with two additions. It asks the kernel which user
opened a connection to a Unix socket, and it cancels a waiting request when the client disconnects.

The credentials are those at the time of connect(2). They do not change if the client passes its
socket to another process.

A TCP client has no identity. Its user ID would prove nothing, since a container on the host's
network runs as user 0 without any of root's privileges.
"""

from __future__ import annotations

import asyncio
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

_STATE: Final = "weft_caller"
_UCRED: Final = struct.Struct("3i")
#: Maximum number of groups that Python's getsockopt can return. If a client is in more groups, only
#: its primary group counts.
_GROUPS_MAX: Final = 256
_GROUP: Final = struct.Struct("i")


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
    """

    __slots__ = ("credentials", "gone", "group", "is_unix", "scopes")

    def __init__(
        self, credentials: Credentials | None = None, group: int | None = None, *, is_unix: bool
    ) -> None:
        self.credentials = credentials
        self.group = group
        self.is_unix = is_unix
        self.gone = False
        #: The cancel scopes of waiting requests, for :class:`Presence`.
        self.scopes: set[anyio.CancelScope] = set()

    @property
    def trusted(self) -> bool:
        """True if a Unix socket's client is root, runs as our own user, or is in its group."""
        known = self.credentials
        return known is not None and (known.uid in (0, os.geteuid()) or self.group in known.groups)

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
        return Caller(is_unix=False)
    # ``sock`` is asyncio's restricted wrapper of the socket, which does support getsockopt.
    try:
        path = sock.getsockname()
        group = Path(path).stat().st_gid if path else None
        return Caller(Credentials.of(sock), group, is_unix=True)
    except OSError:
        return Caller(is_unix=True)
