"""Wiring of the router process: settings, control link, bridge, sockets, forwarding, handover.

The start has this order:

1. Bind the sleeve port and look for foreign devices. Either may fail, before the host is changed.
2. Wait for control's first snapshot.
3. Set up bridge and port, then forward frames.

From then on the process needs control only for changes. After a handover the sockets, the port and
the first snapshot are those of the old router.
"""

from __future__ import annotations

import logging
import signal
import sys
import time
from collections.abc import Sequence
from functools import partial

import anyio
import anyio.to_thread

from weftnet.base.errors import CaptureError, WeftError
from weftnet.base.ipc import (
    BridgeRepaired,
    NeedSnapshot,
    OverlayMessage,
    PathMtuChanged,
    ReportRequest,
    RouterReady,
    RouterReport,
    Snapshot,
    ToRouter,
)
from weftnet.base.log import kv, setup
from weftnet.base.sdnotify import Notifier
from weftnet.base.standby import wait_for_turn
from weftnet.capture.adopt import adopt
from weftnet.capture.bridge import BridgeLayout, check_foreign
from weftnet.capture.device import FramePort
from weftnet.capture.renamed import restore_names
from weftnet.capture.tap import HandedTap, TapPort
from weftnet.crypto.ciphers import Cipher
from weftnet.crypto.sealed import SealedBox
from weftnet.linux.devices import PORT, index_of
from weftnet.native import lib
from weftnet.native.datapath import Datapath
from weftnet.router.bridge_repair import BridgeRepair, open_port
from weftnet.router.control_link import ControlLink
from weftnet.router.control_state import ControlState
from weftnet.router.datapath_events import DatapathEvents
from weftnet.router.fast_path.fast_path import FastPath
from weftnet.router.forwarding import Forwarding
from weftnet.router.handover import (
    Handover,
    Successor,
    handover_data,
    take_over,
    wait_for_successor,
)
from weftnet.router.paths.connections import SleeveConnections
from weftnet.router.paths.static_links import StaticLinks
from weftnet.router.paths.underlay import overlay_mtu, underlay_mtu
from weftnet.router.peer_table import PeerTable
from weftnet.router.pipeline.packet_log import PacketLog
from weftnet.router.pipeline.stages import PortHolder
from weftnet.router.pipeline.udp import SleeveSocket, path_mtu
from weftnet.router.reports import count_all, forwarder_reports, join_names, mac_reports
from weftnet.router.retention import Retention
from weftnet.router.settings import NO_THREADS, RouterSettings, parse

log = logging.getLogger(__name__)


