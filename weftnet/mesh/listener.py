"""The TCP port that other routers connect to, with a listening socket for each IP family.

An error on the listening socket itself, as from ``ss -K`` or a security module, closes the socket
permanently while the process goes on. The port is then opened again, so that peers can connect.
"""

from __future__ import annotations

import errno
import logging
import socket
from types import TracebackType
from typing import Final, Protocol, Self

import anyio

from weftnet.base.ip import IPV6_MTU_MIN, Family
from weftnet.base.log import kv
from weftnet.base.readiness import readiness_of

log = logging.getLogger(__name__)

#: The backlog is more than any host allows, so that the host's net.core.somaxconn applies.
BACKLOG: Final = 65536
#: Pause between attempts after an error, so that a persistent error costs no CPU time.
PAUSE_S: Final = 1.0
#: The MSS for each family: the packet size that every path must pass, minus IP and TCP headers.
SEGMENT_LEN: Final = {Family.IPV4: 576 - 40, Family.IPV6: IPV6_MTU_MIN - 60}
#: The socket option of RFC 5014, and its value for stable source addresses (linux/in6.h).
_IPV6_ADDR_PREFERENCES, _IPV6_PREFER_SRC_PUBLIC = 72, 2

Address = tuple[str, int]


class Gate(Protocol):
    """A restriction of the hosts that may be neighbours, by their IP addresses."""

    #: The error text that status shows for a target that the gate does not admit.
    refusal: str

    def admits(self, ip: str) -> bool:
        """Return whether a host may be dialled."""

    async def accept(self, ip: str) -> bool:
        """Return whether a host's connection may stay; nothing is read or sent until then."""

    def source(self, ip: str) -> str:
        """Return the source address to try first for a host; "" lets the kernel choose."""


class Listener:
    """The listening socket, a context manager. :attr:`port` is the port that it listens on."""

    def __init__(self, address: Address) -> None:
        """Listen on ``address``, an IP address of this host and a port.

        anyio's own listener is not used, since it fails while the host has no IPv4 address yet.

        Raises:
            OSError: the address or the port is not available.
        """
        self._socket = _listen(address)
        self._readiness = readiness_of(self._socket.fileno())
        self._address: Address = self._socket.getsockname()[:2]
        self.port = self._address[1]
        self.family = Family.of(address[0])

    async def accept(self) -> tuple[socket.socket, Address]:
        """Wait for a connection; return its socket, now the caller's, and the peer's address."""
        while True:
            await anyio.wait_readable(self._readiness.fileno())
            try:
                raw, remote = self._socket.accept()
            except BlockingIOError:
                pass  # The connection is gone already, or the socket has an error; see below.
            except OSError as err:
                if self._listens():
                    # The likely cause is too many open files, and some will be closed soon.
                    log.warning("accept failed", extra=kv(err=err.strerror))
                    await anyio.sleep(PAUSE_S)
            else:
                return raw, remote[:2]
            if not self._listens():
                await self._reopen()

    def close(self) -> None:
        """Close the port."""
        self._readiness.close()
        self._socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, err: BaseException | None, tb: TracebackType | None
    ) -> None:
        self.close()

    def _listens(self) -> bool:
        """Return True if the socket still listens. Clear its error, which would wake us again."""
        self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        return bool(self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))

    async def _reopen(self) -> None:
        self.close()
        last_error = ""
        while True:
            try:
                self._socket = _listen(self._address)
            except OSError as err:
                if last_error != (last_error := err.strerror or str(err)):
                    log.error(
                        "mesh port is closed, so no peer can connect; trying again",
                        extra=kv(port=self.port, err=last_error),
                    )
                await anyio.sleep(PAUSE_S)
            else:
                self._readiness = readiness_of(self._socket.fileno())
                log.warning("mesh port opened again after an error", extra=kv(port=self.port))
                return


def listen(host: str, port: int) -> list[Listener]:
    """Listen on ``host``. If it is empty, listen on all IPv4 and, if possible, IPv6 addresses.

    Raises:
        OSError: the address or the port is not available.
    """
    first = Listener((host or "0.0.0.0", port))
    if host:
        return [first]
    try:
        return [first, Listener(("::", first.port))]
    except OSError as err:
        if err.errno != errno.EAFNOSUPPORT:
            log.warning("peers cannot connect by IPv6", extra=kv(port=first.port, err=err.strerror))
        return [first]


def new_socket(family: Family) -> socket.socket:
    """Open a socket for the mesh, whose segments have a size that fits any path.

    Otherwise a path that silently drops large packets would lose the first long gossip message. The
    connection must work on such a path, since the data path needs it to discover the MTU.
    TCP_MAXSEG limits this end's segments and is announced to the other end, so one end sets the
    limit for both directions.

    Raises:
        OSError: the kernel lacks the family.
    """
    raw = socket.socket(family.af, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_LEN[family])
        if family is Family.IPV6:
            raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            # Prefer a stable source address. A temporary one would expire during the connection.
            raw.setsockopt(socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _IPV6_PREFER_SRC_PUBLIC)
    except BaseException:
        raw.close()
        raise
    return raw


def _listen(address: Address) -> socket.socket:
    raw = new_socket(Family.of(address[0]))
    try:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        raw.bind(address)
        raw.listen(BACKLOG)
    except BaseException:
        raw.close()
        raise
    return raw
