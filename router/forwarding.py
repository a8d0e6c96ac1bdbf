"""The running data path: pipelines, and the reader and the threads that fill them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import anyio
from anyio.abc import TaskGroup

from weftnet.base.errors import CaptureError, LocalProtocolError
from weftnet.native.datapath import Datapath
from weftnet.router.datapath_events import DatapathEvents
from weftnet.router.fast_path.fast_path import FastPath
from weftnet.router.moved_macs import follow_moves
from weftnet.router.pipeline.direct_path import DirectPath
from weftnet.router.pipeline.intake import CaptureIntake, DatagramIntake, UpcallIntake
from weftnet.router.pipeline.packet_log import PacketLog
from weftnet.router.pipeline.pipeline import build_egress, build_ingress
from weftnet.router.pipeline.reader import Reader
from weftnet.router.pipeline.socket_repair import SocketRepair
from weftnet.router.pipeline.stages import Box, PortHolder
from weftnet.router.pipeline.udp import SleeveSocket
from weftnet.router.settings import NO_THREADS


class Forwarding:
    """The pipelines between the bridge's port and the sleeve sockets.

    ``loops`` is the setting ``--loops``. ``on_capture_error`` gets the errors of the port.
    """

    def __init__(
        self,
        datapath: Datapath,
        holder: PortHolder,
        udp: SleeveSocket,
        box: Box,
        events: DatapathEvents,
        fast: FastPath,
        packets: PacketLog | None,
        loops: str,
        on_capture_error: Callable[[CaptureError], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._scope = anyio.CancelScope()
        self._failure: str | None = None
        self._sockets = SocketRepair(datapath, udp, self._follow_sockets)
        parts = (datapath, holder, udp, box, events.handle, packets)
        capture = CaptureIntake(datapath, holder, build_egress(*parts), on_capture_error)
        datagrams = DatagramIntake(datapath, udp, build_ingress(*parts), self._sockets.failed)
        self._intakes: list[CaptureIntake | DatagramIntake | UpcallIntake] = [capture, datagrams]
        if (maps := fast.kernel.maps) is not None:
            fd = fast.kernel.upcall_fd
            self._intakes.append(
                UpcallIntake(datapath, maps, fd, build_ingress(*parts), fast.heard)
            )
        self._follow_moves = partial(follow_moves, datapath, capture.pipeline)
        self._reader = Reader(self._intakes)
        self._direct_path: DirectPath | None = None
        if loops != NO_THREADS and packets is None:  # only the channels can log each frame
            self._direct_path = DirectPath(
                datapath, holder, udp, capture, datagrams, self._reader, loops
            )

    def start(self, tasks: TaskGroup) -> None:
        """Begin to forward. A failure cancels ``tasks``; then call :meth:`check`."""
        # a reader that failed once fails every time: a restart is better than a silent stop
        self._scope = tasks.cancel_scope
        self._loop.set_exception_handler(self._callback_failed)
        tasks.start_soon(self._sockets.run)
        tasks.start_soon(self._follow_moves)
        for intake in self._intakes:
            tasks.start_soon(intake.pipeline.serve)
        self._reader.start()
        if self._direct_path is not None:
            self._direct_path.start()

    def stop(self) -> None:
        """Stop reading. Afterwards no thread sends any more."""
        if self._direct_path is not None:
            self._direct_path.stop()
        self._reader.stop()

    def follow_port(self) -> None:
        """Read from the present port, which may have been replaced or repaired."""
        self._reader.rewatch()
        if self._direct_path is not None:
            self._direct_path.follow_port()

    def _follow_sockets(self) -> None:
        self._reader.rewatch()
        if self._direct_path is not None:
            self._direct_path.restart()

    def check(self) -> None:
        """Raise LocalProtocolError if the data path has failed."""
        if self._failure is not None:
            raise LocalProtocolError(f"the data path failed: {self._failure}")

    def _callback_failed(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        loop.default_exception_handler(context)
        if self._failure is None:
            self._failure = str(context.get("exception") or context.get("message"))
            self._scope.cancel()
