"""Follows the events of Docker and podman, with one stream for each socket that has subscribers.

A stream waits for its socket to appear, and reconnects when the daemon is back. Events between two
connections are lost, so a subscriber compares its state with the runtime's at each
:class:`Connected`. Without a subscriber there is no connection, no thread and no timer.

Ref: Docker Engine API, "Monitor events".
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Final

import anyio
import msgspec

from weftnet.base.backoff import Backoff
from weftnet.base.errors import WeftError
from weftnet.base.http_request import HttpConnection, RequestError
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


class _Actor(msgspec.Struct, rename={"ident": "ID", "attributes": "Attributes"}):
    ident: str = ""
    attributes: dict[str, str] | None = None


class _Message(msgspec.Struct, rename="pascal"):
    type: str
    action: str
    actor: _Actor


def _decode(line: bytes) -> Event | None:
    """Return the event in a line of the response; None if the line is something else."""
    try:
        found = msgspec.json.decode(line, type=_Message)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None
    return Event(found.type, found.action, found.actor.ident, found.actor.attributes or {})


async def read_events(socket: Path, receiver: Receiver) -> None:
    """Connect to a runtime, and pass on Connected and then its events until the stream ends.

    Raises:
        StoppedError: a connection would start the daemon.
        RequestError: the connection has failed, or the response is not a stream of events.
    """
    # dockerd sends the response's headers before it subscribes to events. The parameter `since`
    # makes it replay the events in between.
    target = f"/events?since={time.time():.6f}000"
    # The thread waits as long as the stream lasts, so it does not count against the common limit.
    in_thread = partial(run_in_thread, abandon_on_cancel=True, limiter=anyio.CapacityLimiter(1))
    await in_thread(Activation(socket).require_running)
    with closing(HttpConnection(socket)) as connection:
        response = await in_thread(connection.send, "GET", target, {}, "", None)
        if response.status != HTTPStatus.OK:
            raise RequestError(f"HTTP status {response.status}")
        receiver(Connected())
        while line := await in_thread(connection.read_line, response):
            if event := _decode(line):
                receiver(event)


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
        try:
            await read_events(self._socket, self._notify)
        except WeftError as err:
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
