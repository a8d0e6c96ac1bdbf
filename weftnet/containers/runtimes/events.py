"""Follows the events of Docker and podman, with one stream for each socket that has subscribers.

A stream waits for its socket to appear, and reconnects when the daemon is back. Events between two
connections are lost, so a subscriber compares its state with the runtime's at each
:class:`Connected`. Without a subscriber there is no connection and no timer.

Ref: Docker Engine API, "Monitor events".
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable
from contextlib import closing
from http import HTTPStatus
from pathlib import Path
from typing import Final

import anyio
import httptools
import msgspec
from anyio.abc import SocketStream

from weftnet.base.backoff import Backoff
from weftnet.base.errors import WeftError
from weftnet.base.log import kv
from weftnet.base.reconciler import keep_running
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Trigger
from weftnet.containers.runtimes.api_client import SETTLE_S, Activation
from weftnet.containers.runtimes.path_watch import PathWatch

log = logging.getLogger(__name__)

#: First and longest delay between attempts to connect to an existing socket. The delay ends at
#: once if the socket is created anew.
_RETRY_FIRST_S: Final = 0.02
_RETRY_MAX_S: Final = 30.0
#: A stream that has lasted this long counts as a success for the back-off.
_STABLE_S: Final = 1.0
#: Maximum length of an event. It is large because an event includes all labels of its container.
EVENT_LEN_MAX: Final = 1 << 20


class Event(msgspec.Struct, frozen=True):
    """An event of a runtime.

    ``type`` is, for example, "container" or "network", and ``action`` is "start" or "connect".
    ``actor`` is the id of the container or network. ``attributes`` has the actor's ``name``. It
    also has a container's labels, or the ``container`` that was connected to a network.
    """

    type: str
    action: str
    actor: str
    attributes: dict[str, str] = {}


class Connected(msgspec.Struct, frozen=True):
    """The runtime serves requests, and no event is missed from now on."""


class Disconnected(msgspec.Struct, frozen=True):
    """The stream has ended, usually with its daemon."""


Notice = Event | Connected | Disconnected
#: A subscriber. It is called in the event loop, and must neither block nor raise.
Receiver = Callable[[Notice], object]


class StreamError(WeftError):
    """A response that is not a stream of events."""


class _Actor(msgspec.Struct, rename={"ident": "ID", "attributes": "Attributes"}):
    ident: str = ""
    attributes: dict[str, str] | None = None


class _Message(msgspec.Struct, rename="pascal"):
    type: str
    action: str
    actor: _Actor


class EventDecoder:
    """Decodes the response to ``GET /events`` into notices. Sans-IO.

    Lines that are not events are skipped. ``ended`` is true after the last byte of the response.
    """

    def __init__(self) -> None:
        self.ended = False
        self._parser = httptools.HttpResponseParser(self)
        self._line = b""
        self._notices: list[Notice] = []

    def feed(self, data: bytes) -> list[Notice]:
        """Return the notices that ``data`` completes.

        Raises:
            StreamError: the response is not HTTP or reports an error, or an event is too long.
        """
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as err:
            cause = err.__context__
            reason = str(cause) if isinstance(cause, StreamError) else "the response is not HTTP"
            raise StreamError(reason) from err
        notices, self._notices = self._notices, []
        return notices

    def on_headers_complete(self) -> None:
        """Check the status; called by the parser."""
        if (status := self._parser.get_status_code()) != HTTPStatus.OK:
            raise StreamError(f"HTTP status {status}")
        self._notices.append(Connected())

    def on_body(self, data: bytes) -> None:
        """Decode the complete lines; called by the parser."""
        *lines, self._line = (self._line + data).split(b"\n")
        if len(self._line) > EVENT_LEN_MAX:
            raise StreamError("an event is too long")
        for line in lines:
            try:
                found = msgspec.json.decode(line, type=_Message)
            except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
                continue
            actor = found.actor
            self._notices.append(
                Event(found.type, found.action, actor.ident, actor.attributes or {})
            )

    def on_message_complete(self) -> None:
        """Note the end; called by the parser."""
        self.ended = True


async def open_stream(socket: Path) -> SocketStream:
    """Open a connection for a runtime's events. Raises StoppedError or OSError."""
    await run_in_thread(Activation(socket).require_running, abandon_on_cancel=True)
    return await anyio.connect_unix(socket)


