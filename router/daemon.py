"""The router process: builds all its parts, runs them, and dispatches control's messages.

The router starts in this order:

1. Bind the sleeve's UDP port, and check for conflicting devices. Either step may fail, and the host
   is then still unchanged.
2. Wait for control's first *snapshot*, the message with all peers, connections and routes.
3. Set up the bridge and the router's port on it, and begin to forward frames.

From then on the router needs control only for changes. In a handover
(:mod:`weftnet.router.handover`), the sockets, the bridge port and the first snapshot come from the
predecessor instead, and the devices are not checked for conflicts again.
"""

from __future__ import annotations

import logging
import math
import signal
import sys
import time
from contextlib import suppress
from functools import partial
from typing import Final

import anyio

from weftnet.base.errors import PlatformError, RemoteProtocolError, WeftError
from weftnet.base.ip import Family
from weftnet.base.late import Late
from weftnet.base.log import kv, setup
from weftnet.base.reconciler import Work, failing_tasks, keep_running
from weftnet.base.sdnotify import Notifier
from weftnet.base.standby import is_standby, report_unready, wait_for_activation
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Trigger
from weftnet.base.watchdog import keeping_alive
from weftnet.capture.bridge import BridgeLayout, check_name_conflicts, ensure_bridge
from weftnet.capture.device import FramePort
from weftnet.capture.renamed import restore_names
from weftnet.capture.tap import HandedTap, TapPort, check_access
from weftnet.contract.ipc import (
    Drain,
    FloodUpdate,
    Leaving,
    NeedSnapshot,
    OpenPath,
    OpenStream,
    OverlayMessage,
    PathRefused,
    PathVerdicts,
    ReportRequest,
    RouterReport,
    Snapshot,
    ToRouter,
)
from weftnet.contract.overlays import VXLAN_PORT_STEP
from weftnet.crypto.ciphers import Cipher
from weftnet.crypto.sealed import SealedBox
from weftnet.linux.cpus import usable_cpus
from weftnet.linux.devices import PORT, index_of
from weftnet.linux.underlay import is_recursive
from weftnet.native.datapath import Datapath
from weftnet.native.floods import FloodTable
from weftnet.options.node import NO_THREADS, RouterOptions
from weftnet.router.bridge_repair import open_port
from weftnet.router.connections.connections import SleeveConnections
from weftnet.router.connections.host_routes import watch_routes
from weftnet.router.connections.underlay import UnderlayPath, overlay_mtu, uplinks
from weftnet.router.control_link import ControlLink
from weftnet.router.control_state import ControlState
from weftnet.router.datapath_events import DatapathEvents
from weftnet.router.direct_paths.paths import DirectPaths
from weftnet.router.fast_path.esp import EspManager
from weftnet.router.fast_path.fast_path import FastPath, FastPathRef, NoFastPath
from weftnet.router.fast_path.kernel import KernelPath, remove_inherited_path
from weftnet.router.flow_cache.cache import FlowCache
from weftnet.router.handover import (
    Handover,
    Successor,
    handover_data,
    refuse_withdrawal,
    take_over,
    wait_for_successor,
)
from weftnet.router.peer_table import PeerTable
from weftnet.router.pipeline.packet_log import PacketLog
from weftnet.router.pipeline.udp import SleeveSocket, check_bindable, path_mtu
from weftnet.router.reports import (
    count_all,
    forwarder_reports,
    gso_type_names,
    mac_reports,
    path_reports,
)
from weftnet.router.retention import Retention
from weftnet.router.running import Running
from weftnet.router.settings import parse

log = logging.getLogger(__name__)
#: Maximum time that :class:`Drainer` waits. It is well below the time after which the supervisor
#: kills a router that was asked to stop.
_DRAIN_MAX_S: Final = 2.5


