"""The mesh on real sockets: listener, dialler, one reader and one writer per connection, one timer.

:mod:`weftnet.mesh.core` makes all decisions. This module passes bytes and time to the core and acts
on its events. A writer asks the core for bytes only when its socket has taken the last ones, so a
slow neighbour gets merged gossip and costs no memory.

Events that this module does not handle itself go to the owner's ``handler``, in order, from the
loop's thread. Source of truth: docs/protocol/mesh.md#transport.
"""

from __future__ import annotations

import errno
import logging
import math
import os
import random
import socket
import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import anyio
from anyio.abc import SocketAttribute, SocketStream, TaskGroup, TaskStatus

from weftnet.base.clock import Clock, MonotonicClock
from weftnet.base.errors import ConfigError
from weftnet.base.log import kv
from weftnet.base.trigger import Trigger
from weftnet.mesh import events
from weftnet.mesh.core import MeshCore
from weftnet.mesh.dialer import DirectPeer, join_addr, split_addr
from weftnet.mesh.interface import Mesh
from weftnet.mesh.listener import Listener, limit_segments
from weftnet.mesh.lookup import resolve, resolve_all
from weftnet.mesh.options import MeshOptions
from weftnet.mesh.timers import RateLimits

log = logging.getLogger(__name__)

#: Time without an acknowledgement by the kernel of a peer's host until the connection ends.
DEAD_HOST_S: Final = 25
#: Time without traffic before the kernel tests a connection, and the interval of further tests.
KEEP_ALIVE_S: Final = 10, 5
#: Connections that one address may open at once, and the interval for each further one. A flood
#: from one address must not keep others waiting.
ACCEPT_BURST: Final = 64
ACCEPT_INTERVAL_S: Final = 0.05
_SOURCES_MAX: Final = 4096
#: Time for three SYNs; the next attempt follows soon.
DIAL_TIMEOUT_S: Final = 5.0
#: Interval at which a probed connection is checked for an acknowledgement.
ACK_POLL_S: Final = 0.05
#: ``last_data_recv``, ``last_ack_recv`` and ``bytes_acked`` of the kernel's ``struct tcp_info``.
_TCP_INFO: Final = struct.Struct("=52xII60xQ")
READ_LEN: Final = 65536
#: Time limit for the last bytes of a connection. They are few, so that only a peer that does not
#: read can delay them.
FINAL_BYTES_S: Final = 0.5
_SOCKET_ERRORS: Final = (OSError, anyio.BrokenResourceError, anyio.ClosedResourceError)

Handler = Callable[[events.Event], None]


@dataclass(slots=True)
class _Link:
    """A socket, the trigger that wakes its writer, and the scope that ends its tasks."""

    stream: SocketStream
    scope: anyio.CancelScope = field(default_factory=anyio.CancelScope)
    wake: Trigger = field(default_factory=Trigger)
    final_bytes: bytes = field(default=b"", repr=False)
    writing: bool = False


