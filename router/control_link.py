"""The router's end of the control link: the Unix socket between router and control.

The router connects, and reconnects whenever the link is lost. While control is down, the state that
it last sent stays applied.

The queue of messages for control stays bounded even if control reads slowly. Most messages state
the current value of a *subject*, such as a neighbour's address or MTU. Control needs only the
latest message on each subject, but that message must not be lost. The other messages are replies:
reports, and acknowledgements of probes. They may be dropped, because their requests are repeated.

Ref: weftnet/contract/ipc.py.
"""

from __future__ import annotations

import logging
import os
import random
import socket
from collections import deque
from collections.abc import Callable, Hashable
from typing import Final

import anyio
from anyio.abc import UNIXSocketStream

from weftnet.base.backoff import Backoff
from weftnet.base.errors import RemoteProtocolError
from weftnet.base.log import kv
from weftnet.base.signals import Signal
from weftnet.base.trigger import Trigger
from weftnet.contract.ipc import (
    SCHEMA_VERSION,
    MessageReader,
    OpenStream,
    OverlayMessage,
    RouterHello,
    RouterReport,
    ToControl,
    ToRouter,
    decode_for_router,
    encode,
)
from weftnet.contract.overlays import ECHO, HEARTBEAT_ACK, TCP

#: From this queue length on, messages on the same subject are merged and new replies are dropped.
BACKLOG_MAX: Final = 256

log = logging.getLogger(__name__)

#: First and longest pause between attempts to connect.
RETRY_FIRST_S: Final = 0.05
RETRY_MAX_S: Final = 1.0
#: Number of failed attempts to connect before a warning is logged.
_QUIET_ATTEMPTS: Final = 5
#: Longest pause between attempts while nothing listens on the socket. It is short, because the
#: neighbours switch to new keys as soon as control is back, and the router needs those keys.
ABSENT_S: Final = 0.05
_READ_LEN: Final = 65536


class EventQueue:
    """The queue of messages that wait to be sent to control."""

    def __init__(self) -> None:
        self._waiting: deque[ToControl] = deque()
        self._merge_at = BACKLOG_MAX

    def __len__(self) -> int:
        return len(self._waiting)

    def put(self, message: ToControl) -> bool:
        """Add an event; return False if it was dropped."""
        if len(self._waiting) >= self._merge_at:
            self._merge()
        if len(self._waiting) >= BACKLOG_MAX and _subject(message) is None:
            return False
        self._waiting.append(message)
        return True

    def take(self) -> ToControl | None:
        """Remove and return the next event."""
        return self._waiting.popleft() if self._waiting else None

    def clear(self) -> None:
        """Remove all events. A new connection to control begins with the current state instead."""
        self._waiting.clear()

    def _merge(self) -> None:
        """Remove each event that a later event on the same subject supersedes."""
        last: dict[Hashable, ToControl] = {}
        for number, message in enumerate(self._waiting):
            subject = _subject(message)
            key = number if subject is None else subject
            last.pop(key, None)
            last[key] = message
        self._waiting = deque(last.values())
        self._merge_at = max(BACKLOG_MAX, 2 * len(self._waiting))


def _subject(message: ToControl) -> Hashable:
    """Return a key for the subject of an event; None if the message is a reply."""
    if isinstance(message, RouterReport):
        return None
    if isinstance(message, OverlayMessage) and message.overlay in (ECHO, TCP):
        return message.overlay, message.peer, message.conn
    if isinstance(message, OverlayMessage) and message.kind != HEARTBEAT_ACK:
        return None
    peer, conn = getattr(message, "peer", b""), getattr(message, "conn", 0)
    return type(message), peer, conn


class ControlLink:
    """The client of control's Unix socket. It calls ``handle`` with each message from control.

    Control recognises a restart of the router by a new ``instance`` number. After a handover, the
    successor passes the predecessor's number, so that control sees no restart.
    """

    def __init__(
        self, path: str, handle: Callable[[ToRouter], None], instance: int | None = None
    ) -> None:
        self._path = path
        self._handle = handle
        self.instance = random.getrandbits(63) if instance is None else instance
        #: Emitted when a connection to control has ended.
        self.lost = Signal[[]]()
        #: The sockets received by SCM_RIGHTS whose messages have not been handled yet, by inode.
        self._sockets: dict[int, socket.socket] = {}
        self._events = EventQueue()
        self._pending = Trigger()
        self._connected = False
        self._received = False

    @property
    def connected(self) -> bool:
        """True while control is connected and has sent a valid message on this connection."""
        return self._connected and self._received

    def emit(self, message: ToControl) -> None:
        """Queue an event for control, or drop the event while control is not connected."""
        if not self._connected:
            return
        if not self._events.put(message):
            log.debug("message for control dropped", extra=kv(reason="backlog full"))
        self._pending.set()

    def take_socket(self, message: OpenStream) -> socket.socket | None:
        """Return the socket that came with a message; None if the kernel did not deliver it."""
        return self._sockets.pop(message.inode, None)

    async def run(self) -> None:
        """Stay connected until cancelled. Back off while control sends no valid message."""
        attempt, backoff = 0, Backoff(RETRY_FIRST_S, RETRY_MAX_S)
        try:
            while True:
                try:
                    stream = await anyio.connect_unix(self._path)
                except OSError as err:
                    pause_s = min(backoff.next_delay(), ABSENT_S)
                    if attempt == _QUIET_ATTEMPTS:
                        log.warning(
                            "cannot connect to control", extra=kv(addr=self._path, err=str(err))
                        )
                else:
                    if await self._connection(stream):
                        attempt = 0
                        backoff.reset()
                    pause_s = backoff.next_delay()
                await anyio.sleep(pause_s)
                attempt += 1
        finally:
            self._connected = False

    async def _connection(self, stream: UNIXSocketStream) -> bool:
        """Serve one connection until it ends; return True if control sent a valid message."""
        self._received = False
        try:
            async with stream:
                await self._serve(stream)
        finally:
            self._connected = False
            while self._sockets:
                self._sockets.popitem()[1].close()
        self.lost.emit()
        log.warning("control link lost; forwarding continues", extra=kv(addr=self._path))
        return self._received

    async def _serve(self, stream: UNIXSocketStream) -> None:
        """Exchange messages until the connection breaks or an invalid message arrives."""
        self._events.clear()  # These events were meant for the previous connection.
        self._connected = True
        try:
            hello = RouterHello(SCHEMA_VERSION, os.getpid(), self.instance)
            await stream.send(encode(hello))
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._write, stream)
                await self._read(stream)
                tasks.cancel_scope.cancel()
        except* OSError, anyio.BrokenResourceError, anyio.ClosedResourceError:
            log.debug("control link broke", extra=kv(addr=self._path))
        except* RemoteProtocolError as group:
            log.error("control link closed", extra=kv(err=str(group.exceptions[0])))

    async def _read(self, stream: UNIXSocketStream) -> None:
        reader = MessageReader()
        while True:
            try:
                data, descriptors = await stream.receive_fds(_READ_LEN, 1)
            except anyio.EndOfStream:
                return
            for fd in descriptors:
                os.set_inheritable(fd, False)
                self._sockets[os.fstat(fd).st_ino] = socket.socket(fileno=fd)
            for body in reader.feed(data):
                self._handle(decode_for_router(body))
                self._received = True

    async def _write(self, stream: UNIXSocketStream) -> None:
        while True:
            while data := b"".join(map(encode, iter(self._events.take, None))):
                await stream.send(data)
            await self._pending.wait()
