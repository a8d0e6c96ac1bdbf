"""The socket of one mesh connection, which callbacks of the event loop read and write.

Callbacks are used instead of tasks to save CPU time. An idle node has hundreds of connections with
a few short messages each. Waking a task and registering the socket again for each message would
cost several times as much as handling the message.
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

#: Time after which a connection ends if the kernel of the peer's host has acknowledged nothing.
DEAD_HOST_S: Final = 25
#: Idle time before the first TCP keep-alive probe, and the interval between further probes.
KEEP_ALIVE_S: Final = 10, 5
#: Maximum number of bytes that are read from one connection before the others have their turn.
READ_LEN: Final = 65536
#: Time limit for sending the last bytes of a connection. They are so few that only a peer that has
#: stopped reading can delay them.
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

        Return the text of the socket's error. The text is "" at the end of the stream, after a
        reset, and after :meth:`close`. If ``on_data`` raises an exception, it is raised here.
        """
        self._on_data, self._on_writable = on_data, on_writable
        try:
            set_options(self._raw)
            # Shield the hand-over to the event loop, so that the socket has exactly one owner.
            with anyio.CancelScope(shield=True):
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
        """Send bytes. Call this only while :attr:`writable` is True."""
        if self._transport.is_closing():
            return
        if self._dead_check is None and (silent_s := self.silent_s()) > KEEP_ALIVE_S[0] + 1:
            # The host has missed a keep-alive probe. This write would restart the kernel's
            # time-out, so set a timer that ends a dead connection at the original deadline.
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
        """Return the value that :meth:`acknowledged` will have once all queued bytes arrive."""
        while True:
            acknowledged = self.acknowledged()
            try:
                (queued,) = struct.unpack("i", fcntl.ioctl(self._raw, termios.TIOCOUTQ, bytes(4)))
            except OSError, ValueError:  # The socket is closed.
                return 0
            if acknowledged == self.acknowledged():  # Retry if an ACK arrived between the calls.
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
        if nbytes == len(self._buffer):  # Pause, since uvloop would otherwise read on at once.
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
        """Stop accepting bytes, since the kernel's send buffer is full."""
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
    """Set TCP_NODELAY, and the time-outs that end a connection when the other host is dead."""
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEP_ALIVE_S[0])
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEP_ALIVE_S[1])
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DEAD_HOST_S * 1000)
