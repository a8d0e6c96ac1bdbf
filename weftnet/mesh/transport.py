"""The socket of one mesh connection, read and written by callbacks of the event loop.

An idle node has hundreds of connections with a few short messages each. Waking a task for each
message, and registering the socket again, costs several times as much as the message itself.
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import socket
import struct
import termios
from collections.abc import Callable
from typing import Final, cast

import anyio

#: Time without an acknowledgement by the kernel of a peer's host until the connection ends.
DEAD_HOST_S: Final = 25
#: Time without traffic before the kernel tests a connection, and the interval of further tests.
KEEP_ALIVE_S: Final = 10, 5
#: Most bytes of one connection that are handled before the others have their turn.
READ_LEN: Final = 65536
#: Time limit for the last bytes of a connection. They are few, so that only a peer that does not
#: read can delay them.
FINAL_BYTES_S: Final = 0.5
#: ``last_data_recv``, ``last_ack_recv`` and ``bytes_acked`` of the kernel's ``struct tcp_info``.
_TCP_INFO: Final = struct.Struct("=52xII60xQ")


class MeshSocket(asyncio.BufferedProtocol):
    """A connected socket. It reads into ``buffer``, which all sockets of a loop may share."""

    _transport: asyncio.Transport
    _on_data: Callable[[bytes], None]
    _on_writable: Callable[[], None]

    def __init__(self, raw: socket.socket, buffer: memoryview) -> None:
        self._raw = raw
        self._buffer = buffer
        self._loop = asyncio.get_running_loop()
        #: The address of our end.
        self.source = str(raw.getsockname()[0])
        #: True while the socket is served and the kernel has taken all bytes.
        self.writable = False
        self._ended = anyio.Event()
        self._lost = anyio.Event()
        self._error: Exception | None = None
        self._final_bytes = b""
        self._dead_check: asyncio.TimerHandle | None = None

    async def serve(self, on_data: Callable[[bytes], None], on_writable: Callable[[], None]) -> str:
        """Run until either end closes the connection, and close the socket.

        Returns the socket's error; "" at the end of the stream, after a reset or :meth:`close`. An
        exception of ``on_data`` is raised here.
        """
        self._on_data, self._on_writable = on_data, on_writable
        try:
            set_options(self._raw)
            with anyio.CancelScope(shield=True):  # the socket must have exactly one owner
                await self._loop.connect_accepted_socket(lambda: self, self._raw)
        except OSError as err:
            self._raw.close()
            return _reason(err)
        try:
            await self._ended.wait()
            if self._final_bytes and not self._transport.is_closing():
                self._transport.write(self._final_bytes)
                self._transport.close()
                with anyio.move_on_after(FINAL_BYTES_S, shield=True):
                    await self._lost.wait()
        finally:
            self._end()
            if not self._lost.is_set():
                self._transport.abort()
                with anyio.CancelScope(shield=True):
                    await self._lost.wait()
        if self._error is not None and not isinstance(self._error, OSError):
            raise self._error
        return "" if self._error is None else _reason(self._error)

    def write(self, data: bytes) -> None:
        """Send bytes; only while :attr:`writable`."""
        if self._transport.is_closing():
            return
        if self._dead_check is None and (silent_s := self.silent_s()) > KEEP_ALIVE_S[0] + 1:
            # the kernel would count the host's silence again from this write
            wait_s = max(DEAD_HOST_S - silent_s, 0) + 1
            self._dead_check = self._loop.call_later(wait_s, self._end_if_dead)
        self._transport.write(data)

    def close(self, final_bytes: bytes) -> None:
        """End the connection; send ``final_bytes`` unless the peer is behind with reading."""
        if self.writable:
            self._final_bytes = final_bytes
        self._end()

    def acknowledged(self) -> int:
        """Return the number of bytes that the other end has acknowledged; 0 for a closed socket."""
        return self._tcp_info()[2]

    def written(self) -> int:
        """Return the value of :meth:`acknowledged` once the kernel has delivered what it has."""
        while True:
            acknowledged = self.acknowledged()
            try:
                (queued,) = struct.unpack("i", fcntl.ioctl(self._raw, termios.TIOCOUTQ, bytes(4)))
            except (OSError, ValueError):  # the socket is closed
                return 0
            if acknowledged == self.acknowledged():  # else an acknowledgement came in between
                return acknowledged + int(queued)

    def silent_s(self) -> float:
        """Return the time since the last segment from the other host; 0 for a closed socket."""
        return min(self._tcp_info()[:2]) / 1000

    def _tcp_info(self) -> tuple[int, ...]:
        try:
            info = self._raw.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        except OSError:
            return 0, 0, 0
        return _TCP_INFO.unpack(info)

    def _end_if_dead(self) -> None:
        self._dead_check = None
        if self.silent_s() > DEAD_HOST_S:
            self._end(TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT)))

    def _end(self, error: Exception | None = None) -> None:
        self.writable = False
        if self._dead_check is not None:
            self._dead_check.cancel()
        if not isinstance(error, OSError | None) or not self._ended.is_set():
            self._error = error
        self._ended.set()

    # --- called by the event loop ----------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin to write; nothing is buffered beyond one :meth:`write`."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(0)
        self.resume_writing()

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002
        """Return the buffer for the next read."""
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Pass on the bytes that were read."""
        if self._ended.is_set():
            return
        if nbytes == len(self._buffer):  # uvloop would read on at once
            self._transport.pause_reading()
            self._loop.call_soon(self._read_on)
        try:
            self._on_data(bytes(self._buffer[:nbytes]))
        except Exception as err:  # noqa: BLE001 - serve raises it; the loop would only log it
            self._end(err)

    def _read_on(self) -> None:
        if not self._transport.is_closing():
            self._transport.resume_reading()

    def eof_received(self) -> bool:
        """End the connection; return True, since :meth:`serve` closes the socket."""
        self._end()
        return True

    def pause_writing(self) -> None:
        """Take no more bytes."""
        self.writable = False

    def resume_writing(self) -> None:
        """Ask for more bytes."""
        if not self._ended.is_set():
            self.writable = True
            self._on_writable()

    def connection_lost(self, exc: Exception | None) -> None:
        """Note that the socket is closed."""
        self._end(exc if isinstance(exc, OSError) else None)
        self._lost.set()


def error_text(err: OSError) -> str:
    """Return the system's text for an error."""
    return (os.strerror(err.errno) if err.errno else str(err)).lower() or type(err).__name__


def _reason(err: OSError) -> str:
    return "" if err.errno in (errno.ECONNRESET, errno.EPIPE, errno.ENOTCONN) else error_text(err)


def set_options(raw: socket.socket) -> None:
    """Have a socket send without delay, and end when the other host is dead."""
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEP_ALIVE_S[0])
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEP_ALIVE_S[1])
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DEAD_HOST_S * 1000)
