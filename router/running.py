"""The parts of the router that exist only once its bridge port is open.

:class:`Running` starts and stops the pipelines or the worker threads, the fast path, the flow cache
and the repair of the bridge. :mod:`weftnet.router.daemon` builds it.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, Final

import anyio
import msgspec
from anyio.abc import TaskGroup

from weftnet.base.backoff import Backoff
from weftnet.base.errors import CaptureError, LocalProtocolError
from weftnet.base.late import Late
from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.sdnotify import Notifier
from weftnet.base.threads import run_in_thread
from weftnet.capture.bridge import BridgeLayout, ensure_bridge
from weftnet.capture.device import FramePort
from weftnet.contract.ipc import BridgeRepaired, RouterReady, ToControl
from weftnet.contract.overlays import FAST_RETRY_S
from weftnet.linux.cpus import usable_cpus
from weftnet.native import lib
from weftnet.native.datapath import Datapath
from weftnet.native.streams import StreamTable
from weftnet.options.node import NO_THREADS, WORKERS_MAX, RouterOptions
from weftnet.router.bridge_repair import BridgeRepair
from weftnet.router.datapath_events import DatapathEvents
from weftnet.router.fast_path.fast_path import FastPath, FastPathRef, NoFastPath
from weftnet.router.flow_cache.cache import FlowCache
from weftnet.router.pipeline.packet_log import PacketLog
from weftnet.router.pipeline.pipeline import Pipeline, build_egress, build_ingress
from weftnet.router.pipeline.reader import Reader
from weftnet.router.pipeline.socket_repair import SocketRepair
from weftnet.router.pipeline.sources import CaptureSource, DatagramSource, UpcallSource
from weftnet.router.pipeline.stages import Box, DatagramReceiver, PortRef
from weftnet.router.pipeline.udp import SleeveSocket
from weftnet.router.pipeline.workers import Workers

log = logging.getLogger(__name__)

OpenFastPath = Callable[[BridgeLayout], Awaitable[None]]
#: Time to wait before a MAC address counts as moved to this host. If a copy of its first frame
#: arrives from the overlay meanwhile, there is a loop, and the address has not moved.
COPY_WAIT_S: Final = 0.2


async def announce_moves(datapath: Datapath, egress: Pipeline) -> None:
    """Send the first frame of each container that has moved here, until cancelled.

    The data path holds such a frame back for COPY_WAIT_S. Other routers learn of the move from it.
    """
    kept = os.eventfd(0)
    lib.wn_moves_watch(datapath.c, kept)
    try:
        while True:
            await anyio.wait_readable(kept)
            batch, taken_s = egress.pool.take(), int(time.monotonic())
            if batch is None:  # All batches are waiting for the full socket.
                await anyio.sleep(COPY_WAIT_S)
                continue
            os.eventfd_read(kept)
            lib.wn_moves_take(datapath.c, batch.c)
            await anyio.sleep(COPY_WAIT_S)
            lib.wn_moves_confirm(datapath.c, batch.c, taken_s, int(time.monotonic()))
            egress.entry.send(batch)
    finally:
        lib.wn_moves_watch(datapath.c, -1)
        os.close(kept)


def _worker_limit(settings: RouterOptions) -> int:
    fixed = {"one": 1, "two": 2}.get(settings.loops, settings.workers)
    return fixed or min(usable_cpus(), WORKERS_MAX)


class Running:
    """A router whose bridge port is open. :meth:`close` closes ``port`` and the fast path."""

    def __init__(
        self,
        settings: RouterOptions,
        *,
        layout: BridgeLayout,
        port: FramePort,
        fast: FastPathRef,
        flow_cache: FlowCache,
        datapath: Datapath,
        udp: SleeveSocket,
        box: Box,
        events: DatapathEvents,
        packets: PacketLog | None,
        emit: Callable[[ToControl], None],
    ) -> None:
        self._settings = settings
        self._fast = fast
        self._datapath = datapath
        self._udp = udp
        self._emit = emit
        self.flow_cache = flow_cache
        self._port_ref = port_ref = PortRef(port)
        self._sockets = SocketRepair(datapath, udp, self._sockets_reopened)
        self.bridge = BridgeRepair(
            layout,
            port_ref,
            settings.buffer_bytes,
            self._repaired,
            self._port_checked,
            self._check_more,
        )
        parts = (datapath, port_ref, udp, box, events.handle, packets)
        self._egress = build_egress(*parts)
        self._workers: Workers | None = None
        self._worker_starts = Reconciler("forward with worker threads", self._start_workers)
        if settings.loops != NO_THREADS and packets is None:  # Only the pipeline can log frames.
            self._workers = Workers(
                datapath,
                port_ref,
                udp,
                limit=partial(_worker_limit, settings),
                queue_bytes=settings.buffer_bytes,
                on_events=events.handle,
                on_port_error=self._capture_failed,
                on_socket_error=self._sockets.failed,
                request_check=self.bridge.request_check,
                on_no_threads=self._read_by_pipeline,
            )
        self._events = events
        self._build_ingress = partial(build_ingress, *parts)
        #: ``_reader`` reads the bridge port and the sockets while no workers run. ``_upcalls``
        #: reads the fast path's upcall TAP.
        self._reader, self._upcalls = Reader(()), Reader(())
        self._has_sources = False
        self._tasks = Late[TaskGroup]("the task group of forwarding()")

    @property
    def port(self) -> FramePort:
        """The bridge port in use."""
        return self._port_ref.port

    @property
    def taps(self) -> list[int]:
        """The TAP descriptors for a handover: the bridge port, then the upcall TAP if any."""
        fast = self._fast.current
        upcalls = [fast.kernel.upcall_fd] if isinstance(fast, FastPath) else []
        return [self.port.fileno(), *upcalls]

    @asynccontextmanager
    async def forwarding(self, reopen: OpenFastPath | None) -> AsyncIterator[None]:
        """Forward frames while the ``with`` block runs. After the block, no thread sends any more.

        If there is no fast path, ``reopen`` is called from time to time to try to open it. Pass
        None if the fast path is turned off.

        Raises:
            LocalProtocolError: a callback of the event loop failed.
        """
        failures: list[str] = []

        def callback_failed(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
            # A reader that has failed once would fail every time. End the process, so that it is
            # restarted instead of silently forwarding nothing.
            loop.default_exception_handler(context)
            failures.append(str(context.get("exception") or context.get("message")))
            tasks.cancel_scope.cancel()

        async with AsyncExitStack() as stack:
            if self._workers is not None:  # They keep forwarding while the tasks end.
                stack.callback(self._workers.stop)
            tasks = await stack.enter_async_context(anyio.create_task_group())
            asyncio.get_running_loop().set_exception_handler(callback_failed)
            self._tasks.set(tasks)
            try:
                tasks.start_soon(self._sockets.run)
                moves = partial(announce_moves, self._datapath, self._egress)
                tasks.start_soon(keep_running, "announce moved containers", moves)
                tasks.start_soon(self._egress.serve)
                self._upcalls.start()
                if self._workers is None:
                    self._read_by_pipeline()
                else:
                    self._workers.try_start()
                    tasks.start_soon(self._worker_starts.run)
                tasks.start_soon(self.bridge.run)
                if isinstance(fast := self._fast.current, FastPath):
                    self._start_fast_path(fast, tasks)
                else:
                    log.info(
                        "no fast path; the router forwards all frames",
                        extra=kv(reason=fast.reason),
                    )
                    if reopen is not None:
                        retry = partial(self._retry_fast_path, reopen, tasks)
                        tasks.start_soon(keep_running, "open the fast path", retry)
                tasks.start_soon(keep_running, "cache flows", self.flow_cache.run)
                yield
                tasks.cancel_scope.cancel()
            finally:
                self._reader.stop()
                self._upcalls.stop()
        if failures:
            raise LocalProtocolError(f"the data path failed: {failures[0]}")

    def _read_by_pipeline(self) -> None:
        """Read the bridge port and the sockets with the pipelines, until workers can be started."""
        datapath = self._datapath
        if not self._has_sources:
            self._has_sources = True
            self._reader.add(
                CaptureSource(datapath, self._port_ref, self._egress, self._capture_failed)
            )
            receivers: list[DatagramReceiver] = [
                *self._udp.receivers.values(),
                StreamTable(datapath),
            ]
            for receiver in receivers:
                ingress = self._build_ingress()
                self._tasks.get().start_soon(ingress.serve)
                self._reader.add(DatagramSource(datapath, receiver, ingress, self._sockets.failed))
        self._reader.start()
        self._worker_starts.request()

    async def _start_workers(self) -> None:
        assert self._workers is not None
        self._workers.start()
        self._reader.stop()

    def _start_fast_path(self, fast: FastPath, tasks: TaskGroup) -> None:
        maps, fd = fast.kernel.maps, fast.kernel.upcall_fd
        heartbeat = partial(self._events.handle_vxlan_heartbeat, fast)
        upcalls = UpcallSource(self._datapath, maps, fd, self._build_ingress(), heartbeat)
        tasks.start_soon(upcalls.pipeline.serve)
        self._upcalls.add(upcalls)
        fast.start()
        tasks.start_soon(fast.run)

    async def _retry_fast_path(self, reopen: OpenFastPath, tasks: TaskGroup) -> None:
        """Retry until the fast path opens, for example once another program has freed its port."""
        backoff = Backoff(*FAST_RETRY_S)
        while isinstance(fast := self._fast.current, NoFastPath):
            await anyio.sleep(backoff.next_delay())
            if fast.should_retry:
                # Do not cancel here. Whatever is opened must be stored, so that close() finds it.
                with anyio.CancelScope(shield=True):
                    await reopen(self.bridge.layout)
        self._start_fast_path(fast, tasks)
        log.info("the fast path has become available")

    async def close(self, *, to_successor: bool) -> None:
        """Close the flow cache and the TAP queues.

        Also close the fast path and the bridge port, unless a successor has taken them over.
        """
        await run_in_thread(partial(self.flow_cache.close, to_successor=to_successor))
        if self._workers is not None:
            await run_in_thread(partial(self._workers.close, to_successor=to_successor))
        if not to_successor:
            await run_in_thread(self._fast.current.close)
            self.port.close()

    def set_bridge_mac(self, mac: str) -> None:
        """Set the bridge's MAC address, if it differs from the current address."""
        if mac != self.bridge.layout.mac:
            self.bridge.layout = msgspec.structs.replace(self.bridge.layout, mac=mac)
            self.bridge.request_check()

    async def set_mtu(self, mtu: int) -> None:
        """Change the bridge's MTU. Control then changes the MTU of the containers.

        Raises:
            PlatformError: the kernel refused.
        """
        if mtu == self.bridge.layout.mtu:
            return
        self.bridge.layout = layout = msgspec.structs.replace(self.bridge.layout, mtu=mtu)
        port_mtu = min(mtu, layout.port_mtu)
        self._datapath.set_port_mtu(port_mtu)
        if isinstance(fast := self._fast.current, FastPath):
            fast.kernel.port_mtu = port_mtu
            fast.kernel.run_programs()
        try:  # The bridge comes first, since no container gets a larger MTU than the bridge has.
            await run_in_thread(ensure_bridge, layout)
        finally:
            self.announce()

    def announce(self) -> None:
        """Notify control and systemd that the router forwards."""
        layout = self.bridge.layout
        caches = not self._settings.no_flow_cache
        self._emit(RouterReady(layout.bridge, layout.port, self._udp.port, layout.mtu, caches))
        log.info(
            "forwarding",
            extra=kv(
                bridge=layout.bridge,
                mtu=layout.mtu,
                capture=layout.capture,
                loops=self._settings.loops,
            ),
        )
        Notifier().ready("forwarding")

    def _repaired(self, what: str, repairs: int) -> None:
        self._emit(BridgeRepaired(what, repairs))

    def _capture_failed(self, err: CaptureError) -> None:
        log.warning("capture stopped", extra=kv(err=str(err)))
        self.bridge.request_check()

    def _check_more(self) -> list[str]:
        if self._workers is not None:
            self._workers.check()
        fast = self._fast.current
        return fast.kernel.repair() if isinstance(fast, FastPath) else []

    def _port_checked(self) -> None:
        self._reader.rewatch()
        self._upcalls.rewatch()
        if self._workers is not None:
            self._workers.follow_check()

    def _sockets_reopened(self) -> None:
        self._reader.rewatch()
        if self._workers is not None:
            self._workers.restart()