class Router:
    """One router process from its first snapshot to its end.

    ``handover`` is what the router that ran here before has handed over (:mod:`router.handover`).
    """

    def __init__(self, settings: RouterSettings, handover: Handover | None = None) -> None:
        self._settings = settings
        self._handover = handover
        self._successor: Successor | None = None
        self._buffer_bytes = settings.buffer_mb * 1024 * 1024
        self._datapath = Datapath()
        self._box = SealedBox(self._datapath)
        # the port outlives its router
        retention = Retention(time.monotonic()) if index_of(PORT) else None
        self._table = PeerTable(self._datapath, lambda coming: self._fast.leave(coming), retention)
        self._packets = PacketLog() if settings.packet_debug else None
        self._udp = SleeveSocket(
            settings.host,
            settings.port,
            self._buffer_bytes,
            None if handover is None else handover.sockets,
        )
        self._static_links = StaticLinks(
            self._datapath, settings.host, lib.WN_OVERHEAD_PLAIN, self._path_changed
        )
        self._link = ControlLink(
            settings.control_socket,
            self._handle,
            None if handover is None else handover.data.instance,
        )
        self._connections = SleeveConnections(
            self._datapath,
            self._table,
            self._udp,
            self._box,
            self._link.emit,
            path_mtu,
            self._udp.port,
            settings.host,
            on_change=lambda name: self._fast.follow(name),
        )
        self._fast: FastPath = FastPath(
            self._datapath,
            self._table,
            self._connections,
            self._link.emit,
            self._udp.port,
            settings.host,
        )
        self._state = ControlState(
            self._datapath,
            self._table,
            self._static_links,
            self._connections,
            self._fast,
            self._packets,
        )
        self._holder: PortHolder | None = None
        self._bridge: BridgeRepair | None = None
        self._layout: BridgeLayout | None = None
        self._started_s = time.monotonic()

    async def run(self) -> None:
        """Forward frames until cancelled or until a failure that cannot be repaired.

        Raises:
            WeftError: the host cannot be used with these settings.
        """
        try:
            await anyio.to_thread.run_sync(self._prepare_host)
            async with anyio.create_task_group() as tasks:
                if self._handover is not None:
                    self._state.take_over(self._handover.data)
                tasks.start_soon(self._link.run)
                await self._state.wait()
                tasks.start_soon(self._static_links.run)
                tasks.start_soon(self._connections.run)
                tasks.start_soon(self._state.expire)
                tasks.start_soon(self._await_successor, tasks.cancel_scope)
                await self._forward()
            if self._hands_over:
                await self._hand_over()
        finally:
            self._udp.close()
            if self._successor is not None:
                with anyio.CancelScope(shield=True):
                    await self._successor.close()

    def _prepare_host(self) -> None:
        """Take over from Weave Net if asked to, and refuse a host with foreign devices."""
        layout = self._wanted_layout("", 0)
        if self._settings.adopt:
            for done in adopt(layout):
                log.warning("host taken over", extra=kv(what=done))
        for done in restore_names((layout.bridge, layout.port)):
            log.warning("bridge repaired", extra=kv(reason=done))
        check_foreign(layout)

    async def _forward(self) -> None:
        """Set up bridge and port, and forward frames until cancelled."""
        mtu = await anyio.to_thread.run_sync(self._mtu)
        layout = self._layout = self._wanted_layout(_bridge_mac(self._table.name), mtu)
        port: FramePort
        if self._handover is None:
            port = await anyio.to_thread.run_sync(open_port, layout, self._buffer_bytes)
        else:  # BridgeRepair checks the rest of the layout
            port = TapPort(HandedTap(self._handover.tap), layout.port, self._handover.data.joins)
        self._datapath.set_port_mtu(min(mtu, layout.port_mtu))
        holder = self._holder = PortHolder(port)
        await self._open_fast_path(layout)
        forwarding = Forwarding(
            self._datapath,
            holder,
            self._udp,
            self._box,
            DatapathEvents(self._table, self._static_links, self._connections),
            self._fast,
            self._packets,
            self._settings.loops,
            self._capture_failed,
        )
        self._bridge = BridgeRepair(
            layout,
            holder,
            self._buffer_bytes,
            self._repaired,
            forwarding.follow_port,
            self._fast.kernel.repair,
        )
        async with anyio.create_task_group() as tasks:
            try:
                forwarding.start(tasks)
                tasks.start_soon(self._bridge.run)
                self._fast.start()
                tasks.start_soon(self._fast.run)
                self._announce()
                if self._handover is not None:
                    await self._handover.done()
                await anyio.sleep_forever()
            finally:
                forwarding.stop()
                if not self._hands_over:
                    with anyio.CancelScope(shield=True):
                        await anyio.to_thread.run_sync(self._fast.close)
                    holder.port.close()
        forwarding.check()

    async def _open_fast_path(self, layout: BridgeLayout) -> None:
        kernel = self._fast.kernel
        if self._table.not_fast:
            kernel.refused = self._table.not_fast
        elif self._packets is not None:
            kernel.refused = "--pkt-debug looks at each frame"
        elif self._settings.loops == NO_THREADS:
            kernel.refused = f"--loops {NO_THREADS} sends each frame through the pipeline"
        else:
            mtu = min(layout.mtu, layout.port_mtu)
            upcalls = None if self._handover is None else self._handover.upcalls
            tap = None if upcalls is None else HandedTap(upcalls)
            neighbours = {"sealed": self._state.sealed, "clear": self._table.may_be_clear}
            await anyio.to_thread.run_sync(
                partial(kernel.open, layout.port, mtu, tap, **neighbours)
            )

    # --- handover to the next router -------------------------------------------------------------

    async def _await_successor(self, scope: anyio.CancelScope) -> None:
        """Cancel the scope as soon as another router asks to take this one's place."""
        settled = partial(self._state.settled, self._link)
        self._successor = await wait_for_successor(self._settings, settled)
        scope.cancel()

    @property
    def _hands_over(self) -> bool:
        """True if another router takes over the descriptors that are open here."""
        taps = self._holder is not None and isinstance(self._holder.port, TapPort)
        return self._successor is not None and self._successor.fits and taps

    async def _hand_over(self) -> None:
        """Hand state and descriptors to the successor. This router must have stopped forwarding."""
        if self._successor is None or self._holder is None:
            raise AssertionError("hand-over without a successor or a port")
        port, upcall_fd = self._holder.port, self._fast.kernel.upcall_fd
        descriptors = [*self._udp.descriptors, port.fileno()]
        if upcall_fd >= 0:
            descriptors.append(upcall_fd)
        data = handover_data(
            self._link.instance,
            self._datapath,
            self._table,
            self._connections,
            port.joins,
            self._state.sealed,
        )
        await self._successor.hand_over(data, descriptors)

    # --- messages from control -------------------------------------------------------------------

    def _handle(self, message: ToRouter) -> None:
        if isinstance(message, ReportRequest):
            self._link.emit(self._report(message))
        elif isinstance(message, Snapshot):
            self._apply_snapshot(message)
        elif isinstance(message, OverlayMessage):
            self._connections.control(message)
        elif message.seq != self._table.seq + 1:
            self._link.emit(NeedSnapshot(self._table.seq, message.seq))
        else:
            self._state.apply_delta(message)

    def _apply_snapshot(self, snapshot: Snapshot) -> None:
        renamed = self._table.name not in (b"", snapshot.name)
        self._state.apply_snapshot(snapshot)
        if self._bridge is not None:
            if renamed and self._layout is not None:
                self._layout = self._wanted_layout(_bridge_mac(snapshot.name), self._layout.mtu)
                self._bridge.layout = self._layout
                self._bridge.check_soon()
            self._announce()

    # --- messages to control ---------------------------------------------------------------------

    def _announce(self) -> None:
        if self._layout is None:
            return
        self._link.emit(RouterReady(self._layout.bridge, PORT, self._udp.port, self._layout.mtu))
        log.info(
            "forwarding",
            extra=kv(
                bridge=self._layout.bridge,
                mtu=self._layout.mtu,
                capture=self._settings.capture,
                loops=self._settings.loops,
            ),
        )
        Notifier().ready("forwarding")

    def _path_changed(self, name: bytes, mtu: int, pmtu_bytes: int) -> None:
        self._link.emit(PathMtuChanged(name, mtu, pmtu_bytes))

    def _repaired(self, what: str, repairs: int) -> None:
        self._link.emit(BridgeRepaired(what, repairs))

    def _report(self, request: ReportRequest) -> RouterReport:
        macs, total = mac_reports(self._datapath, self._table, request.macs_max)
        return RouterReport(
            id=request.id,
            uptime_s=time.monotonic() - self._started_s,
            loops=self._settings.loops,
            capture=self._settings.capture,
            mtu=self._layout.mtu if self._layout else 0,
            seq=self._table.seq,
            bridge_repairs=self._bridge.repairs if self._bridge else 0,
            counters=count_all(self._datapath, self._udp),
            forwarders=forwarder_reports(
                self._datapath, self._table, self._connections, self._fast
            ),
            macs=macs,
            macs_total=total,
            joins=join_names(self._holder.port.joins) if self._holder else (),
            joins_refused=join_names(self._datapath.joins_refused),
        )

    # --- helpers ---------------------------------------------------------------------------------

    def _capture_failed(self, err: CaptureError) -> None:
        log.warning("capture stopped", extra=kv(err=str(err)))
        if self._bridge is not None:
            self._bridge.check_soon()

    def _wanted_layout(self, mac: str, mtu: int) -> BridgeLayout:
        return BridgeLayout(self._settings.bridge, mac, mtu, self._settings.capture)

    def _mtu(self) -> int:
        if self._settings.mtu:
            return self._settings.mtu
        known = self._static_links.narrowest()
        underlay = known or underlay_mtu(self._settings.host, self._settings.bridge)
        cipher = Cipher.SECRETBOX if self._state.sealed else Cipher.NONE
        return overlay_mtu(underlay, cipher.overhead)


