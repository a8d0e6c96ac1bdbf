"""The sleeve sockets: for each family one with and one without DF, all on the same port.

``native/src/io/udp.c`` explains how they share the port. Ref:
docs/protocol/sleeve.md#two-channels, docs/protocol/sleeve.md#sockets.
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
    """The socket at which all datagrams of a family arrive; only one thread may read it."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def fileno(self) -> int:
        """Return the descriptor to poll."""
        return self._fd

    def receive(self, datapath: Datapath, batch: Batch) -> int:
        """Fill the batch; return the number of datagrams, below 0 on an error (``batch.errno``)."""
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
        """Bind the port at ``host``, or without one in both families; ``handed`` are bound already.

        Without ``host``, IPv6 is left out if the kernel lacks it or refuses.

        Raises:
            ConfigError: the address or port cannot be used; the message names the option.
            UnderlayError: the kernel refused for another reason.
        """
        self._place = (addr_to_c(host), port, buffer_bytes)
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
        #: Each pipeline may wait, but anyio allows one waiter for a descriptor.
        self._waiting = anyio.Lock()

    def guard(self, datapath: Datapath) -> int:
        """Return a descriptor that becomes readable when it is time to :meth:`reopen`.

        It becomes readable when a socket that only sends has datagrams or an error. The datapath
        closes the descriptor.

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
        """Replace all sockets under the same descriptors, which other threads may go on using.

        An error that the kernel reports on a socket may have taken it off the port.

        Raises:
            UnderlayError: the port cannot be opened again; the sockets are unusable.
        """
        err = ffi.new("int *")
        if lib.wn_udp_reopen(datapath.c, self.c, *self._place, err) != lib.WN_OK:
            code = int(err[0])
            raise UnderlayError(f"UDP port {self.port}: {os.strerror(code)}", code)

    def send(self, datapath: Datapath, batch: Batch) -> bool:
        """Send all messages; return False if the rest must wait for :meth:`writable`.

        Refusals by the kernel are counted and left as events in the batch.
        """
        code: int = lib.wn_udp_send(datapath.c, batch.c, self.c)
        return code == lib.WN_OK

    async def writable(self) -> None:
        """Wait until all sockets take datagrams, since any may have been the full one."""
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
    """Check that the port could be bound if no other router had it. Raises as SleeveSocket."""
    family = Family.of(host) if host else Family.IPV4
    try:
        with socket.socket(family.af, socket.SOCK_DGRAM) as sock:
            sock.bind((host, port))
    except OSError as err:
        if err.errno != errno.EADDRINUSE:  # the kernel checks address and privilege first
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
    """Return the kernel's path MTU towards an address, in bytes of IP packet.

    A temporary socket is connected to the address for this; nothing is sent.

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
