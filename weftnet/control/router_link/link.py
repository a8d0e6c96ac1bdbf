"""Serves the control link, the Unix socket between the control process and the router process.

This module does the I/O, and :mod:`weftnet.control.router_link.link_core` holds the protocol logic.
One task accepts connections. Each connection has one task that reads and one that writes.

If the router reads slowly, control merges all state changes into one message. Control may also drop
a neighbour's acknowledgement of a probe, which is harmless because the router repeats its probes.
Control disconnects a slow router only if WRITE_QUEUE_LEN messages are queued, and the next one must
not be dropped. That happens if the router sends requests and never reads the responses.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
from collections.abc import Callable, Iterable
from typing import Final

import anyio
import msgspec
from anyio.abc import ByteStream, SocketListener, TaskStatus, UNIXSocketStream

from weftnet.base.log import NICKNAMES, kv
from weftnet.base.signals import Signal
from weftnet.base.trigger import Trigger
from weftnet.contract.ipc import (
    BridgeRepaired,
    Drain,
    FloodUpdate,
    Leaving,
    OpenPath,
    OpenStream,
    OverlayMessage,
    PathMtuChanged,
    PathRefused,
    PathVerdicts,
    RouterReport,
    Snapshot,
    encode,
)
from weftnet.control.router_link.link_core import (
    Action,
    BecameReady,
    Close,
    LinkCore,
    OverlayEvent,
    ReportArrived,
    RouterEvent,
    RouterJoined,
    RouterLost,
    Send,
)

WRITE_QUEUE_LEN: Final = 256
#: Number of queued messages at which control begins to merge state changes.
_SLOW_LEN: Final = 16
#: Maximum number of MAC addresses in the first request for a report.
_MACS_AT_FIRST: Final = 10_000
#: Time limit for the second request, which asks for more MAC addresses.
_LARGE_REPORT_S: Final = 5.0
_CHUNK_BYTES: Final = 256 * 1024

log = logging.getLogger(__name__)


class RouterUnavailableError(Exception):
    """No router is connected, or it did not respond in time."""


class _Connection(msgspec.Struct):
    scope: anyio.CancelScope
    outgoing: list[bytes] = msgspec.field(default_factory=list)
    #: The streams' sockets that wait to be passed to the router. Each is stored under its peer's
    #: name, together with the number of its mesh connection.
    streams: dict[bytes, tuple[int, socket.socket]] = {}
    wake: Trigger = msgspec.field(default_factory=Trigger)


class _Waiter(msgspec.Struct):
    done: anyio.Event = msgspec.field(default_factory=anyio.Event)
    report: RouterReport | None = None


class LinkServer:
    """The server that routers connect to, on one listener. Use it from one event loop."""

    def __init__(
        self,
        snapshot: Snapshot,
        on_readiness: Callable[[bool], None],
        on_event: Callable[[RouterJoined | OverlayEvent], None],
    ) -> None:
        self._core = LinkCore(snapshot)
        _note_nicknames(snapshot)
        self._on_readiness = on_readiness
        self._on_event = on_event
        self._connections: dict[int, _Connection] = {}
        self._waiters: dict[int, _Waiter] = {}
        #: Emits True when a router connects, and False when the link is lost.
        self.router_linked = Signal[[bool]]()
        #: The router is about to stop, and waits for :meth:`send_drain`.
        self.router_leaving = Signal[[]]()

    @property
    def core(self) -> LinkCore:
        """The state of the link and what is known of the router. Callers must not change it."""
        return self._core

    async def serve(
        self,
        listener: SocketListener,
        *,
        task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED,
    ) -> None:
        """Accept routers until cancelled; then close the listener and every connection."""
        async with listener:
            task_status.started()
            await listener.serve(self._serve_connection)

    def publish(self, state: Snapshot) -> bool:
        """Make ``state`` the router's new state; return True if that changed anything.

        Raises:
            ValueError: the state belongs to a router with another name.
        """
        before = self._core.snapshot
        if state.peers != before.peers:
            _note_nicknames(state)
        self._run_actions(self._core.replace(state))
        return self._core.snapshot is not before

    def send_overlay(self, message: OverlayMessage) -> None:
        """Send the router a message that a neighbour has sent over TCP."""
        self._run_actions(self._core.send_overlay(message))

    def send_path(self, message: OpenPath | PathRefused) -> bool:
        """Send the router a message about a direct path. Return False if no router supports it."""
        actions = self._core.send_path(message)
        self._run_actions(actions)
        return bool(actions)

    def send_verdicts(self, message: PathVerdicts) -> None:
        """Send the router the decisions about which direct paths stay open."""
        self._run_actions(self._core.send_reliably(message))

    def send_floods(self, message: FloodUpdate) -> None:
        """Send the router an update of the flood limits."""
        self._run_actions(self._core.send_reliably(message))

    def send_drain(self, wait_s: float) -> None:
        """Notify a router that is leaving that it may stop after ``wait_s`` seconds."""
        self._run_actions(self._core.send_drain(Drain(wait_s)))

    def send_stream(self, peer: bytes, conn: int, raw: socket.socket) -> None:
        """Pass a duplicate of a stream's socket to the router, if the router is ready.

        Raises:
            OSError: the process has no free descriptor.
        """
        if (connection := self._connections.get(self._core.ready_session or 0)) is not None:
            if peer in connection.streams:
                connection.streams.pop(peer)[1].close()
            connection.streams[peer] = conn, raw.dup()
            connection.wake.set()

    async def request_report(self, macs_max: int = 10_000, timeout_s: float = 2.0) -> RouterReport:
        """Request the router's report, with at most ``macs_max`` MAC addresses.

        Listing a large FDB can take longer than ``timeout_s``. The first request is therefore
        limited, and a second request with more time fetches the whole list. If the second request
        fails, the report has only some of the addresses.

        Raises:
            RouterUnavailableError: no router is connected, it disconnected, or the request timed
                out.
        """
        report = await self._request_report(min(macs_max, _MACS_AT_FIRST), timeout_s)
        if min(macs_max, report.macs_total) > _MACS_AT_FIRST:
            with contextlib.suppress(RouterUnavailableError):
                return await self._request_report(macs_max, _LARGE_REPORT_S)
        return report

    async def _request_report(self, macs_max: int, timeout_s: float) -> RouterReport:
        ident, actions = self._core.request_report(macs_max)
        if not actions:
            raise RouterUnavailableError("no router is connected")
        waiter = self._waiters[ident] = _Waiter()
        try:
            self._run_actions(actions)
            with anyio.move_on_after(timeout_s):
                await waiter.done.wait()
        finally:
            del self._waiters[ident]
        if waiter.report is None:
            raise RouterUnavailableError("the router disconnected or did not respond in time")
        return waiter.report

    async def _serve_connection(self, stream: ByteStream) -> None:
        session = self._core.open()
        try:
            async with stream, anyio.create_task_group() as tasks:
                connection = self._connections[session] = _Connection(tasks.cancel_scope)
                tasks.start_soon(self._write_all, session, stream, connection)
                await self._read_all(session, stream)
                tasks.cancel_scope.cancel()
        except Exception:  # The router dials again, and gets a new snapshot.
            log.exception("router connection failed")
        finally:
            if (ended := self._connections.pop(session, None)) is not None:
                for _, raw in ended.streams.values():
                    raw.close()
            self._run_actions(self._core.closed(session))

    async def _write_all(self, session: int, stream: ByteStream, connection: _Connection) -> None:
        try:
            while True:
                await connection.wake.wait()
                data = b"".join(connection.outgoing)
                connection.outgoing.clear()
                await stream.send(data)
                while connection.streams:
                    assert isinstance(stream, UNIXSocketStream)
                    peer, (conn, raw) = connection.streams.popitem()
                    with raw:
                        message = OpenStream(peer, conn, os.fstat(raw.fileno()).st_ino)
                        await stream.send_fds(encode(message), [raw.fileno()])
                if not connection.outgoing:
                    self._run_actions(self._core.resume(session))
        except anyio.BrokenResourceError:
            connection.scope.cancel()

    async def _read_all(self, session: int, stream: ByteStream) -> None:
        try:
            while True:
                data = await stream.receive(_CHUNK_BYTES)
                self._run_actions(self._core.receive(session, data))
        except anyio.EndOfStream, anyio.BrokenResourceError:
            return

    def _run_actions(self, actions: Iterable[Action]) -> None:
        for action in actions:
            match action:
                case Send():
                    self._send(action)
                case Close(session, reason, fault):
                    self._close(session, reason, fault)
                case BecameReady(pid, ready):
                    log.info(
                        "router ready",
                        extra=kv(
                            pid=pid,
                            bridge=ready.bridge,
                            interface=ready.interface,
                            port=ready.udp_port,
                            mtu=ready.mtu,
                        ),
                    )
                    self._on_readiness(True)
                case RouterJoined() | OverlayEvent() | Leaving():
                    self._notify(action)
                case RouterLost(pid, was_ready):
                    self._lost(pid, was_ready)
                case ReportArrived(report):
                    waiter = self._waiters.get(report.id)
                    if waiter is not None:
                        waiter.report = report
                        waiter.done.set()
                case RouterEvent(event):
                    _log_event(event)

    def _notify(self, event: RouterJoined | OverlayEvent | Leaving) -> None:
        if isinstance(event, Leaving):
            self.router_leaving.emit()
        else:
            self._on_event(event)
        if isinstance(event, RouterJoined):
            self.router_linked.emit(True)

    def _send(self, message: Send) -> None:
        connection = self._connections.get(message.session)
        if connection is None:
            return
        if len(connection.outgoing) < WRITE_QUEUE_LEN:
            connection.outgoing.append(message.data)
            connection.wake.set()
            if len(connection.outgoing) >= _SLOW_LEN:
                self._core.pause(message.session)
        elif not message.may_drop:
            self._close(message.session, "does not read what it is sent", True)

    def _close(self, session: int, reason: str, fault: bool) -> None:
        level = logging.ERROR if fault else logging.WARNING
        log.log(level, "router connection closed", extra=kv(reason=reason))
        connection = self._connections.get(session)
        if connection is not None:
            connection.scope.cancel()

    def _lost(self, pid: int, was_ready: bool) -> None:
        if was_ready:
            log.warning("router gone", extra=kv(pid=pid))
        self._on_readiness(False)
        self.router_linked.emit(False)
        for waiter in self._waiters.values():
            waiter.done.set()


def _note_nicknames(state: Snapshot) -> None:
    NICKNAMES.update({peer.name: peer.nick for peer in state.peers})


def _log_event(event: BridgeRepaired | PathMtuChanged) -> None:
    if isinstance(event, BridgeRepaired):
        log.warning("bridge repaired", extra=kv(reason=event.what, repairs=event.repairs))
    else:
        log.info(
            "path MTU changed",
            extra=kv(peer=event.peer.hex(":"), mtu=event.mtu, pmtu_bytes=event.pmtu_bytes),
        )
