"""Manages the TCP streams that replace UDP for neighbours whose UDP is blocked.

A *stream* is a second TCP connection to a neighbour, on which the sleeve's datagrams are sent.
This module also probes UDP meanwhile, and ends the stream as soon as it is no longer needed.

    sending ──UDP works both ways──▶ leaving ───┐
       ├──────another route exists─▶ retiring ──┴──frames in flight have arrived──▶ closed
       └──────an error, or silence──▶ lost

Control opens a stream and passes the socket to the router. From then on the stream belongs to the
neighbour, not to one mesh connection, so frames keep flowing while the control process at either
end restarts. But if the new mesh connection has other IP addresses than the old one, a route must
have changed, and the stream is closed.

Ref: docs/protocol/paths.md#frames-over-tcp.
"""

from __future__ import annotations

import enum
import logging
import math
import os
import socket
import time
from collections.abc import Callable
from typing import Final, Protocol

import anyio
import msgspec

from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.timers import TimerTask, last_tick
from weftnet.contract.ipc import ConnectionSpec, OverlayMessage, ToControl
from weftnet.contract.overlays import (
    STREAM_CLOSED,
    STREAM_LEAVE,
    STREAM_LOST,
    STREAM_OPEN,
    STREAM_RETIRE,
    TCP,
)
from weftnet.native.datapath import Datapath
from weftnet.native.streams import StreamTable
from weftnet.router.peer_table import PeerTable

#: Interval at which the dialer probes UDP with a heartbeat.
PROBE_S: Final = 2.0
#: UDP counts as working again when this many probes in a row get a response.
PROBES: Final = 3
#: Time for which a leaving or retiring stream stays open, so that frames in flight can arrive.
LINGER_S: Final = 4.0
#: A stream counts as lost when the neighbour has not responded on it for this long.
STALLED_S: Final = 10.0

log = logging.getLogger(__name__)


class Phase(enum.Enum):
    """The state of an open stream. See the diagram at the top of this module."""

    SENDING = enum.auto()
    LEAVING = enum.auto()
    RETIRING = enum.auto()


class Forwarders(Protocol):
    """The methods of ``SleeveConnections`` that streams call."""

    def use_stream(self, name: bytes, now: float, *, on: bool) -> None:
        """Move a neighbour's datagrams to its TCP stream (``on``), or back to UDP."""

    def withdraw(self, name: bytes) -> None:
        """Take a connection out of the routes, because its stream is about to close."""

    def probe_udp(self, name: bytes, now: float) -> None:
        """Send a heartbeat over UDP, if the neighbour's address is known."""

    def responds(self, name: bytes) -> bool:
        """Return whether a neighbour responds to echo requests."""


class _Stream(msgspec.Struct):
    """An open stream to the IP address ``addr``. ``index`` is the neighbour's forwarder index.

    ``ends`` are our address and the neighbour's address on the mesh connection.
    """

    conn: int
    ends: tuple[str, str]
    index: int
    addr: str
    responded_at: float
    due: float = math.inf
    phase: Phase = Phase.SENDING
    #: Number of UDP probes in a row that got a response.
    responses: int = 0
    #: The last UDP probe has no response yet.
    awaits_response: bool = False


