"""Runs the sleeve (UDP) side of all mesh connections of the router.

A mesh connection has two sides. Control owns the TCP connection, and the router owns the datagrams.
For each connection this module keeps a Sans-IO state machine, the ``Forwarder`` of
:mod:`weftnet.router.connections.forwarder`. It feeds the state machine with events and the time,
and carries out its actions on the UDP socket, the C data path and the control link. Everything here
runs on the main event loop.

*Special frames* are the frames that routers address to each other, such as heartbeats and MTU
tests. Each one is sent in a batch of its own, and is encrypted like any other frame. *Echoes* are
the special frames that check whether a neighbour is alive (:mod:`weftnet.router.liveness`).

Ref: docs/protocol/sleeve.md#special-frames, docs/protocol/sleeve.md#life-of-a-connection,
docs/protocol/sleeve.md#sending-frames, docs/protocol/sleeve.md#mtu-of-a-path.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import anyio
import msgspec

from weftnet.base.errors import UnderlayError
from weftnet.base.ip import Family, join_host_port
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.reconciler import keep_running
from weftnet.base.timers import TimerTask, wall_clock_origin
from weftnet.contract.counters import COUNTER_NAMES, Counter
from weftnet.contract.ipc import (
    ConnectionSpec,
    OverlayEstablished,
    OverlayFailed,
    OverlayMessage,
    PathMtuChanged,
    RemoteAddress,
    ToControl,
)
from weftnet.contract.overlays import ECHO, HEARTBEAT_ACK, LinkState
from weftnet.crypto.ciphers import Cipher
from weftnet.crypto.renewal import EXPIRED, Renewal
from weftnet.crypto.sealed import put_records
from weftnet.linux.routes import find_route, is_local
from weftnet.native import lib
from weftnet.native.datapath import Batch, Datapath, Event
from weftnet.options.common import DEFAULT_PORT
from weftnet.router.connections.forwarder import (
    SILENT_S,
    Action,
    Established,
    Failed,
    Forwarder,
    ReadKernelMtu,
    SendControl,
    SendSpecial,
    SetAddress,
    SetMtu,
    State,
)
from weftnet.router.connections.keys import ForwarderKeys, HandedKeys
from weftnet.router.connections.path_mtu import fitting, overhead
from weftnet.router.connections.streams import LINGER_S, Streams
from weftnet.router.liveness import Liveness
from weftnet.router.peer_table import Neighbour, PeerTable
from weftnet.router.pipeline.stages import Box, DatagramSocket

_STRAY: Final = COUNTER_NAMES.index(Counter.DROP_STRAY_SPECIAL)
_WRONG_ADDRESS: Final = COUNTER_NAMES.index(Counter.DROP_WRONG_ADDRESS)
_ETH_ZEROS: Final = bytes(lib.WN_ETH_LEN)
#: How long we remember that a neighbour's last connection never worked over UDP. This is longer
#: than control's pause before it dials a peer again.
_UNREACHED_S: Final = 600.0
#: If a router has at most this many neighbours and uses any of them as a relay, it probes all
#: neighbours continuously, not only the relays.
_FEW_NEIGHBOURS: Final = 16

log = logging.getLogger(__name__)


class SleeveConnection(msgspec.Struct):
    """The router's state of one mesh connection.

    ``conn`` is control's number for the connection. ``index`` is the index of the neighbour's
    forwarder in the C data path.
    """

    conn: int
    index: int
    cipher: Cipher
    forwarder: Forwarder
    #: The MTU of the neighbour's bridge, if that bridge silently drops longer packets; otherwise 0.
    bridge_mtu: int = 0
    #: The source address of our datagrams to this neighbour; "" lets the kernel choose.
    source: str = ""
    #: We dialled from the source address that the kernel chose, so we follow changes of the route.
    follows_route: bool = False
    #: The source address of the last heartbeat if it was outside the trusted subnets; otherwise "".
    untrusted: str = ""
    #: None if the connection is unencrypted, or if its key was refused.
    keys: ForwarderKeys | None = None
    #: The neighbour responds to echo requests.
    echoes: bool = False
    #: The link state that was last reported to control.
    reported: LinkState = LinkState.UNKNOWN
    is_lossy: bool = False


class SleeveConnections:
    """The sleeve sides of all mesh connections of a router. Use it from the main event loop only.

    ``kernel_mtu(address, port, source)`` returns the kernel's path MTU, and raises UnderlayError if
    there is no route. ``host`` and ``port`` are the address and port of this router's UDP socket.
    """

    def __init__(
        self,
        datapath: Datapath,
        table: PeerTable,
        udp: DatagramSocket,
        box: Box,
        emit: Callable[[ToControl], None],
        kernel_mtu: Callable[[str, int, str], int],
        port: int = DEFAULT_PORT,
        host: str = "",
    ) -> None:
        self._datapath = datapath
        self._table = table
        self._udp = udp
        self._box = box
        self._emit = emit
        self._kernel_mtu = kernel_mtu
        self._port = port
        self._host = host
        #: The neighbours whose last connection never worked over UDP, with the time when it ended.
        self._unreached: dict[bytes, float] = {}
        self._batch = Batch()
        self._connections: dict[bytes, SleeveConnection] = {}
        self._timers = TimerTask(self._timeout, "send heartbeats and renew keys")
        self._subscribers: list[Callable[[bytes], None]] = []
        #: Watches all links of the router by echoes, including direct paths and VXLAN links.
        self.liveness = Liveness(datapath, udp, box)
        self.liveness.changed.connect(self._liveness_changed)
        self._routes: object = None
        self._persistent: set[bytes] = set()
        self.streams = Streams(datapath, table, self, emit)

    def subscribe(self, on_change: Callable[[bytes], None]) -> None:
        """Call ``on_change`` with each neighbour whose state, address, MTU or keys change."""
        self._subscribers.append(on_change)

    def _notify(self, name: bytes) -> None:
        for on_change in self._subscribers:
            on_change(name)

    def get(self, name: bytes) -> SleeveConnection | None:
        """Return the mesh connection to a neighbour; None for any other peer."""
        return self._connections.get(name)

    @property
    def is_in_transition(self) -> bool:
        """True while some neighbour's frames depend on something that a handover does not pass on.

        That is the former key, until a connection that replaces a working one is established. It is
        also the TCP stream of a retained connection, since only control can open another stream.
        """
        table = self._table
        switching = (self._connections[name] for name in table.former - self._unreached.keys())
        if any(each.forwarder.state in (State.WAITING, State.PENDING) for each in switching):
            return True
        return any(name in self.streams for name in table.retention.awaited)

    # --- from control ----------------------------------------------------------------------------

    def update(self, *, is_snapshot: bool) -> None:
        """Create, update and remove connections so that they match the peer table.

        ``is_snapshot`` means that control has sent its complete state. That control process may
        have missed our earlier events, so the state of each connection is reported again.
        """
        now = time.monotonic()
        neighbours = self._table.neighbours
        gone = [
            name
            for name, sleeve in self._connections.items()
            if not _is_current(sleeve, neighbours.get(name))
        ]
        for name in gone:
            self.liveness.watch(self._connections[name].index, None)
            forwarder = self._connections.pop(name).forwarder
            if forwarder.state is not State.ESTABLISHED and forwarder.degraded(now):
                self._unreached[name] = now
        for name in [name for name, at in self._unreached.items() if now > at + _UNREACHED_S]:
            del self._unreached[name]
        for name, neighbour in neighbours.items():
            sleeve = self._connections.get(name)
            if sleeve is None:
                sleeve = self._begin(name, neighbour, now)
            elif is_snapshot:
                self._repeat_state(name, sleeve, neighbour.connection)
            sleeve.forwarder.set_standby(now, on=neighbour.connection.standby)
            if neighbour.connection.heard_us and sleeve.forwarder.state is State.PENDING:
                sleeve.forwarder.control(HEARTBEAT_ACK, b"", now)
                self._run_actions(name, sleeve, now)
        self.streams.update(now, is_snapshot=is_snapshot)
        self._choose_transit()

    def take_over(self, keys: Mapping[bytes, HandedKeys]) -> None:
        """Continue the predecessor's key renewals in a handover. Apply its snapshot first."""
        now = time.monotonic()
        for name, sleeve in self._connections.items():
            if sleeve.keys is None:
                continue
            if name in keys:
                sleeve.keys.take_over(keys[name])
            if self._table.applied.connections[name].fast:
                # The neighbour keeps sending by ESP until it misses our VXLAN heartbeats. This
                # router will not install a renewed key for ESP, so delay the renewal until then.
                sleeve.keys.paused_until = now + 2 * SILENT_S
            self._run_actions(name, sleeve, now)

    def control(self, message: OverlayMessage) -> None:
        """Handle a control message that a neighbour sent over TCP and that control passed on."""
        sleeve = self._connections.get(message.peer)
        if sleeve is None or sleeve.conn != message.conn:
            log.debug("message for a closed connection", extra=kv(conn=message.conn))
            return
        if message.overlay == ECHO:
            self.liveness.suspect(sleeve.index)
            return
        now = time.monotonic()
        self.streams.control(message.peer, message.kind, now)
        sleeve.forwarder.control(message.kind, message.data, now)
        self._run_actions(message.peer, sleeve, now)

    def fail(self, name: bytes, reason: str) -> None:
        """Mark the mesh connection to a neighbour as failed, if there is such a connection."""
        if (sleeve := self._connections.get(name)) is not None:
            sleeve.forwarder.fail(reason)
            self._run_actions(name, sleeve, time.monotonic())

    def limit(self, name: bytes, bridge_mtu: int) -> None:
        """Limit the MTU towards a neighbour whose bridge silently drops longer packets."""
        sleeve = self._connections.get(name)
        if sleeve is not None and sleeve.bridge_mtu != bridge_mtu:
            sleeve.bridge_mtu = bridge_mtu
            self._set_mtu(name, sleeve)

    def _set_mtu(self, name: bytes, sleeve: SleeveConnection) -> None:
        path = sleeve.forwarder.path
        mtu = min(sleeve.forwarder.mtu, sleeve.bridge_mtu or sleeve.forwarder.mtu)
        # Do not let the underlay fragment long packets if the neighbour's bridge has a limit. The
        # neighbour would reassemble the fragments, and its bridge would then drop the packet.
        stack_frag = sleeve.forwarder.stack_frag and not sleeve.bridge_mtu
        if not sleeve.forwarder.on_stream:
            self._emit(PathMtuChanged(name, mtu, path.kernel_bytes))
            # Discovery begins once the connection is established. If it replaces another one,
            # frames flow before that, and would be packed into datagrams that the kernel refuses.
            if not path.kernel_bytes and (to := self._datapath.forwarder_stats(sleeve.index)).addr:
                route_bytes = self._route_mtu(name, to.addr, to.port, sleeve.source)
                mtu = min(mtu, fitting(route_bytes, path.overhead)) if route_bytes else mtu
        self._datapath.set_mtu(sleeve.index, mtu, sleeve.cipher.overhead, stack_frag=stack_frag)

    def _begin(self, name: bytes, neighbour: Neighbour, now: float) -> SleeveConnection:
        """Create the state of a new connection, and send its first heartbeat if possible."""
        connection = neighbour.connection
        cipher = Cipher.of_label(connection.cipher)
        forwarder = Forwarder(
            connection.uid,
            overhead(cipher, connection.family),
            now,
            addr=connection.addr,
            port=connection.port,
            established=connection.established,
            acked=connection.acked,
            own_port=self._port,
            unreached_before=name in self._unreached,
            # Align heartbeats with the wall clock. If the hosts' clocks agree, the heartbeats of
            # all neighbours then arrive together and share one wake-up.
            tick_origin=wall_clock_origin(),
            take_long=partial(self.liveness.take_long, neighbour.forwarder),
            quiet_s=lambda: self.liveness.status(neighbour.forwarder).quiet_s,
        )
        sleeve = self._connections[name] = SleeveConnection(
            connection.conn,
            neighbour.forwarder,
            cipher,
            forwarder,
            connection.bridge_mtu,
            self._host or connection.source,
            echoes=connection.echoes,
        )
        if connection.outbound and connection.addr and connection.source:
            chosen = self._chosen_source(connection, connection.addr)
            sleeve.follows_route = chosen == connection.source
        if name in self._table.keys_refused:
            forwarder.fail("the session key was used before")
        elif connection.key:
            agreed = connection.renews_keys
            initiates = agreed and connection.outbound
            renewal = Renewal.begin(connection.key, now, initiates=initiates, agreed=agreed)
            sleeve.keys = ForwarderKeys(self._datapath, sleeve.index, connection.uid, renewal)
        forwarder.timeout(now)
        self._run_actions(name, sleeve, now)
        self._watch(sleeve)
        return sleeve

    def _repeat_state(
        self, name: bytes, sleeve: SleeveConnection, connection: ConnectionSpec
    ) -> None:
        """Report a connection's state again, since a new control process may not know it."""
        forwarder = sleeve.forwarder
        match forwarder.state.value:
            case "failed":
                self._emit(OverlayFailed(name, sleeve.conn, "datagrams do not get through"))
            case "established" if not connection.established:
                self._emit(OverlayEstablished(name, sleeve.conn))
        if sleeve.reported is not LinkState.UNKNOWN:
            self._emit(OverlayMessage(name, sleeve.conn, sleeve.reported, overlay=ECHO))
        if forwarder.acked and not connection.acked:
            self._emit(OverlayMessage(name, sleeve.conn, HEARTBEAT_ACK))
        if (forwarder.addr, forwarder.port) != (connection.addr, connection.port):
            self._emit(RemoteAddress(name, sleeve.conn, forwarder.addr, forwarder.port))
        self._set_mtu(name, sleeve)

    # --- from the data path ----------------------------------------------------------------------

    def special(self, name: bytes, event: Event) -> None:
        """Handle a special frame from a neighbour."""
        sleeve = self._connections.get(name)
        if sleeve is None:
            return
        now = time.monotonic()
        forwarder = sleeve.forwarder
        if event.renewal:
            self._renew(name, sleeve, now, event)
        elif event.special == lib.WN_SPECIAL_HEARTBEAT:
            self._heartbeat(name, sleeve, event, now)
        elif event.special == lib.WN_SPECIAL_FRAG_TEST:
            forwarder.frag_test(event.all_zero, now)
        else:
            forwarder.mtu_test(event.frame_len, now)
        self._run_actions(name, sleeve, now)

    def _heartbeat(self, name: bytes, sleeve: SleeveConnection, event: Event, now: float) -> None:
        neighbour = self._table.neighbour(name)
        if event.uid == sleeve.forwarder.uid and neighbour is not None and not event.by_stream:
            sleeve.untrusted = "" if neighbour.connection.trusts(event.addr) else event.addr
            has_moved = event.addr != sleeve.forwarder.addr
            if has_moved and self._table.is_recursive(event.addr, sleeve.source):
                self._datapath.count(_WRONG_ADDRESS, 1)
                return
            # Accept no address of the other IP family. The datagram overhead and our source address
            # were chosen for the family of the connection.
            if sleeve.untrusted or Family.of(event.addr) is not neighbour.connection.family:
                self._datapath.count(_WRONG_ADDRESS, 1)
                return
        if not sleeve.forwarder.heartbeat(event.uid, event.addr, event.port, now):
            self._datapath.count(_STRAY, 1)
        elif not event.by_stream:
            self.streams.udp_heartbeat(name, now)

    def follow_routes(self) -> None:
        """Update each connection's source address after the host's routes or addresses changed.

        A connection that we dialled follows the kernel's choice of the source address. A connection
        that we accepted keeps the dialled address for as long as the host has it, because the
        dialer's NAT or firewall may drop datagrams from any other address. After a change, an
        immediate heartbeat announces the new address to the neighbour.
        """
        if self._host:
            return
        neighbours = self._table.neighbours
        sources = {each.connection.source for each in neighbours.values()}
        lost = {each for each in sources if each and not is_local(each)}
        for name, sleeve in list(self._connections.items()):
            connection = neighbours[name].connection
            source = connection.source
            if source and sleeve.forwarder.addr and (sleeve.follows_route or source in lost):
                source = self._chosen_source(connection, sleeve.forwarder.addr) or sleeve.source
            if source != sleeve.source:
                sleeve.source, now = source, time.monotonic()
                self._datapath.set_source(sleeve.index, source, only=bool(connection.trusted))
                sleeve.forwarder.announce()
                sleeve.forwarder.reprobe(now, test=False)
                self._run_actions(name, sleeve, now)
                self._notify(name)

    def _chosen_source(self, connection: ConnectionSpec, addr: str) -> str:
        """Return the kernel's source address towards ``addr``; "" if it must not be used."""
        path = find_route(addr)
        if path is None or not connection.trusts(path.source):
            return ""
        is_new = path.source != connection.source
        return "" if is_new and self._table.is_recursive(addr, path.source) else path.source

    def refresh_kernel_mtu(self, index: int) -> None:
        """Re-read the kernel's path MTU for a forwarder index."""
        for name, sleeve in self._connections.items():
            if sleeve.index == index:
                now = time.monotonic()
                self._read_kernel_mtu(name, sleeve, now)
                self._run_actions(name, sleeve, now)
                return

    def reprobe(self, name: bytes, *, test: bool) -> None:
        """Re-read the kernel's path MTU to a neighbour. With ``test``, also send an MTU probe."""
        if (sleeve := self._connections.get(name)) is not None:
            now = time.monotonic()
            sleeve.forwarder.reprobe(now, test=test)
            self._run_actions(name, sleeve, now)

    # --- for streams -----------------------------------------------------------------------------

    def use_stream(self, name: bytes, now: float, *, on: bool) -> None:
        """Move a neighbour's datagrams to its TCP stream (``on``), or back to UDP."""
        sleeve = self._connections[name]
        sleeve.forwarder.use_stream(now, on=on)
        if on and self._table.applied.connections[name].heard_us:
            sleeve.forwarder.control(HEARTBEAT_ACK, b"", now)
        self._run_actions(name, sleeve, now)
        if on and sleeve.reported.is_given_up:
            # Let the link be used again at once. Its hold-down, the pause after a failure, was
            # caused by UDP and says nothing about the stream.
            self.liveness.hold(sleeve.index, 0)
        elif not on:
            self.liveness.suspect(sleeve.index)

    def withdraw(self, name: bytes) -> None:
        """Take a connection out of the routes, because its stream is about to close."""
        self.liveness.hold(self._connections[name].index, 2 * LINGER_S)

    def probe_udp(self, name: bytes, now: float) -> None:
        """Send a heartbeat over UDP, if the neighbour's address is known."""
        sleeve = self._connections[name]
        heartbeat = _ETH_ZEROS + sleeve.forwarder.uid.to_bytes(8, "big")
        self._send(name, sleeve, heartbeat, now, df=True, by_udp=True)

    def responds(self, name: bytes) -> bool:
        """Return whether a neighbour responds to echo requests."""
        sleeve = self._connections.get(name)
        return sleeve is not None and sleeve.reported in (LinkState.ALIVE, LinkState.HELD)

    # --- liveness --------------------------------------------------------------------------------

    def _watch(self, sleeve: SleeveConnection) -> None:
        if sleeve.echoes and sleeve.forwarder.state is State.ESTABLISHED:
            self.liveness.watch(sleeve.index, sleeve.forwarder.uid)

    def _choose_transit(self) -> None:
        """Choose the links that are probed continuously, even while they have no frames.

        These are the links to relays, and the connections that stay in use indefinitely after
        their TCP side has ended (*persistent* in :mod:`weftnet.router.retention`).
        """
        routes, persistent = self._table.applied.unicast, self._table.retention.persistent
        if routes is self._routes and persistent == self._persistent:
            return
        self._routes, self._persistent = routes, persistent
        relays = {route.via for route in routes if route.via != route.dst}
        if relays and len(self._connections) <= _FEW_NEIGHBOURS:
            relays = set(self._connections)
        self.liveness.set_transit(
            {each.index for each in map(self.get, relays | persistent) if each}
        )

    def _liveness_changed(self, forwarder: int) -> None:
        """Log a change of a link's state or loss, and report a new state to control."""
        name = self._table.neighbour_of_forwarder(forwarder)
        if name is None or (sleeve := self._connections.get(name)) is None:
            return
        status, now = self.liveness.status(forwarder), time.monotonic()
        before, state = sleeve.reported, status.state
        sleeve.forwarder.follow_use(now)
        self._run_actions(name, sleeve, now)
        if status.is_lossy != sleeve.is_lossy:
            sleeve.is_lossy = status.is_lossy
            log.log(
                logging.WARNING if status.is_lossy else logging.INFO,
                "link is lossy" if status.is_lossy else "link no longer counts as lossy",
                extra=kv(peer=PeerName(name), loss=status.loss),
            )
        if state is not before:
            sleeve.reported = state
            self._emit(OverlayMessage(name, sleeve.conn, state, overlay=ECHO))
        if state is LinkState.SILENT and not before.is_given_up:
            log.warning("neighbour is silent", extra=kv(peer=PeerName(name)))
            sleeve.forwarder.announce()  # A NAT may have mapped us to another port.
            self._run_actions(name, sleeve, time.monotonic())
        elif before.is_given_up and not state.is_given_up:
            log.info("neighbour responds again", extra=kv(peer=PeerName(name)))
        self._notify(name)

    # --- time ------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run the timers of all connections and watch the TCP streams, until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(keep_running, "watch its TCP streams", self.streams.run)
            await self._timers.run()

    def _timeout(self, name: bytes, now: float) -> None:
        if (sleeve := self._connections.get(name)) is not None:
            self._renew(name, sleeve, now)
            sleeve.forwarder.timeout(now)
            self._run_actions(name, sleeve, now)

    def _renew(
        self, name: bytes, sleeve: SleeveConnection, now: float, event: Event | None = None
    ) -> None:
        """Advance a connection's key renewal, for a received ``event`` or else for its timer."""
        keys, state = sleeve.keys, sleeve.forwarder.state
        if keys is None:
            return
        if now >= keys.expires_at:
            keys.expire()
            sleeve.forwarder.fail(EXPIRED)
            return
        before = keys.installed
        frame = keys.timeout(now) if event is None else keys.receive(event, now)
        if keys.installed != before:
            # The fast path must install the keys for ESP before ``frame`` announces them.
            self._notify(name)
            if keys.renewal.current.number and state is State.ESTABLISHED:
                self._emit(OverlayEstablished(name, sleeve.conn, key_renewed=True))
        if frame:
            self._send(name, sleeve, frame, now, df=True)

    # --- forwarders' actions ---------------------------------------------------------------------

    def _run_actions(self, name: bytes, sleeve: SleeveConnection, now: float) -> None:
        """Carry out the actions that a forwarder has requested, and set its next timer."""
        changed = False
        while actions := sleeve.forwarder.take_actions():
            for action in actions:
                self._do(name, sleeve, action, now)
                changed |= isinstance(action, SetAddress | SetMtu | Established | Failed)
        if (deadline := sleeve.forwarder.deadline) is not None:
            self._timers.set_by(name, deadline)
        # Keys are renewed and expire even on a failed connection. Frames continue to use such a
        # connection while control is down and cannot remove it.
        if sleeve.keys is not None and sleeve.keys.deadline < math.inf:
            self._timers.set_by(name, sleeve.keys.deadline)
        if changed:
            self._notify(name)

    def _do(self, name: bytes, sleeve: SleeveConnection, action: Action, now: float) -> None:
        match action:
            case SendSpecial(length, df, uid):
                body = _ETH_ZEROS + (b"" if uid is None else uid.to_bytes(8, "big"))
                self._send(name, sleeve, body.ljust(length, b"\0"), now, df=df)
            case SendControl(kind, data):
                self._emit(OverlayMessage(name, sleeve.conn, kind, data))
            case SetAddress(addr, port):
                self._table.set_address(name, addr, port)
                self._set_mtu(name, sleeve)
                self._emit(RemoteAddress(name, sleeve.conn, addr, port))
                is_move = sleeve.forwarder.state is State.ESTABLISHED
                log.log(
                    logging.INFO if is_move else logging.DEBUG,
                    "neighbour's address learned",
                    extra=kv(peer=PeerName(name), addr=join_host_port(addr, port)),
                )
            case SetMtu():
                self._set_mtu(name, sleeve)
            case ReadKernelMtu():
                self._read_kernel_mtu(name, sleeve, now)
            case Established():
                self._unreached.pop(name, None)
                self._watch(sleeve)
                log.debug(
                    "neighbour receives datagrams", extra=kv(peer=PeerName(name), conn=sleeve.conn)
                )
                self._emit(OverlayEstablished(name, sleeve.conn))
            case Failed(reason):
                log.warning("neighbour lost", extra=kv(peer=PeerName(name), reason=reason))
                self._emit(OverlayFailed(name, sleeve.conn, reason))

    def _send(
        self,
        name: bytes,
        sleeve: SleeveConnection,
        frame: bytes,
        now: float,
        *,
        df: bool,
        by_udp: bool = False,
    ) -> None:
        """Send one special frame to a neighbour; with ``by_udp``, bypass its TCP stream.

        If the socket is full, the frame is dropped. Timers repeat the frames that matter.
        """
        if not sleeve.forwarder.addr and (by_udp or not sleeve.forwarder.on_stream):
            return
        header = self._table.name + name + len(frame).to_bytes(2, "big")
        batch = self._batch
        batch.reset()
        put_records(self._datapath, batch, sleeve.index, header + frame, df=df)
        forwarder = sleeve.forwarder
        if name in self.streams and (by_udp or not forwarder.on_stream):
            batch.redirect(forwarder.addr, forwarder.port)
        self._box.seal(batch)
        self._udp.send(self._datapath, batch)
        if any(event.kind == lib.WN_EVENT_PATH_MTU for event in batch.events()):
            self._read_kernel_mtu(name, sleeve, now)

    def _read_kernel_mtu(self, name: bytes, sleeve: SleeveConnection, now: float) -> None:
        forwarder = sleeve.forwarder
        if kernel_bytes := self._route_mtu(name, forwarder.addr, forwarder.port, sleeve.source):
            forwarder.handle_kernel_mtu(kernel_bytes, now)

    def _route_mtu(self, name: bytes, addr: str, port: int, source: str) -> int:
        """Return the kernel's path MTU to a neighbour; 0 if there is no route."""
        try:
            return self._kernel_mtu(addr, port, source)
        except UnderlayError as err:
            log.debug("path MTU unknown", extra=kv(peer=PeerName(name), err=str(err)))
            return 0


def _is_current(sleeve: SleeveConnection, neighbour: Neighbour | None) -> bool:
    return (
        neighbour is not None
        and neighbour.connection.conn == sleeve.conn
        and neighbour.forwarder == sleeve.index
    )