class Drainer:
    """Lets other peers move their routes away from this router before it stops.

    The router sends :class:`Leaving` to control. Control announces this node's connections as not
    established, and responds with :class:`Drain`, which says how long the router must still relay.

    Ref: docs/protocol/sleeve.md#changes-of-routes.
    """

    def __init__(self, link: ControlLink, table: PeerTable) -> None:
        self._table = table
        self._link = link
        self._responded = anyio.Event()
        self._wait_s = 0.0

    def handle(self, response: Drain) -> None:
        """Handle control's response to :class:`Leaving`."""
        self._wait_s = response.wait_s
        self._responded.set()

    async def drain(self) -> None:
        """Wait until the router may stop. Return at once if it relays for no other peer."""
        state = self._table.applied
        relays = any(route.via for route in state.broadcast if route.src != state.name)
        if not (relays and self._table.flags.supports_drain and self._link.connected):
            return
        self._link.emit(Leaving())
        with anyio.move_on_after(_DRAIN_MAX_S):
            await self._responded.wait()
            log.debug("relaying until routes have moved", extra=kv(delay_s=self._wait_s))
            await anyio.sleep(self._wait_s)


class Router:
    """One router process, from its start to its end.

    ``handover`` has the state and descriptors of the predecessor; it is None for a normal start.
    """

    def __init__(self, settings: RouterOptions, handover: Handover | None = None) -> None:
        self._settings = settings
        self._handover = handover
        self._datapath = Datapath()
        self._box = SealedBox(self._datapath)
        # The bridge port outlives its router. If the port already exists, this is a restart.
        restarted_at = time.monotonic() if index_of(PORT) else -math.inf
        # The connections need the table, and the table's Retention must query the connections. So
        # Retention gets a reference that is filled in later.
        connections = Late[SleeveConnections]("the sleeve connections")
        retention = Retention(lambda name: connections.get().responds(name), restarted_at)
        self._table = PeerTable(self._datapath, retention, partial(is_recursive, settings.bridge))
        self._packets = PacketLog(self._table.peer_at) if settings.pkt_debug else None
        self._udp = SleeveSocket(
            settings.host,
            settings.port,
            settings.buffer_bytes,
            None if handover is None else handover.sockets,
        )
        self._link = ControlLink(
            str(settings.control_socket),
            self._handle,
            None if handover is None else handover.data.instance,
        )
        self._drainer = Drainer(self._link, self._table)
        self._floods = FloodTable(self._datapath)
        # Without control, nobody keeps the table of receivers up to date.
        self._link.lost.connect(partial(self._limit_floods, FloodUpdate(None, replace=True)))
        self._connections = SleeveConnections(
            self._datapath,
            self._table,
            self._udp,
            self._box,
            self._link.emit,
            path_mtu,
            settings.port,
            settings.host,
        )
        connections.set(self._connections)
        for receiver in self._udp.receivers.values():
            self._connections.liveness.add_socket(receiver.fileno())
        self._esp_manager = EspManager(settings.port + VXLAN_PORT_STEP)
        starting = NoFastPath("the router is starting", self._table, self._esp_manager)
        self._fast = FastPathRef(starting)
        self._paths = DirectPaths(
            self._datapath,
            self._table,
            self._udp,
            self._box,
            self._link.emit,
            self._fast,
            self._connections.liveness,
            settings.host,
        )
        self._state = ControlState(
            self._table,
            self._connections,
            self._fast,
            self._paths,
            self._link.emit,
        )
        self._link.lost.connect(self._state.control_lost)
        #: None until the bridge port is open. Control may request reports before that.
        self._running: Running | None = None
        self._successor: Successor | None = None
        #: Another router may go on with our devices and direct paths, so they must stay open.
        self._is_shared = handover is not None
        self._started_s = time.monotonic()
        self._snapshot_applied = Trigger()
        #: The underlay's MTU and the cipher for which the bridge's MTU was chosen.
        self._mtu_basis = 0, Cipher.NONE

    async def run(self) -> Handover | None:
        """Forward frames until cancelled, replaced, or stopped by an unrecoverable error.

        If a successor dies in the handover, return the state with which a new Router must resume.

        Raises:
            WeftError: the host cannot be used with these settings.
        """
        try:
            if (handover := self._handover) is None:
                await run_in_thread(self._prepare_host)
            else:
                await self._take_over(handover)
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(keep_running, "link its router to control", self._link.run)
                await self._state.wait_for_snapshot()
                tasks.start_soon(self._connections.run)
                tasks.start_soon(keep_running, "drop expired routes", self._state.expire)
                self._running = running = self._running or await self._open()
                succeed = partial(self._await_successor, running, tasks.cancel_scope)
                tasks.start_soon(keep_running, "wait for a handover", succeed)
                reopen = None if self._router_only() else self._open_fast_path
                async with running.forwarding(reopen):
                    tasks.start_soon(self._paths.run)
                    tasks.start_soon(self._connections.liveness.run)
                    for name, task in self._watchers(running).items():
                        tasks.start_soon(keep_running, name, task)
                    if handover is not None:
                        # Apply a new MTU to the bridge before control passes it to the containers.
                        # If that fails, BridgeRepair tries again, and reports the error.
                        with suppress(PlatformError):
                            await run_in_thread(ensure_bridge, running.bridge.layout)
                    running.announce()
                    if handover is not None:
                        await handover.done()
                    await anyio.sleep_forever()
            return await self._hand_over(running)
        finally:
            if not self._is_shared:
                self._paths.close()
            with anyio.CancelScope(shield=True):
                if self._running is not None:
                    await self._running.close(to_successor=self._is_shared)
                self._udp.close()
                if self._successor is not None:
                    await self._successor.stream.aclose()

    def _watchers(self, running: Running) -> dict[str, Work]:
        """Return the background tasks that run while the router forwards, by name."""
        follow_routes = partial(watch_routes, self._table, self._connections, self._paths)
        return {
            "adapt its datagrams to the host's routes": follow_routes,
            "drop departed peers": self._state.drop_unpinned,
            "adapt the bridge's MTU": partial(self._follow_mtu, running),
        }

    def _limit_floods(self, message: FloodUpdate) -> None:
        """Apply control's settings and receivers. Raises RemoteProtocolError for a bad table."""
        try:
            self._floods.update(message.removed, message.added, replace=message.replace)
        except ValueError as err:
            raise RemoteProtocolError(f"control link: {err}") from err
        if (new := message.settings) is None:
            self._floods.configure(enabled=False)
        else:
            self._floods.configure(new.prefix, new.first, new.last, new.floods_per_s)

    async def drain(self) -> None:
        """Wait until other peers no longer relay through this router. Call this before a stop."""
        await self._drainer.drain()

    def _prepare_host(self) -> None:
        """Adopt Weave Net's devices if ``--adopt`` is set, and reject conflicting devices."""
        layout = self._desired_layout("", 0)
        if self._settings.adopt:
            from weftnet.capture.adopt import adopt

            for done in adopt(layout):
                log.warning("host taken over", extra=kv(what=done))
        for done in restore_names((layout.bridge, layout.port)):
            log.warning("bridge repaired", extra=kv(reason=done))
        check_name_conflicts(layout)

    async def _open(self) -> Running:
        """Set up the bridge, and open the port and the fast path."""
        mtu = await run_in_thread(self._mtu)
        layout = self._desired_layout(_bridge_mac(self._table.name), mtu)
        port: FramePort
        if self._handover is None:
            port = await run_in_thread(open_port, layout, self._settings.buffer_bytes)
        else:
            port = TapPort(HandedTap(self._handover.tap), layout.port, self._handover.data.joins)
        self._datapath.set_port_mtu(min(mtu, layout.port_mtu))
        upcalls = None if self._handover is None else self._handover.upcalls
        tap = None if upcalls is None else HandedTap(upcalls)
        # Do not cancel here. Whatever is opened must be passed to Running, which closes it.
        with anyio.CancelScope(shield=True):
            await self._open_fast_path(layout, tap)
        if tap is not None and isinstance(self._fast.current, NoFastPath):
            tap.close()  # A later attempt to open the fast path needs this TAP's name.
            await run_in_thread(remove_inherited_path, self._esp_manager.vxlan_port, layout.port)
        off_reason = (
            "--no-flow-cache is set" if self._settings.no_flow_cache else self._router_only()
        )
        vxlan_port = self._esp_manager.vxlan_port
        cache = FlowCache(self._fast, layout.bridge, layout.port, vxlan_port, off_reason)
        cache.set_per_packet(self._table.per_packet)
        return Running(
            self._settings,
            layout=layout,
            port=port,
            fast=self._fast,
            flow_cache=cache,
            datapath=self._datapath,
            udp=self._udp,
            box=self._box,
            events=DatapathEvents(self._table, self._connections, self._paths),
            packets=self._packets,
            emit=self._link.emit,
        )

    async def _follow_mtu(self, running: Running) -> None:
        """Change the MTU when control reports another underlay, or encryption begins or ends."""
        while True:
            while self._mtu_basis == (self._table.flags.underlay_mtu, self._cipher()):
                await self._snapshot_applied.wait()
            with suppress(PlatformError):  # BridgeRepair tries again, and reports the error.
                await running.set_mtu(await run_in_thread(self._mtu))

    def _router_only(self) -> str:
        """Return why the router must forward every frame itself; "" if the kernel may forward."""
        if reason := self._table.flags.fast_path_off_reason:
            return reason
        if self._packets is not None:
            return "--pkt-debug logs every frame"
        if self._settings.loops == NO_THREADS:
            return f"--loops {NO_THREADS} sends each frame through the pipeline"
        return ""

    async def _open_fast_path(self, layout: BridgeLayout, upcalls: HandedTap | None = None) -> None:
        """Try to open the fast path, and store the result where all its users read it."""
        self._fast.set(await self._try_fast_path(layout, upcalls))

    async def _try_fast_path(
        self, layout: BridgeLayout, upcalls: HandedTap | None
    ) -> FastPath | NoFastPath:
        table, esp_manager, host = self._table, self._esp_manager, self._settings.host
        without = partial(NoFastPath, table=table, esp_manager=esp_manager)
        if reason := self._router_only():
            return without(reason)
        if table.flags.is_encrypted and esp_manager.ipsec is None:
            await run_in_thread(partial(esp_manager.open, remove_old=upcalls is None))
            if esp_manager.ipsec is None and not table.flags.allows_unencrypted:
                reason = "the network is encrypted, and the kernel has no IPsec"
                return without(reason, lacks_ipsec=True)
        port_mtu = min(layout.mtu, layout.port_mtu)
        try:
            kernel = await run_in_thread(
                KernelPath.open, table, esp_manager, layout.port, port_mtu, host, upcalls
            )
        except PlatformError as err:
            return without(str(err))
        return FastPath(kernel, self._datapath, table, self._connections, self._link.emit)

    # --- handover --------------------------------------------------------------------------------

    async def _take_over(self, handover: Handover) -> None:
        """Restore the predecessor's state and open the port; then confirm the handover.

        Frames queue meanwhile, so work that can be done earlier or later does not belong here.
        """
        data = handover.data
        if data.indices is not None:
            self._table.take_indices(*data.indices)
        self._esp_manager.take_over(data.state.connections)
        self._state.apply(data.state, data.used)
        self._connections.take_over(data.keys)
        self._paths.take_over(data.paths)
        handover.fill_tables(self._datapath, self._table)
        self._running = await self._open()
        await handover.confirm()
        self._is_shared = False

    async def _await_successor(self, running: Running, scope: anyio.CancelScope) -> None:
        """Wait until another router can replace this router, then cancel ``scope``."""

        async def prepare(successor: Successor) -> None:
            if successor.compatible:
                await self._state.wait_until_transferable(self._link)
                return
            try:
                await self.drain()
            except anyio.get_cancelled_exc_class():
                running.announce()  # This makes control end the drain.
                raise

        self._successor = await wait_for_successor(self._settings, prepare)
        self._is_shared = self._successor.compatible
        scope.cancel()

    async def _hand_over(self, running: Running) -> Handover | None:
        """Hand state and descriptors to a compatible successor. Forwarding must have stopped."""
        if self._successor is None or not self._successor.compatible:
            return None
        self._connections.liveness.announce_pause()
        self._connections.streams.close()
        data = handover_data(
            self._link.instance,
            self._datapath,
            self._table,
            self._connections,
            running.port.gso_types,
            self._paths.hand_over(),
        )
        return await self._successor.hand_over(data, self._udp.pairs, running.taps)

    # --- messages from and to control ------------------------------------------------------------

    def _handle(self, message: ToRouter) -> None:
        if isinstance(message, ReportRequest):
            self._link.emit(self._report(message))
        elif isinstance(message, OverlayMessage):
            self._connections.control(message)
        elif isinstance(message, OpenPath):
            self._paths.open(message)
        elif isinstance(message, OpenStream):
            if (sock := self._link.take_socket(message)) is not None:
                self._connections.streams.open(message.peer, message.conn, sock, time.monotonic())
        elif isinstance(message, PathRefused):
            self._paths.refuse(message)
        elif isinstance(message, PathVerdicts):
            self._state.apply_verdicts(message)
        elif isinstance(message, FloodUpdate):
            self._limit_floods(message)
        elif isinstance(message, Drain):
            self._drainer.handle(message)
        elif isinstance(message, Snapshot):
            if self._link.connected:
                self._state.apply(message)
            else:
                self._state.apply_first(message)
            self._snapshot_applied.set()
            self._paths.repeat_addresses()
            if self._running is not None:
                self._running.set_bridge_mac(_bridge_mac(message.name))
                self._running.announce()
        elif message.seq != self._table.seq + 1:
            self._link.emit(NeedSnapshot(self._table.seq, message.seq))
        else:
            self._state.apply(message)
        if self._running is not None:
            self._running.flow_cache.set_per_packet(self._table.per_packet)

    def _report(self, request: ReportRequest) -> RouterReport:
        macs, total = mac_reports(self._datapath, self._table, request.macs_max)
        running = self._running
        cache = running.flow_cache if running else None
        return RouterReport(
            id=request.id,
            uptime_s=time.monotonic() - self._started_s,
            loops=self._settings.loops,
            capture=self._settings.capture,
            mtu=running.bridge.layout.mtu if running else 0,
            seq=self._table.seq,
            bridge_repairs=running.bridge.repairs if running else 0,
            counters=count_all(self._datapath, self._udp),
            forwarders=forwarder_reports(
                self._datapath, self._table, self._connections, self._fast.current, cache
            ),
            macs=macs,
            macs_total=total,
            joins=gso_type_names(running.port.gso_types) if running else (),
            joins_refused=gso_type_names(self._datapath.refused_gso_types),
            flow_cache=None if cache is None else cache.report(),
            paths=path_reports(self._datapath, self._table, self._paths, cache),
            relayed=dict(self._paths.relayed()),
            failing_tasks=failing_tasks(),
        )

    # --- helpers ---------------------------------------------------------------------------------

    def _desired_layout(self, mac: str, mtu: int) -> BridgeLayout:
        return BridgeLayout(self._settings.bridge, mac, mtu, self._settings.capture)

    def _cipher(self) -> Cipher:
        return Cipher.SECRETBOX if self._table.flags.is_encrypted else Cipher.NONE

    def _mtu(self) -> int:
        self._mtu_basis = underlay_mtu, cipher = self._table.flags.underlay_mtu, self._cipher()
        if mtu := self._settings.parse_mtu():
            return mtu
        if underlay_mtu:
            return overlay_mtu([UnderlayPath(Family.IPV4, underlay_mtu)], cipher)
        return overlay_mtu(uplinks(self._settings.host, self._settings.bridge), cipher)