class _Stream:
    """The subscribers of one socket, and the task that follows it until ``scope`` is cancelled."""

    def __init__(self, socket: Path) -> None:
        self.receivers: list[Receiver] = []
        self.scope: anyio.CancelScope | None = None
        self.connected = False
        self._socket = socket

    async def run(self, scope: anyio.CancelScope) -> None:
        with scope:
            await keep_running(f"follow the events of {self._socket}", self._reconnect)

    async def _reconnect(self) -> None:
        backoff = Backoff(_RETRY_FIRST_S, _RETRY_MAX_S)
        activation = Activation(self._socket)
        with closing(PathWatch()) as watch:
            while True:
                watch.watch([self._socket, *activation.paths])
                delay_s = None
                if os.access(self._socket, os.F_OK) and not activation.is_dormant():
                    began = anyio.current_time()
                    await self._follow()
                    if anyio.current_time() - began > _STABLE_S:
                        backoff.reset()
                    # Give systemd time to notice that the daemon has ended.
                    if activation.has_socket_unit():
                        await anyio.sleep(SETTLE_S)
                    delay_s = backoff.next_delay()
                with anyio.move_on_after(delay_s):
                    await watch.wait()
                    backoff.reset()

    async def _follow(self) -> None:
        """Connect, and pass on the events until the stream ends."""
        # dockerd sends the response's headers before it subscribes to events. The parameter
        # `since` makes it replay the events in between.
        head = f"GET /events?since={time.time():.6f}000 HTTP/1.1\r\nHost: localhost\r\n\r\n"
        decoder = EventDecoder()
        try:
            async with await open_stream(self._socket) as stream:
                await stream.send(head.encode())
                while not decoder.ended:
                    for notice in decoder.feed(await stream.receive()):
                        self._notify(notice)
        except (OSError, anyio.EndOfStream, anyio.BrokenResourceError, WeftError) as err:
            log.debug("no events from a runtime", extra=kv(addr=self._socket, err=repr(err)))
        if self.connected:
            self._notify(Disconnected())

    def _notify(self, notice: Notice) -> None:
        self.connected = not isinstance(notice, Disconnected)
        for receiver in tuple(self.receivers):
            receiver(notice)


class RuntimeEvents:
    """The streams of all sockets. :meth:`run` follows those that have subscribers."""

    def __init__(self) -> None:
        self._streams: dict[Path, _Stream] = {}
        self._subscribed = Trigger()

    def subscribe(self, socket: Path, receiver: Receiver) -> None:
        """Call ``receiver`` with each notice; at once with Connected if the stream is open."""
        stream = self._streams.setdefault(socket, _Stream(socket))
        stream.receivers.append(receiver)
        self._subscribed.set()
        if stream.connected:
            receiver(Connected())

    def unsubscribe(self, socket: Path, receiver: Receiver) -> None:
        """End a subscription. Close the stream if it has no other subscriber."""
        stream = self._streams[socket]
        stream.receivers.remove(receiver)
        if not stream.receivers:
            del self._streams[socket]
            if stream.scope is not None:
                stream.scope.cancel()

    async def run(self) -> None:
        """Follow the sockets until cancelled."""
        async with anyio.create_task_group() as group:
            while True:
                for stream in self._streams.values():
                    if stream.scope is None:
                        stream.scope = anyio.CancelScope()
                        group.start_soon(stream.run, stream.scope)
                await self._subscribed.wait()
