"""The datagram sides of all mesh connections of the router.

Shell around :mod:`weftnet.router.connections.forwarder` with clock, socket and control link: one
forwarder per mesh connection, on the main loop. Special frames leave in a separate batch, sealed
like any other.
Ref:
docs/protocol/sleeve.md#special-frames, docs/protocol/sleeve.md#life-of-a-connection,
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
    Connection,
    OverlayEstablished,
    OverlayFailed,
    OverlayMessage,
    PathMtuChanged,
    RemoteAddress,
    ToControl,
)
from weftnet.contract.overlays import ECHO, FAST, HEARTBEAT_ACK, MTU_ACK, LinkState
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
from weftnet.router.connections.path_mtu import overhead
from weftnet.router.connections.streams import LINGER_S, Streams
from weftnet.router.liveness import Liveness
from weftnet.router.peer_table import Neighbour, PeerTable
from weftnet.router.pipeline.stages import Box, DatagramSocket

_STRAY: Final = COUNTER_NAMES.index(Counter.DROP_STRAY_SPECIAL)
_WRONG_ADDRESS: Final = COUNTER_NAMES.index(Counter.DROP_WRONG_ADDRESS)
_ETH_ZEROS: Final = bytes(lib.WN_ETH_LEN)
#: A connection's failure is kept for this long, longer than the pause before a peer is dialled
#: again.
_UNREACHED_S: Final = 600.0
#: With no more neighbours than this, all are probed always as soon as any of them is a relay.
_FEW_NEIGHBOURS: Final = 16
#: A peer without echoes takes an echo request for an MTU test, and acknowledges it with this
#: message.
_ECHO_MISTAKEN: Final = MTU_ACK, (lib.WN_ECHO_LEN - lib.WN_ETH_LEN).to_bytes(2, "big")

log = logging.getLogger(__name__)


class SleeveConnection(msgspec.Struct):
    """A mesh connection with its forwarder. ``index`` is the forwarder's slot in the data path."""

    conn: int
    index: int
    cipher: Cipher
    forwarder: Forwarder
    #: Longest IP packet that the neighbour's bridge takes; 0 if it drops none silently.
    bridge_mtu: int = 0
    #: Our address for this neighbour; "" for the kernel's choice.
    source: str = ""
    #: We have dialled, from the address that the kernel chose.
    follows_route: bool = False
    #: The source of the last heartbeat, if that was outside the trusted subnets.
    untrusted: str = ""
    #: None for unencrypted datagrams, and if the key was refused.
    keys: ForwarderKeys | None = None
    #: The neighbour answers echo requests, and the state that control was last notified of.
    echoes: bool = False
    reported: LinkState = LinkState.UNKNOWN
    is_lossy: bool = False


