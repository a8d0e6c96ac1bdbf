"""Opens *streams*, the extra TCP connections over which routers send frames where UDP is blocked.

:mod:`weftnet.control.streams.planner` decides which connections need a stream. This module runs the
planner's timer, and dials and accepts the streams. Control passes each socket to the router, and
never sees a frame.
"""

from __future__ import annotations

import logging
import math
import random
import socket
from contextlib import suppress
from typing import Final

import anyio

from weftnet.base.log import kv
from weftnet.base.reconciler import keep_running
from weftnet.base.signals import Signal
from weftnet.base.trigger import Trigger
from weftnet.contract.ipc import OverlayMessage
from weftnet.contract.overlays import HEARTBEAT_ACK, SLEEVE, TCP
from weftnet.control.streams.planner import Link, StreamPlanner
from weftnet.mesh import events
from weftnet.mesh.node import MeshNode, dial_stream
from weftnet.mesh.stream_handshake import ACCEPTED
from weftnet.mesh.transport import error_text

#: Delay between a topology change and the next plan. Changes within this time share one plan, since
#: a plan may search the whole topology.
_TOPOLOGY_PAUSE_S: Final = 0.25

log = logging.getLogger(__name__)


class StreamService:
    """The streams of one node."""

    def __init__(self, node: MeshNode) -> None:
        self.planner = StreamPlanner(node, random.SystemRandom())
        #: Emits the peer, the connection's number and the socket of a new stream, for the router.
        #: The socket is closed after the call.
        self.opened = Signal[[bytes, int, socket.socket]]()
        self.standby_changed = Signal[[frozenset[int]]]()
        self._node = node
        self._rearm = Trigger()
        self._due = 0.0
        node.stream_arrived.connect(self._accept)

    def handle_mesh_event(self, event: events.Event) -> None:
        """Handle an event of the mesh."""
        if self.planner.handle_mesh_event(event):
            self._plan_in(0 if isinstance(event, events.OverlayControl) else _TOPOLOGY_PAUSE_S)

    def handle_router_message(self, message: OverlayMessage) -> None:
        """Handle the router's messages about a stream or a heartbeat, and ignore all others."""
        if message.overlay == TCP:
            self.planner.handle_stream_state(message.conn, message.kind)
            self._plan_in(0)
        elif (message.overlay, message.kind) == (SLEEVE, HEARTBEAT_ACK):
            self.planner.handle_heartbeat(message.conn)

    def set_router(self, *, is_ready: bool) -> None:
        """Record whether a router is connected and ready."""
        self.planner.has_router = is_ready
        self._plan_in(0)

    async def run(self) -> None:
        """Make plans and dial streams until cancelled."""
        async with anyio.create_task_group() as tasks:
            self.planner.dial.connect(lambda *both: tasks.start_soon(self._dial, *both))
            await keep_running("plan its TCP streams", self._plan)

    async def _plan(self) -> None:
        self._due = 0.0
        while True:
            if await self._rearm.wait(max(0.0, self._due - self._node.now())):
                continue
            before, self._due = self.planner.standby, math.inf
            # Events during the plan may have set an earlier time, which must not be overwritten.
            self._due = min(self.planner.plan(), self._due)
            if self.planner.standby != before:
                self.standby_changed.emit(self.planner.standby)

    def _plan_in(self, delay_s: float) -> None:
        if (due := self._node.now() + delay_s) < self._due:
            self._due = due
            self._rearm.set()

    async def _dial(self, link: Link, ticket: bytes) -> None:
        try:
            with await dial_stream(link.addr, link.source, ticket) as raw:
                self.opened.emit(link.peer.octets, link.conn, raw)
        except OSError as err:
            extra = kv(peer=link.peer, addr=link.addr, reason=error_text(err))
            log.warning("cannot open a TCP stream for frames", extra=extra)
            self.planner.failed(link)
            self._plan_in(0)

    def _accept(self, ticket: bytes, raw: socket.socket) -> None:
        if (link := self.planner.redeem(ticket)) is not None:
            with suppress(OSError):  # After a failure, the dialer tries again.
                raw.sendall(ACCEPTED)
                self.opened.emit(link.peer.octets, link.conn, raw)