def _bridge_mac(name: bytes) -> str:
    """Return the bridge's MAC: the peer name without the multicast bit, which users may set."""
    return ":".join(f"{octet:02x}" for octet in (name[0] & 0xFE, *name[1:]))


async def _serve(settings: RouterSettings, *, succeeds: bool) -> None:
    handover = await take_over(settings) if succeeds else None
    router = Router(settings, handover)
    async with anyio.create_task_group() as tasks:
        with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:

            async def wait_for_signal() -> None:
                async for number in signals:
                    log.info("stopping", extra=kv(reason=signal.Signals(number).name))
                    tasks.cancel_scope.cancel()
                    return

            tasks.start_soon(wait_for_signal)
            await router.run()
            tasks.cancel_scope.cancel()


def main(argv: Sequence[str] | None = None) -> int:
    """Run the router process and return its exit code."""
    try:
        settings = parse(sys.argv[1:] if argv is None else argv)
        setup(settings.log_level, settings.log_format)
        succeeds = wait_for_turn()
        anyio.run(
            partial(_serve, settings, succeeds=succeeds), backend_options={"use_uvloop": True}
        )
    except WeftError as err:
        return _refuse(err)
    except BaseExceptionGroup as group:
        ours, others = group.split(WeftError)
        if others is not None or ours is None:
            raise
        return _refuse(ours)
    return 0


def _refuse(err: BaseException) -> int:
    """Print an error as one line, in nested groups the first and innermost; return 1."""
    while isinstance(err, BaseExceptionGroup):
        err = err.exceptions[0]
    print(f"weft: {err}", file=sys.stderr)  # noqa: T201
    return 1