class MeshNode(Mesh):
    """The mesh on sockets. Register channels before :meth:`run`.

    ``host`` is the address to listen on and to dial from, empty for all.
    """

    def __init__(
        self,
        options: MeshOptions,
        *,
        host: str = "",
        handler: Handler | None = None,
        clock: Clock | None = None,
        rng: random.Random | None = None,
    ) -> None:
        now = (clock or MonotonicClock()).now
        core = MeshCore(options, now(), rng or random.SystemRandom())
        super().__init__(core, now, self._process_events)
        #: The port to listen on; differs from the option only when that is 0.
        self.port = options.port
        self._host = host
        self._handler = handler
        #: Number of connections closed at once because their address had opened too many.
        self.refused = 0
        self._limits = RateLimits(ACCEPT_BURST, ACCEPT_INTERVAL_S, _SOURCES_MAX)
        self._links: dict[int, _Link] = {}
        self._rearm = Trigger()
        #: The time until which :meth:`_run_timers` sleeps, if :attr:`_rearm` is not set.
        self._wakes_at = math.inf
        self._tasks: TaskGroup | None = None
        self._processing = False

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Listen, dial and gossip until cancelled; ``task_status`` reports when the port is open.

        Raises:
            ConfigError: the port or the address is not available.
        """
        try:
            listener = Listener((self._host or "0.0.0.0", self.port))
        except OSError as err:
            raise ConfigError(_bind_error(self._host, self.port, err)) from err
        with listener:
            self.port = listener.port
            async with anyio.create_task_group() as tasks:
                self._tasks = tasks
                tasks.start_soon(self._accept, listener)
                tasks.start_soon(self._run_timers)
                self._flush()
                task_status.started()

    async def connect(self, texts: Iterable[str], *, replace: bool = False) -> list[str]:
        """Add direct peers (``host[:port]``); return an error text for each that is not valid.

        A name must have an address now. It is looked up again later, when its address may have
        changed.
        """
        found, errors = await resolve_all(texts)
        self.add(found, replace=replace)
        return errors

    def _process_events(self) -> None:
        """Act on the core's events, and wake the writers and the timer."""
        if self._processing:
            return  # a command of the handler: the loop below takes its events in order
        self._processing = True
        try:
            while taken := self._core.take_events():
                for event in taken:
                    self._act(event)
        finally:
            self._processing = False
        for ident in self._core.ready():
            if (link := self._links.get(ident)) is not None:
                link.wake.set()
        deadline = self._core.next_deadline()
        if deadline is not None and deadline < self._wakes_at:
            self._rearm.set()

    def _act(self, event: events.Event) -> None:
        if isinstance(event, events.Dial):
            if self._tasks is not None:
                self._tasks.start_soon(self._dial, event)
        elif isinstance(event, events.LookUp):
            if self._tasks is not None:
                self._tasks.start_soon(self._look_up, event.text)
        elif isinstance(event, events.AwaitAck):
            if self._tasks is not None and (link := self._links.get(event.conn)) is not None:
                before = _acknowledged(link.stream)  # the heartbeat is not written yet
                self._tasks.start_soon(self._await_ack, event.conn, link, before)
        elif isinstance(event, events.Close):
            log.info("connection closed", extra=kv(conn=event.conn, reason=event.reason))
            if (link := self._links.pop(event.conn, None)) is not None:
                link.final_bytes = event.final_bytes
                link.scope.cancel()
        elif self._handler is not None:
            self._handler(event)

    # --- tasks -----------------------------------------------------------------------------------

    async def _accept(self, listener: Listener) -> None:
        while True:
            raw, remote = await listener.accept()
            if self._tasks is not None:
                self._tasks.start_soon(self._serve_inbound, raw, join_addr(*remote))

    async def _serve_inbound(self, raw: socket.socket, addr: str) -> None:
        if not self._limits.allow(addr.rpartition(":")[0], self.now()):
            self.refused += 1
            raw.close()
            self._act(events.SourceLimited(addr))
            return
        try:
            stream = await _stream(raw)
        except OSError:
            return  # the other end has closed the connection already
        ident = self._core.accepted(addr, self.now(), _source(stream))
        await self._serve(ident, stream)

    async def _await_ack(self, ident: int, link: _Link, before: int) -> None:
        """Notify the core once the other end's kernel acknowledges more than ``before`` bytes."""
        while self._links.get(ident) is link:
            if _acknowledged(link.stream) > before:
                self._core.acknowledged(ident, self.now())
                self._flush()
                return
            await anyio.sleep(ACK_POLL_S)

    async def _look_up(self, text: str) -> None:
        peer: DirectPeer | None = None
        try:
            peer = await resolve(text)
        except ConfigError as err:
            log.debug("peer's name not resolved", extra=kv(reason=str(err)))
        self._core.looked_up(text, peer, self.now())
        self._flush()

    async def _dial(self, event: events.Dial) -> None:
        ip, port = split_addr(event.addr) or ("", 0)
        reason = "timed out"
        stream: SocketStream | None = None
        try:
            with anyio.move_on_after(DIAL_TIMEOUT_S):
                stream = await _connect(ip, port, self._host)
        except OSError as err:
            reason = _error_text(err)
        if stream is None:
            log.info("dial failed", extra=kv(addr=event.addr, reason=reason))
            self._core.dial_failed(event.conn, reason, self.now())
            self._flush()
            return
        self._core.dialled(event.conn, event.addr, self.now(), _source(stream))
        await self._serve(event.conn, stream)

    async def _serve(self, ident: int, stream: SocketStream) -> None:
        """Read and write one connection until either end closes it."""
        link = self._links[ident] = _Link(stream)
        reason = ""
        async with stream:
            self._flush()
            with link.scope:
                try:
                    async with anyio.create_task_group() as tasks:
                        tasks.start_soon(self._write, ident, link, tasks)
                        reason = await self._read(ident, stream)
                        tasks.cancel_scope.cancel()
                except* _SOCKET_ERRORS as group:
                    reason = _socket_error(group.exceptions[0])
            # after a message that was sent in part the peer could not read them
            if link.final_bytes and not link.writing:
                with anyio.move_on_after(FINAL_BYTES_S, shield=True), suppress(*_SOCKET_ERRORS):
                    await stream.send(link.final_bytes)
        self._links.pop(ident, None)
        self._core.closed(ident, self.now(), reason)
        self._flush()

    async def _read(self, ident: int, stream: SocketStream) -> str:
        """Pass received bytes to the core; return why they ended ("" at the end of the stream)."""
        while True:
            try:
                data = await stream.receive(READ_LEN)
            except anyio.EndOfStream:
                return ""
            except (OSError, anyio.BrokenResourceError) as err:
                return _socket_error(err)
            self._core.receive(ident, data, self.now())
            self._flush()

    async def _write(self, ident: int, link: _Link, tasks: TaskGroup) -> None:
        while True:
            link.wake.clear()
            if data := self._core.bytes_to_send(ident, self.now()):
                if _silent_s(link.stream) > KEEP_ALIVE_S[0] + 1:
                    tasks.start_soon(_end_if_dead, link.stream)
                link.writing = True
                await link.stream.send(data)
                link.writing = False
            else:
                await link.wake.wait()

    async def _run_timers(self) -> None:
        while True:
            self._rearm.clear()
            deadline = self._core.next_deadline()
            self._wakes_at = math.inf if deadline is None else deadline
            await self._rearm.wait(max(0.0, self._wakes_at - self.now()))
            self._core.timeout(self.now())
            self._flush()