class SleeveConnections:
    """The datagram sides of a router's mesh connections, all on one event loop.

    ``kernel_mtu`` returns the kernel's path MTU to an address and port from a source, or raises
    UnderlayError without a route. ``host`` and ``port`` are those of this router's UDP socket.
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
        #: Neighbours that datagrams did not reach, with the time when their last connection ended.
        self._unreached: dict[bytes, float] = {}
        self._batch = Batch()
        self._connections: dict[bytes, SleeveConnection] = {}
        self._timers = TimerTask(self._timeout, "send heartbeats and renew keys")
        self._subscribers: list[Callable[[bytes], None]] = []
        #: The liveness of all links of the router, also of direct paths and VXLAN.
        self.liveness = Liveness(datapath, udp, box)
        self.liveness.changed.connect(self._liveness_changed)
        self._routes: object = None
        self._persistent: set[bytes] = set()
        self.streams = Streams(datapath, table, self, emit)

    def subscribe(self, on_change: Callable[[bytes], None]) -> None:
        """Call ``on_change`` with a neighbour whose state, address, MTU or keys change."""
        self._subscribers.append(on_change)

    def _notify(self, name: bytes) -> None:
        for on_change in self._subscribers:
            on_change(name)

    def get(self, name: bytes) -> SleeveConnection | None:
        """Return the datagram side of the connection to a neighbour; None for a static link."""
        return self._connections.get(name)

    @property
    def beginning(self) -> bool:
        """True while a neighbour has not acknowledged a heartbeat yet."""
        forwarders = (sleeve.forwarder for sleeve in self._connections.values())
        states = {each.state for each in forwarders if not each.standby}
        return bool(states & {State.WAITING, State.PENDING})

    # --- from control ----------------------------------------------------------------------------

    def update(self, *, whole: bool) -> None:
        """Begin and end forwarders after a change of the peer table.

        ``whole``: control sent a snapshot. This control process may have missed the last events, so
        they are repeated.
        """
        now = time.monotonic()
        neighbours = self._table.neighbours
        gone = [
            name
            for name, sleeve in self._connections.items()
            if not _same(sleeve, neighbours.get(name))
        ]
        for name in gone:
            self.liveness.watch(self._connections[name].index, None)
            forwarder = self._connections.pop(name).forwarder
            if forwarder.state is not State.ESTABLISHED and forwarder.degraded(now):
                self._unreached[name] = now
        for name in [name for name, at in self._unreached.items() if now > at + _UNREACHED_S]:
            del self._unreached[name]
        for name, neighbour in neighbours.items():
            if not neighbour.connection.conn:
                continue
            sleeve = self._connections.get(name)
            if sleeve is None:
                sleeve = self._begin(name, neighbour, now)
            elif whole:
                self._repeat_state(name, sleeve, neighbour.connection)
            sleeve.forwarder.set_standby(now, on=neighbour.connection.standby)
            renewal = None if sleeve.keys is None else sleeve.keys.renewal
            # also later: a predecessor of an earlier release hands over without this field
            if renewal is not None and neighbour.connection.renews_keys and not renewal.agreed:
                renewal.agreed, renewal.initiates = True, neighbour.connection.outbound
                self._run_actions(name, sleeve, now)
            if neighbour.connection.echoes and not sleeve.echoes:
                sleeve.echoes = True
                self._watch(sleeve)
            if neighbour.connection.heard_us and sleeve.forwarder.state is State.PENDING:
                sleeve.forwarder.control(HEARTBEAT_ACK, b"", now)
                self._run_actions(name, sleeve, now)
        self.streams.update(now, whole=whole)
        self._choose_transit()

    def take_over(self, keys: Mapping[bytes, HandedKeys]) -> None:
        """Continue the key renewals of the previous router, after its state was applied."""
        now = time.monotonic()
        for name, sleeve in self._connections.items():
            if sleeve.keys is None:
                continue
            if name in keys:
                sleeve.keys.take_over(keys[name])
            if self._table.applied.connections[name].fast:
                # Until it misses our VXLAN heartbeats, the neighbour sends by ESP, and this router
                # would make no association for a new key.
                sleeve.keys.paused_until = now + 2 * SILENT_S
            self._run_actions(name, sleeve, now)

    def control(self, message: OverlayMessage) -> None:
        """Handle a message that a neighbour sent over TCP."""
        sleeve = self._connections.get(message.peer)
        if sleeve is None or sleeve.conn != message.conn:
            log.debug("message for a closed connection", extra=kv(conn=message.conn))
            return
        if message.overlay == ECHO:
            self.liveness.suspect(sleeve.index)
            return
        if (message.kind, message.data) == _ECHO_MISTAKEN:
            self.liveness.reset(sleeve.index)
            self.liveness.reset(sleeve.index, FAST)
            self._liveness_changed(sleeve.index)
        now = time.monotonic()
        self.streams.control(message.peer, message.kind, now)
        sleeve.forwarder.control(message.kind, message.data, now)
        self._run_actions(message.peer, sleeve, now)

    def fail(self, name: bytes, reason: str) -> None:
        """Give up the mesh connection to a neighbour, if there is one."""
        if (sleeve := self._connections.get(name)) is not None:
            sleeve.forwarder.fail(reason)
            self._run_actions(name, sleeve, time.monotonic())

    def limit(self, name: bytes, bridge_mtu: int) -> None:
        """Limit a neighbour's packets to its bridge's MTU, since it drops longer ones silently."""
        sleeve = self._connections.get(name)
        if sleeve is not None and sleeve.bridge_mtu != bridge_mtu:
            sleeve.bridge_mtu = bridge_mtu
            self._set_mtu(name, sleeve)

    def _set_mtu(self, name: bytes, sleeve: SleeveConnection) -> None:
        path = sleeve.forwarder.path
        mtu = min(sleeve.forwarder.mtu, sleeve.bridge_mtu or sleeve.forwarder.mtu)
        # the neighbour would reassemble the underlay's fragments, and its bridge drop the packet
        stack_frag = sleeve.forwarder.stack_frag and not sleeve.bridge_mtu
        self._datapath.set_mtu(sleeve.index, mtu, sleeve.cipher.overhead, stack_frag=stack_frag)
        if not sleeve.forwarder.on_stream:
            self._emit(PathMtuChanged(name, mtu, path.kernel_bytes))

    def _begin(self, name: bytes, neighbour: Neighbour, now: float) -> SleeveConnection:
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
            # neighbours' probes then arrive together too, if the hosts' clocks agree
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
        )
        if connection.outbound and connection.addr and connection.source:
            chosen = self._chosen_source(connection, connection.addr)
            sleeve.follows_route = chosen == connection.source
        if name in self._table.keys_refused:
            forwarder.fail("the session key was used before")
        elif connection.key:
            renewal = Renewal.begin(connection.key, now, initiates=False, agreed=False)
            sleeve.keys = ForwarderKeys(self._datapath, sleeve.index, connection.uid, renewal)
        forwarder.timeout(now)
        self._run_actions(name, sleeve, now)
        return sleeve

    def _repeat_state(self, name: bytes, sleeve: SleeveConnection, connection: Connection) -> None:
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
            return  # a static link has no heartbeats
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
            # overhead and source address are those of the connection's family
            if sleeve.untrusted or Family.of(event.addr) is not neighbour.connection.family:
                self._datapath.count(_WRONG_ADDRESS, 1)
                return
        if not sleeve.forwarder.heartbeat(event.uid, event.addr, event.port, now):
            self._datapath.count(_STRAY, 1)
        elif not event.by_stream:
            self.streams.udp_heartbeat(name, now)

    def follow_routes(self) -> None:
        """Send from the address that the kernel chooses now, where that is needed, and announce it.

        An acceptor keeps the address that was dialled for as long as the host has it, since the
        dialer's NAT or firewall may admit no other.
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

    def _chosen_source(self, connection: Connection, addr: str) -> str:
        """Return the kernel's choice of a source for an address, if the connection may use it."""
        path = find_route(addr)
        if path is None or not connection.trusts(path.source):
            return ""
        is_new = path.source != connection.source
        return "" if is_new and self._table.is_recursive(addr, path.source) else path.source

    def refresh_kernel_mtu(self, index: int) -> bool:
        """Read the kernel's path MTU for a forwarder; return False if it is a static link's."""
        for name, sleeve in self._connections.items():
            if sleeve.index == index:
                now = time.monotonic()
                self._read_kernel_mtu(name, sleeve, now)
                self._run_actions(name, sleeve, now)
                return True
        return False

    def reprobe(self, name: bytes, *, test: bool) -> None:
        """Re-probe a neighbour's path MTU, as :meth:`Forwarder.reprobe` does."""
        if (sleeve := self._connections.get(name)) is not None:
            now = time.monotonic()
            sleeve.forwarder.reprobe(now, test=test)
            self._run_actions(name, sleeve, now)

    # --- for streams -----------------------------------------------------------------------------

    def use_stream(self, name: bytes, now: float, *, on: bool) -> None:
        """Follow a change between a neighbour's stream and UDP."""
        sleeve = self._connections[name]
        sleeve.forwarder.use_stream(now, on=on)
        if on and self._table.applied.connections[name].heard_us:
            sleeve.forwarder.control(HEARTBEAT_ACK, b"", now)
        self._run_actions(name, sleeve, now)
        if on and sleeve.reported.is_given_up:
            self.liveness.hold(sleeve.index, 0)  # the hold-down was UDP's
        elif not on:
            self.liveness.suspect(sleeve.index)

    def withdraw(self, name: bytes) -> None:
        """Have routes avoid a connection, whose stream is about to close."""
        self.liveness.hold(self._connections[name].index, 2 * LINGER_S)

    def probe_udp(self, name: bytes, now: float) -> None:
        """Send a heartbeat over UDP, if the neighbour's address is known."""
        sleeve = self._connections[name]
        heartbeat = _ETH_ZEROS + sleeve.forwarder.uid.to_bytes(8, "big")
        self._send(name, sleeve, heartbeat, now, df=True, by_udp=True)

    def responds(self, name: bytes) -> bool:
        """Return whether datagrams pass to a neighbour and back."""
        sleeve = self._connections.get(name)
        return sleeve is not None and sleeve.reported in (LinkState.ALIVE, LinkState.HELD)

    # --- liveness --------------------------------------------------------------------------------

    def _watch(self, sleeve: SleeveConnection) -> None:
        if sleeve.echoes and sleeve.forwarder.state is State.ESTABLISHED:
            self.liveness.watch(sleeve.index, sleeve.forwarder.uid)

    def _choose_transit(self) -> None:
        """Keep probing the links that are retained, or that relay frames of other peers."""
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
            sleeve.forwarder.announce()  # a NAT may have given us another port
            self._run_actions(name, sleeve, time.monotonic())
        elif before.is_given_up and not state.is_given_up:
            log.info("neighbour responds again", extra=kv(peer=PeerName(name)))
        self._notify(name)

    # --- time ------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Call each forwarder at its deadline, until cancelled."""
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
        """Advance the key renewal by a message, or else by the time."""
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
            self._notify(name)  # ESP must have the keys before the frame promises them
            if keys.renewal.current.number and state is State.ESTABLISHED:
                self._emit(OverlayEstablished(name, sleeve.conn, key_renewed=True))
        if frame:
            self._send(name, sleeve, frame, now, df=True)

    # --- forwarders' actions ---------------------------------------------------------------------

    def _run_actions(self, name: bytes, sleeve: SleeveConnection, now: float) -> None:
        changed = False
        while actions := sleeve.forwarder.take_actions():
            for action in actions:
                self._do(name, sleeve, action, now)
                changed |= isinstance(action, SetAddress | SetMtu | Established | Failed)
        if (deadline := sleeve.forwarder.deadline) is not None:
            self._timers.set_by(name, deadline)
        # also after a failure: frames go on while no control is there to remove the connection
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
        """Send one special frame. If the socket is full the frame is lost, and repeated in time."""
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
        try:
            kernel_bytes = self._kernel_mtu(forwarder.addr, forwarder.port, sleeve.source)
        except UnderlayError as err:
            log.debug("path MTU unknown", extra=kv(peer=PeerName(name), err=str(err)))
        else:
            forwarder.handle_kernel_mtu(kernel_bytes, now)


def _same(sleeve: SleeveConnection, neighbour: Neighbour | None) -> bool:
    return (
        neighbour is not None
        and neighbour.connection.conn == sleeve.conn
        and neighbour.forwarder == sleeve.index
    )
