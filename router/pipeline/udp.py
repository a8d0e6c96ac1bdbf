"""The sleeve's UDP sockets.

Each IP family has two sockets on the same port: one sends with the DF (don't fragment) bit, and one
without. ``native/src/io/udp.c`` explains how they share the port.

Ref: docs/protocol/sleeve.md#two-channels, docs/protocol/sleeve.md#sockets.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
from collections.abc import Mapping
from typing import Final

import anyio

from weftnet.base.errors import ConfigError, UnderlayError, WeftError
from weftnet.base.ip import Family
from weftnet.base.log import kv
from weftnet.linux import uapi
from weftnet.native import ffi, lib
from weftnet.native.datapath import Batch, Datapath, addr_to_c
from weftnet.native.sockets import SocketPair, open_pair, sockets_to_c

log = logging.getLogger(__name__)

#: IP_MTU and IPV6_MTU, with their levels.
_MTU_OPTIONS: Final = {
    Family.IPV4: (socket.IPPROTO_IP, uapi.IP_MTU),
    Family.IPV6: (socket.IPPROTO_IPV6, uapi.IPV6_MTU),
}


class Receiver:
    """The socket at which all datagrams of one IP family arrive. Only one thread may read it."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def fileno(self) -> int:
        """Return the descriptor to poll."""
        return self._fd

    def receive(self, datapath: Datapath, batch: Batch) -> int:
        """Fill the batch and return the number of datagrams.

        On an error the result is negative, and ``batch.errno`` has the code.
        """
        return int(lib.wn_udp_recv(datapath.c, batch.c, self._fd, 64))


class SleeveSocket:
    """The sockets of the sleeve port. All threads may send."""

    def __init__(
        self,
        host: str,
        port: int,
        buffer_bytes: int,
        handed: Mapping[Family, SocketPair] | None = None,
    ) -> None:
        """Bind the port on the address ``host``, or in both IP families if ``host`` is "".

        ``handed`` are the predecessor's sockets in a handover, which are already bound. Without
        ``host``, IPv6 is skipped if the kernel lacks IPv6 or refuses the socket.

        Raises:
            ConfigError: the address or port cannot be used; the message names the option.
            UnderlayError: the kernel refused for another reason.
        """
        self._bind_args = (addr_to_c(host), port, buffer_bytes)
        self.port = port
        self.pairs = dict(handed or {})
        for family in (Family.of(host),) if host else Family:
            if family in self.pairs:
                continue
            try:
                self.pairs[family] = open_pair(family, host, port, buffer_bytes)
            except OSError as err:
                if host or family is Family.IPV4:
                    raise _refusal(host, port, err.errno or 0) from err
                level = logging.DEBUG if err.errno == errno.EAFNOSUPPORT else logging.WARNING
                log.log(level, "no sleeve over IPv6", extra=kv(port=port, err=err.strerror))
        self.receivers = {family: Receiver(pair.frag) for family, pair in self.pairs.items()}
        self.c = sockets_to_c(self.pairs)
        #: Several pipelines may wait for the sockets, but anyio allows one waiter per descriptor.
        self._waiting = anyio.Lock()

    def guard(self, datapath: Datapath) -> int:
        """Return a descriptor that becomes readable when the sockets need :meth:`reopen`.

        That is the case when a send-only socket has datagrams or an error. The data path owns the
        descriptor and closes it.

        Raises:
            UnderlayError: the process has no free descriptor.
        """
        fd = int(lib.wn_udp_guard(datapath.c, self.c))
        if fd < 0:
            raise UnderlayError(
                f"UDP port {self.port}: no descriptor left to watch it", errno.EMFILE
            )
        return fd

    def reopen(self, datapath: Datapath) -> None:
        """Replace all sockets. The descriptor numbers stay, so other threads may keep using them.

        This is needed because a socket that has reported an error may have lost its port.

        Raises:
            UnderlayError: the port cannot be opened again; the sockets are unusable.
        """
        err = ffi.new("int *")
        if lib.wn_udp_reopen(datapath.c, self.c, *self._bind_args, err) != lib.WN_OK:
            code = int(err[0])
            raise UnderlayError(f"UDP port {self.port}: {os.strerror(code)}", code)

    def send(self, datapath: Datapath, batch: Batch) -> bool:
        """Send the batch's messages; return False if some must wait for :meth:`writable`.

        If the kernel refuses a message, the error is counted and added to the batch as an event.
        """
        code: int = lib.wn_udp_send(datapath.c, batch.c, self.c)
        return code == lib.WN_OK

    async def writable(self) -> None:
        """Wait until all sockets are writable, since we do not know which socket was full."""
        async with self._waiting:
            for pair in self.pairs.values():
                for fd in pair:
                    await anyio.wait_writable(fd)

    def drops(self) -> int:
        """Return the number of datagrams that the kernel dropped for a full receive buffer."""
        return sum(lib.wn_udp_drops(pair.frag) for pair in self.pairs.values())

    def close(self) -> None:
        """Close all sockets and free the port."""
        for pair in self.pairs.values():
            for fd in pair:
                os.close(fd)


def check_bindable(host: str, port: int) -> None:
    """Check that the port could be bound if no other router were using it.

    Raises the same errors as :class:`SleeveSocket`.
    """
    family = Family.of(host) if host else Family.IPV4
    try:
        with socket.socket(family.af, socket.SOCK_DGRAM) as sock:
            sock.bind((host, port))
    except OSError as err:
        # The kernel checks address and privilege first, so EADDRINUSE means that both are fine.
        if err.errno != errno.EADDRINUSE:
            raise _refusal(host, port, err.errno or 0) from err


def _refusal(host: str, port: int, code: int) -> WeftError:
    if code == errno.EADDRINUSE:
        return ConfigError(
            f"--port: UDP port {port} is in use; stop the other router or choose another"
        )
    if host and code in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
        return ConfigError(f"--host: {host} is not an address of this host")
    if code in (errno.EACCES, errno.EPERM):
        return ConfigError(f"--port: no permission for UDP port {port}; run as root")
    return UnderlayError(f"UDP port {port}: {os.strerror(code)}", code)


def path_mtu(addr: str, port: int, host: str = "") -> int:
    """Return the kernel's path MTU towards an address, from the source address ``host`` if given.

    This connects a temporary UDP socket to the address, but sends nothing.

    Raises:
        UnderlayError: there is no route to the address.
    """
    family = Family.of(addr)
    try:
        with socket.socket(family.af, socket.SOCK_DGRAM) as sock:
            if host:
                sock.bind((host, 0))
            sock.connect((addr, port))
            return sock.getsockopt(*_MTU_OPTIONS[family])
    except OSError as err:
        raise UnderlayError(f"no path to {addr}: {err.strerror}", err.errno or 0) from err
