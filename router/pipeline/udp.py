"""The sleeve sockets: one with and one without DF on the same port, both used in batches.

``native/src/io/udp.c`` explains how two sockets share the port. Ref:
docs/protocol/sleeve.md#two-channels, docs/protocol/sleeve.md#sockets.
"""

from __future__ import annotations

import errno
import os
import socket
from typing import Final

import anyio

from weftnet.base.errors import ConfigError, UnderlayError
from weftnet.native import ffi, lib
from weftnet.native.datapath import Batch, Datapath, addr_to_c

_IP_MTU: Final = 14
_IP_MTU_DISCOVER: Final = 10
_IP_PMTUDISC_DO: Final = 2


class SleeveSocket:
    """The two sockets of the sleeve port. All threads may send, but only one may receive."""

    def __init__(
        self, host: str, port: int, buffer_bytes: int, handed: tuple[int, int] | None = None
    ) -> None:
        """Bind the port, or use the DF and the non-DF socket in ``handed``, already bound.

        Raises:
            ConfigError: the address or port cannot be used; the message names the option.
            UnderlayError: the kernel refused for another reason.
        """
        addr = addr_to_c(host)
        self._place = (addr, port, buffer_bytes)
        self.port = port
        self._df, self._frag = handed or self._open(host)

    def _open(self, host: str) -> tuple[int, int]:
        df, frag, err = ffi.new("int *"), ffi.new("int *"), ffi.new("int *")
        port = self.port
        if lib.wn_udp_open(*self._place, df, frag, err) != lib.WN_OK:
            code = int(err[0])
            if code == errno.EADDRINUSE:
                raise ConfigError(
                    f"--port: UDP port {port} is in use; stop the other router or choose another"
                )
            if code == errno.EADDRNOTAVAIL:
                raise ConfigError(f"--host: {host} is not an address of this host")
            if code in (errno.EACCES, errno.EPERM):
                raise ConfigError(f"--port: no permission for UDP port {port}; run as root")
            raise UnderlayError(f"UDP port {port}: {os.strerror(code)}", code)
        return int(df[0]), int(frag[0])

    def fileno(self) -> int:
        """Return the descriptor of the socket that receives all datagrams."""
        return self._frag

    @property
    def descriptors(self) -> tuple[int, int]:
        """Descriptors of the DF and the non-DF socket."""
        return self._df, self._frag

    def receive(self, datapath: Datapath, batch: Batch) -> int:
        """Fill the batch; return the number of datagrams, below 0 on an error (``batch.errno``)."""
        return int(lib.wn_udp_recv(datapath.c, batch.c, self._frag, 64))

    def guard(self, datapath: Datapath) -> int:
        """Return a descriptor that becomes readable when it is time to :meth:`reopen`.

        It becomes readable when a socket that only sends has datagrams or an error. The datapath
        closes the descriptor.

        Raises:
            UnderlayError: the process has no free descriptor.
        """
        fd = int(lib.wn_udp_guard(datapath.c, self._df))
        if fd < 0:
            raise UnderlayError(
                f"UDP port {self.port}: no descriptor left to watch it", errno.EMFILE
            )
        return fd

    def reopen(self, datapath: Datapath) -> None:
        """Replace both sockets under the same descriptors, which other threads may go on using.

        An error that the kernel reports on a socket may have taken it off the port.

        Raises:
            UnderlayError: the port cannot be opened again; the sockets are unusable.
        """
        err = ffi.new("int *")
        if lib.wn_udp_reopen(datapath.c, *self._place, self._df, self._frag, err) != lib.WN_OK:
            code = int(err[0])
            raise UnderlayError(f"UDP port {self.port}: {os.strerror(code)}", code)

    def send(self, datapath: Datapath, batch: Batch) -> bool:
        """Send all messages; return False if the rest must wait for :meth:`writable`.

        Refusals by the kernel are counted and left as events in the batch.
        """
        code: int = lib.wn_udp_send(datapath.c, batch.c, self._df, self._frag)
        return code == lib.WN_OK

    async def writable(self) -> None:
        """Wait until both sockets take datagrams, since either may have been the full one."""
        await anyio.wait_writable(self._df)
        await anyio.wait_writable(self._frag)

    def drops(self) -> int:
        """Return the number of datagrams that the kernel dropped for a full receive buffer."""
        return int(lib.wn_udp_drops(self._frag))

    def close(self) -> None:
        """Close both sockets and free the port."""
        os.close(self._df)
        os.close(self._frag)


def path_mtu(addr: str, port: int, host: str = "") -> int:
    """Return the kernel's path MTU towards an address, in bytes of IP packet.

    A temporary socket is connected to the address for this; nothing is sent.

    Raises:
        UnderlayError: there is no route to the address.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_DO)
        try:
            if host:
                sock.bind((host, 0))
            sock.connect((addr, port))
            return int(sock.getsockopt(socket.IPPROTO_IP, _IP_MTU))
        except OSError as err:
            raise UnderlayError(f"no path to {addr}: {err.strerror}", err.errno or 0) from err