def _bridge_mac(name: bytes) -> str:
    """Return the bridge's MAC: the peer name with the multicast bit cleared (users may set it)."""
    return ":".join(f"{octet:02x}" for octet in (name[0] & 0xFE, *name[1:]))


async def _serve(settings: RouterOptions, *, succeeds: bool) -> None:
    async with keeping_alive(), anyio.create_task_group() as tasks:
        handover = await take_over(settings) if succeeds else None
        if handover is None:
            refuse_withdrawal()
        router = Router(settings, handover)
        with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:

            async def wait_for_signal() -> None:
                async for number in signals:
                    log.info("stopping", extra=kv(reason=signal.Signals(number).name))
                    await router.drain()
                    tasks.cancel_scope.cancel()
                    return

            tasks.start_soon(wait_for_signal)
            while (handover := await router.run()) is not None:
                router = Router(settings, handover)
            tasks.cancel_scope.cancel()


def _check_cold_start(settings: RouterOptions) -> None:
    """Check that this router could also start without a handover. Raises WeftError if it could not.

    A handover provides the sockets and the TAP, but the next restart must open them itself.
    """
    check_bindable(settings.host, settings.port)
    if settings.capture == TapPort.kind:
        check_access(PORT)


def main(encoded: str) -> int:
    """Run the router process with the options in this JSON, and return its exit code."""
    try:
        settings = parse(encoded)
        setup(settings.log_level, settings.log_format)
        if is_standby():
            _check_cold_start(settings)
            # Only the first call is slow. In the handover, frames would have to wait for it.
            usable_cpus()
        succeeds = wait_for_activation()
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
    """Print an error as one line, and return the exit code 1. Of a group, print the first error."""
    while isinstance(err, BaseExceptionGroup):
        err = err.exceptions[0]
    print(f"weft: {err}", file=sys.stderr)  # noqa: T201
    report_unready(Notifier(), str(err))
    return 1