class Streams:
    """The streams of a router, by neighbour."""

    def __init__(
        self,
        datapath: Datapath,
        table: PeerTable,
        forwarders: Forwarders,
        emit: Callable[[ToControl], None],
    ) -> None:
        self._native = StreamTable(datapath)
        self._table = table
        self._forwarders = forwarders
        self._emit = emit
        self._streams: dict[bytes, _Stream] = {}
        self._timers = TimerTask(self.timeout, "probe UDP beside its TCP streams")

    def __contains__(self, name: bytes) -> bool:
        return name in self._streams

    async def run(self) -> None:
        """Probe UDP and watch for errors until cancelled."""
        ended = os.eventfd(1, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._native.watch(ended)
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._timers.run)
                while True:
                    await anyio.wait_readable(ended)
                    os.eventfd_read(ended)
                    self.check_errors(time.monotonic())
        finally:
            self._native.watch(None)
            os.close(ended)

    def close(self) -> None:
        """Close all streams at a handover, so that the neighbours replace them at once."""
        while self._streams:
            self._native.close(self._streams.popitem()[1].index)

    # --- from control ----------------------------------------------------------------------------

    def open(self, name: bytes, conn: int, sock: socket.socket, now: float) -> None:
        """Adopt a socket as the stream of a connection. Close the socket if it cannot be used."""
        with sock:
            neighbour = self._table.neighbour(name)
            if neighbour is None or neighbour.connection.conn != conn:
                return
            try:
                addr = sock.getpeername()[0]
            except OSError:
                return  # The neighbour has already closed the stream.
            index = neighbour.forwarder
            if not self._allows(neighbour.connection, addr) or not self._native.open(index, sock):
                log.warning("TCP stream refused", extra=kv(peer=PeerName(name), addr=addr))
                return
        log.warning("UDP is silent; frames go over TCP", extra=kv(peer=PeerName(name), addr=addr))
        self._begin(name, _Stream(conn, _ends(neighbour.connection), index, addr, now), now)

    def update(self, now: float, *, is_snapshot: bool) -> None:
        """Move each stream to its neighbour's new connection, or close it, after a table change.

        With ``is_snapshot``, also report all streams again, since control may have missed events.
        """
        for name, stream in list(self._streams.items()):
            neighbour = self._table.neighbour(name)
            if neighbour is not None and neighbour.connection.conn == stream.conn:
                continue
            if (
                neighbour is not None
                and stream.phase is Phase.SENDING
                and self._allows(neighbour.connection, stream.addr)
                and not self._native.error(stream.index)
                and not _has_moved(stream.ends, _ends(neighbour.connection))
            ):
                conn, ends = neighbour.connection.conn, _ends(neighbour.connection)
                self._begin(name, _Stream(conn, ends, stream.index, stream.addr, now), now)
            else:
                self._native.close(self._streams.pop(name).index)
        for name, connection in self._table.applied.connections.items() if is_snapshot else ():
            if connection.streams:
                self._report(name, connection.conn)

    def control(self, name: bytes, kind: int, now: float) -> None:
        """Handle a control message of a neighbour's current connection: *leave* or *retire*."""
        stream = self._streams.get(name)
        if stream is None or stream.phase is not Phase.SENDING:
            return
        if kind == STREAM_LEAVE:
            log.info("UDP works again; frames leave TCP", extra=kv(peer=PeerName(name)))
            stream.phase = Phase.LEAVING
            # Switch the forwarder to UDP's MTU before any frame is sent over UDP.
            self._forwarders.use_stream(name, now, on=False)
            self._native.use(stream.index, sends=False)
        elif kind == STREAM_RETIRE:
            log.info("another route exists; frames leave TCP", extra=kv(peer=PeerName(name)))
            stream.phase = Phase.RETIRING
            self._forwarders.withdraw(name)
        else:
            return
        self._report(name, stream.conn)
        self._schedule(name, stream, now + LINGER_S)

    # --- from the data path, and time ------------------------------------------------------------

    def udp_heartbeat(self, name: bytes, now: float) -> None:
        """Handle a valid heartbeat over UDP. The acceptor responds, and the dialer counts it."""
        stream = self._streams.get(name)
        if stream is None or stream.phase is not Phase.SENDING:
            return
        if not self._table.applied.connections[name].outbound:
            self._forwarders.probe_udp(name, now)
        elif stream.awaits_response:
            stream.awaits_response = False
            stream.responses += 1
            if stream.responses == PROBES:
                self._emit(OverlayMessage(name, stream.conn, STREAM_LEAVE))
                self.control(name, STREAM_LEAVE, now)

    def check_errors(self, now: float) -> None:
        """Close the streams on which the C data path has had an error."""
        for name, stream in list(self._streams.items()):
            if code := self._native.error(stream.index):
                self._close(name, os.strerror(code).lower(), now)

    def timeout(self, name: bytes, now: float) -> None:
        """Probe UDP, or close the stream, if the neighbour's timer is due."""
        if (stream := self._streams.get(name)) is None:
            return
        if self._forwarders.responds(name):
            stream.responded_at = now
        if now < stream.due:
            self._schedule(name, stream, stream.due)
        elif stream.phase is not Phase.SENDING or now >= stream.responded_at + STALLED_S:
            self._close(name, "the neighbour does not respond", now)
        else:
            if self._table.applied.connections[name].outbound:
                if stream.awaits_response:
                    stream.responses = 0
                stream.awaits_response = True
                self._forwarders.probe_udp(name, now)
            self._schedule(name, stream, last_tick(now + PROBE_S, PROBE_S / 2))

    # --- inside ----------------------------------------------------------------------------------

    def _allows(self, connection: ConnectionSpec, addr: str) -> bool:
        has_key = connection.peer not in self._table.keys_refused
        return connection.streams and has_key and connection.trusts(addr)

    def _begin(self, name: bytes, stream: _Stream, now: float) -> None:
        self._streams[name] = stream
        self._native.use(stream.index, sends=True)
        self._report(name, stream.conn)
        self._forwarders.use_stream(name, now, on=True)
        self._schedule(name, stream, now + PROBE_S)

    def _close(self, name: bytes, reason: str, now: float) -> None:
        stream = self._streams.pop(name)
        self._native.close(stream.index)
        if stream.phase is not Phase.LEAVING:
            self._forwarders.use_stream(name, now, on=False)
        if stream.phase is Phase.SENDING:
            log.warning("TCP stream lost", extra=kv(peer=PeerName(name), reason=reason))
            self._report(name, stream.conn)

    def _schedule(self, name: bytes, stream: _Stream, due: float) -> None:
        stream.due = due
        self._timers.set_by(name, due)

    def _report(self, name: bytes, conn: int) -> None:
        state = STREAM_LOST
        if (stream := self._streams.get(name)) is not None:
            state = STREAM_OPEN if stream.phase is Phase.SENDING else STREAM_CLOSED
        self._emit(OverlayMessage(name, conn, state, overlay=TCP))


def _ends(connection: ConnectionSpec) -> tuple[str, str]:
    return connection.source, connection.remote


def _has_moved(before: tuple[str, str], after: tuple[str, str]) -> bool:
    return any(old and new and old != new for old, new in zip(before, after, strict=True))