async def _connect(ip: str, port: int, local_host: str) -> SocketStream:
    """Open a connection from ``local_host``, or from any address if that is empty.

    Raises:
        OSError: no router listens there, or the host cannot be reached.
    """
    raw = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        # before the first segment, which anyio's own connect does not allow
        limit_segments(raw)
        if local_host:
            raw.bind((local_host, 0))
        error = raw.connect_ex((ip, port))
        if error == errno.EINPROGRESS:
            await anyio.wait_writable(raw)
            error = raw.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if error:
            raise OSError(error, os.strerror(error))
    except BaseException:  # also when the dial is cancelled because it takes too long
        raw.close()
        raise
    return await _stream(raw)


def _tcp_info(stream: SocketStream) -> tuple[int, ...]:
    try:
        raw = stream.extra(SocketAttribute.raw_socket)
        return _TCP_INFO.unpack(raw.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
    except (OSError, ValueError, AttributeError):  # uvloop's closed socket is -1, or None
        return 0, 0, 0


def _acknowledged(stream: SocketStream) -> int:
    """Return the number of bytes that the other end has acknowledged; 0 for a closed socket."""
    return _tcp_info(stream)[2]


def _silent_s(stream: SocketStream) -> float:
    """Return the time since the last segment from the other host; 0 for a closed socket."""
    return min(_tcp_info(stream)[:2]) / 1000


async def _end_if_dead(stream: SocketStream) -> None:
    """Raise TimeoutError if a host's silence lasts; the kernel counts again from a first write."""
    await anyio.sleep(max(DEAD_HOST_S - _silent_s(stream), 0) + 1)
    if _silent_s(stream) > DEAD_HOST_S:
        raise TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))


async def _stream(raw: socket.socket) -> SocketStream:
    """Make a stream of a connected socket, or close it.

    Raises:
        OSError: the other end is gone.
    """
    try:
        raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEP_ALIVE_S[0])
        raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEP_ALIVE_S[1])
        raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DEAD_HOST_S * 1000)
        return await SocketStream.from_socket(raw)
    except BaseException as err:
        raw.close()
        if isinstance(err, ValueError):  # anyio's error for a socket that is not connected
            raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN)) from err
        raise


def _source(stream: SocketStream) -> str:
    """Return the address of our end; "" when the socket is closed."""
    try:
        return str(stream.extra(SocketAttribute.local_address)[0]).removeprefix("::ffff:")
    except (anyio.ClosedResourceError, OSError):
        return ""


def _error_text(err: BaseException) -> str:
    """Return the system's text for an error, which event loops wrap in errors of their own."""
    cause = err.__cause__ if isinstance(err.__cause__, OSError) else err
    text = os.strerror(cause.errno) if isinstance(cause, OSError) and cause.errno else str(cause)
    return text.lower() or type(err).__name__


def _socket_error(err: BaseException) -> str:
    """Return why reading or writing failed; a reset counts as an end of the stream ("")."""
    cause = err.__cause__ if isinstance(err.__cause__, OSError) else err
    reset = isinstance(cause, OSError) and cause.errno in (errno.ECONNRESET, errno.EPIPE)
    return "" if reset else _error_text(err)


def _bind_error(host: str, port: int, err: OSError) -> str:
    where = join_addr(host, port) if host else f"port {port}"
    if err.errno == errno.EADDRINUSE:
        return f"--port: {where} is in use; is another router running here?"
    return f"--host, --port: cannot listen on {where}: {(err.strerror or str(err)).lower()}"
