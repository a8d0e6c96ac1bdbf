"""The fast path: decides for which neighbours the kernel forwards frames over VXLAN.

For each suitable neighbour this module keeps a *link*, the Sans-IO state machine of
:mod:`weftnet.router.fast_path.link`. It writes the neighbour's address and MTU into a BPF map, and
native/src/tables/fdb.c keeps a copy of the FDB in another map. As soon as a link is up, the kernel
forwards frames between known containers without the router. All other frames go over the sleeve,
and so do all frames while the link is not up. The devices and programs are set up in
:mod:`weftnet.router.fast_path.kernel`. Everything here runs on the main event loop.

On an encrypted connection the kernel encrypts with ESP (:mod:`weftnet.router.fast_path.esp`). That
needs IPsec in the kernel, IPv4, and one end that asks for ESP, as Weave Net does. Any other
encrypted connection has no link. When a connection becomes encrypted, its link ends before the new
key is installed.

Ref: native/bpf/fast.bpf.c; docs/protocol/sleeve.md#fast-datapath.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Mapping, Set
from functools import partial
from typing import Final

import anyio
import msgspec

from weftnet.base.backoff import Backoff
from weftnet.base.errors import PlatformError, RemoteProtocolError
from weftnet.base.ip import Family, pack
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.reconciler import keep_running
from weftnet.base.signals import Signal
from weftnet.base.threads import run_in_thread
from weftnet.base.timers import TimerTask
from weftnet.base.trigger import Trigger
from weftnet.contract.ipc import ConnectionSpec, OverlayFailed, OverlayMessage, PeerSpec, ToControl
from weftnet.contract.overlays import FAST, FAST_OFFER, FAST_RETRY_S, FAST_SILENCE, VXLAN_PORT_STEP
from weftnet.linux import uapi
from weftnet.linux.event_socket import EventSocket, route_events
from weftnet.linux.routes import ADDRESS_GROUP, ROUTING_GROUPS
from weftnet.linux.xfrm import Direction
from weftnet.native.datapath import Datapath, Event
from weftnet.native.fast import FastCounts, Vnis
from weftnet.router.connections.connections import SleeveConnection, SleeveConnections
from weftnet.router.connections.forwarder import State
from weftnet.router.fast_path import pmtu_hints
from weftnet.router.fast_path.esp import EspLink, EspManager, esp_mtu
from weftnet.router.fast_path.kernel import KernelPath
from weftnet.router.fast_path.link import (
    SLOW_HEARTBEAT_S,
    FastLink,
    FastState,
    SendHeartbeat,
    SendMessage,
)
from weftnet.router.liveness import LinkStatus
from weftnet.router.peer_table import Neighbour, PeerTable

log = logging.getLogger(__name__)

_ON_STREAM: Final = "frames go over TCP"


class _Entry(msgspec.Struct):
    """A neighbour whose frames the kernel may forward."""

    connection: ConnectionSpec
    peer: int
    forwarder: int
    link: FastLink
    #: Our address and the neighbour's address on the sleeve. VXLAN uses the same addresses.
    direction: Direction
    #: Our short ID and the neighbour's short ID.
    ids: tuple[int, int]
    #: The kernel's counters for this peer index when the link began.
    before: FastCounts
    #: None for an unencrypted connection.
    esp: EspLink | None = None
    #: The addresses, short IDs and MTU that were last written to the kernel's map.
    programmed: tuple[Direction, tuple[int, int], int] | None = None
    #: The source address of the last heartbeat if it was outside the trusted subnets; otherwise "".
    untrusted: str = ""


class NoFastPath:
    """Replaces :class:`FastPath` while the router forwards all frames itself, for ``reason``.

    ``lacks_ipsec`` says that the reason is a kernel without IPsec. The reason that status shows for
    each neighbour then comes from ``esp_manager``.
    """

    def __init__(
        self, reason: str, table: PeerTable, esp_manager: EspManager, *, lacks_ipsec: bool = False
    ) -> None:
        self.reason = reason
        self._table = table
        self._esp_manager = esp_manager
        self._lacks_ipsec = lacks_ipsec
        self.unencrypted_links: Mapping[bytes, tuple[int, Direction]] = {}

    @property
    def should_retry(self) -> bool:
        """Whether opening the fast path should be tried again.

        If only IPsec is lacking, a retry is useful only while some connection asks for ESP.
        """
        connections = self._table.applied.connections.values()
        return not self._lacks_ipsec or any(map(_wants_esp, connections))

    def subscribe(self, listener: Callable[[], None]) -> None:
        """Do nothing: there are no links that could change."""

    def withdraw(self, connections: Mapping[bytes, ConnectionSpec]) -> None:
        """Do nothing: the kernel has no neighbours."""

    def offer(self, changed: Iterable[bytes] | None = None) -> None:
        """Do nothing: the kernel forwards for no neighbour."""

    def counts(self, name: bytes) -> FastCounts:  # noqa: ARG002
        """Return zero counts."""
        return FastCounts()

    def off_reason(self, name: bytes) -> str:
        """Return why the kernel does not forward a neighbour's frames."""
        if self._lacks_ipsec and (neighbour := self._table.neighbour(name)) is not None:
            return self._esp_manager.refusal(name, neighbour.connection)
        return self.reason

    def close(self) -> None:
        """Close IPsec, if it was opened. Blocking."""
        self._esp_manager.close()


class FastPath:
    """The VXLAN links to a router's neighbours."""

    def __init__(
        self,
        kernel: KernelPath,
        datapath: Datapath,
        table: PeerTable,
        connections: SleeveConnections,
        emit: Callable[[ToControl], None],
    ) -> None:
        self.kernel = kernel
        self._datapath = datapath
        self._table = table
        self._connections = connections
        self._emit = emit
        self._port = kernel.esp_manager.vxlan_port - VXLAN_PORT_STEP
        self._links: dict[bytes, _Entry] = {}
        self._peers: Mapping[bytes, PeerSpec] = {}
        self._short_ids: dict[int, bytes] = {}
        #: The cached result of ``route_refusal``, by connection number and addresses. It is valid
        #: until the host's routes change.
        self._route_refusals: dict[tuple[int, Direction], str] = {}
        self._timers = TimerTask(self._timeout, "send VXLAN heartbeats")
        #: The peer index and addresses of each peer to which the kernel forwards unencrypted.
        self.unencrypted_links: dict[bytes, tuple[int, Direction]] = {}
        self._listeners: list[Callable[[], None]] = []
        self._esp_wanted = Trigger()
        self.is_started = False
        #: Emitted when one of the kernel's path MTUs may have changed.
        self.mtu_hinted = Signal[[]]()

    def subscribe(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` after each change of :attr:`unencrypted_links`."""
        self._listeners.append(listener)

    def set_unencrypted_link(self, name: bytes, link: tuple[int, Direction] | None) -> None:
        """Set an entry of :attr:`unencrypted_links`, or remove it if ``link`` is None."""
        before = self.unencrypted_links.pop(name, None)
        if link is not None:
            self.unencrypted_links[name] = link
        for listener in self._listeners if link != before else ():
            listener()

    def start(self) -> None:
        """Let the kernel begin to forward frames."""
        kernel = self.kernel
        kernel.maps.start_fdb_sync(self._datapath)
        for neighbour in self._table.neighbours.values():
            # After a handover, neighbours keep using the predecessor's ESP associations for a
            # while. Accept their VXLAN meanwhile.
            addr = neighbour.connection.addr
            if neighbour.connection.key and addr and kernel.esp_manager.admits_only_esp(addr):
                self._datapath.set_vxlan(neighbour.forwarder, addr)
        kernel.run_programs()
        self.is_started = True
        self._connections.liveness.send_vxlan_requests_by(kernel.heartbeats.fileno())
        self._connections.subscribe(self._reconcile)
        self.offer()

    def close(self) -> None:
        """Remove the devices and programs, so that all frames take the sleeve. Blocking."""
        self.kernel.maps.stop_fdb_sync(self._datapath)
        self.kernel.close()

    # --- links begin and end ---------------------------------------------------------------------

    def withdraw(self, connections: Mapping[bytes, ConnectionSpec]) -> None:
        """End each link that ``connections`` no longer allow. Call this before they are applied."""
        for name, entry in list(self._links.items()):
            after = connections.get(name)
            has_esp = entry.esp is not None
            if (
                after is None
                or after.conn != entry.connection.conn
                or _is_unencrypted(after) == has_esp
            ):
                self._end(name)

    def _end(self, name: bytes) -> None:
        entry = self._links.pop(name)
        self.kernel.maps.clear_peer(entry.peer)
        self.kernel.maps.set_echoes(entry.link.uid, None)
        self._connections.liveness.watch(entry.forwarder, None, FAST)
        self.set_unencrypted_link(name, None)
        self._datapath.set_vxlan(entry.forwarder, "")
        if entry.esp is not None:
            entry.esp.close()
            conn = entry.connection.conn
            self.kernel.esp_manager.give_up(name, conn, "its IPsec keys were used before")

    def _fall_back(self, name: bytes) -> None:
        """End the link of a connection that stays, and make the neighbour stop using VXLAN too."""
        entry = self._links[name]
        self._end(name)
        conn = entry.connection.conn
        if not entry.connection.bridge_loses:
            self._emit(OverlayMessage(name, conn, FAST_SILENCE, overlay=FAST))
        elif entry.esp is not None:
            self._reconnect(name, entry, "the kernel stopped encrypting for this peer")
        elif entry.link.mtu:
            self._reconnect(name, entry, "the kernel stopped forwarding for this peer")

    def _reconnect(self, name: bytes, entry: _Entry, reason: str) -> None:
        # A Weave Net router keeps sending VXLAN, by the flow entries in its kernel, until its
        # routes change. Closing the connection forces such a change.
        self._emit(OverlayFailed(name, entry.connection.conn, reason))

    def offer(self, changed: Iterable[bytes] | None = None) -> None:
        """Begin, update or end links so that they match the applied state.

        If ``changed`` is given, check only these neighbours and those whose short ID has changed.
        """
        names = set(changed or ())
        before, self._peers = self._peers, self._table.peers
        if before != self._peers:
            self._update_short_ids()
            names.update(name for name, peer in self._peers.items() if before.get(name) != peer)
        if changed is None or self._table.name in names:
            names = {*self._links, *self._table.applied.connections}
        for name in names:
            self._reconcile(name)

    def _reconcile(self, name: bytes) -> None:
        """Begin, update or end one neighbour's link to match the state of its connection."""
        neighbour = self._table.neighbour(name)
        sleeve = self._connections.get(name)
        if neighbour is not None and _wants_esp(neighbour.connection):
            self._esp_wanted.set()
        if neighbour is None or sleeve is None or self._refusal(name, neighbour):
            if name in self._links:
                self._fall_back(name)
            return
        now = time.monotonic()
        entry = self._links.get(name)
        if entry is not None and entry.direction != _direction(sleeve):
            self._move(name, entry, _direction(sleeve))
            self._reconcile(name)
            return
        try:
            if entry is None:
                entry = self._links[name] = self._begin(neighbour, sleeve, now)
            # Always replace the stored ConnectionSpec. The first one contains the key from the
            # handshake, which must not stay in memory.
            entry.connection = neighbour.connection
            if entry.esp is not None and sleeve.keys is not None:
                entry.esp.update(sleeve.keys.renewal, neighbour.connection.fast_offer)
        except (PlatformError, RemoteProtocolError) as err:
            if entry is not None:
                self._fall_back(name)
            self._leave_to_router(name, neighbour.connection.conn, str(err))
            return
        entry.ids = self._ids(name)
        entry.link.set_acknowledged(neighbour.connection.fast_heard_us, now)
        self._run_actions(name, entry)

    def _begin(self, neighbour: Neighbour, sleeve: SleeveConnection, now: float) -> _Entry:
        kernel, connection, direction = self.kernel, neighbour.connection, _direction(sleeve)
        name = connection.peer
        esp: EspLink | None = None
        if _is_unencrypted(connection):
            kernel.maps.block_cleartext(direction.target, 0)
        else:
            kernel.maps.block_cleartext(direction.target, kernel.esp_manager.vxlan_port)
            assert sleeve.keys is not None
            names = (self._table.name, name)
            esp = kernel.esp_manager.begin(sleeve.keys.renewal, direction, names, kernel.guard)
            self._datapath.set_vxlan(neighbour.forwarder, direction.target)
            self._emit(OverlayMessage(name, connection.conn, FAST_OFFER, esp.offer, overlay=FAST))
        link = FastLink(
            connection.uid,
            now,
            heard_us=connection.fast_heard_us,
            replies=not connection.bridge_loses,
        )
        peer = self._table.index_of(name)
        kernel.maps.set_echoes(connection.uid, peer)
        ids, before = self._ids(name), kernel.maps.counts(peer)
        return _Entry(connection, peer, neighbour.forwarder, link, direction, ids, before, esp)

    def _move(self, name: bytes, entry: _Entry, direction: Direction) -> None:
        """Move a link to the sleeve's new addresses. A link with ESP cannot move, and so ends."""
        if entry.esp is not None:
            self._fall_back(name)
            return
        entry.direction = direction
        self._datapath.set_vxlan(entry.forwarder, "")

    def _ids(self, name: bytes) -> tuple[int, int]:
        """Return our short ID and the neighbour's short ID. A peer without one has -1."""
        peers = self._table.peers
        return peers[self._table.name].short_id, peers[name].short_id

    def _update_short_ids(self) -> None:
        peers = self._table.peers
        owners = {peer.short_id: name for name, peer in peers.items() if peer.short_id >= 0}
        # Keep a short ID with its old owner until another peer takes it, since neighbours may still
        # be using it.
        owners = {k: v for k, v in self._short_ids.items() if v in peers} | owners
        for short_id in self._short_ids.keys() - owners.keys():
            self.kernel.maps.set_short_id(short_id, None)
        for short_id, name in owners.items():
            if self._short_ids.get(short_id) != name:
                self.kernel.maps.set_short_id(short_id, name)
        self._short_ids = owners

    def _refusal(self, name: bytes, neighbour: Neighbour | None) -> str:
        """Return the reason why a neighbour cannot have a link; "" if it can."""
        sleeve = self._connections.get(name)
        if neighbour is None or sleeve is None:
            return "it is not a neighbour"
        if neighbour.connection.not_offered:
            return neighbour.connection.not_offered
        if not _is_unencrypted(neighbour.connection) and (
            why := self.kernel.esp_manager.refusal(name, neighbour.connection)
        ):
            return why
        if not neighbour.connection.fast and not _is_unencrypted(neighbour.connection):
            return "it is encrypted, and one end does not offer ESP"
        if not neighbour.connection.fast:
            return "the peer does not offer the fast path"
        # While frames take a TCP stream, a link with ESP is paused instead of ended, because its
        # keys could not be installed a second time.
        if sleeve.forwarder.on_stream and not (name in self._links and self._links[name].esp):
            return _ON_STREAM
        if sleeve.forwarder.state is not State.ESTABLISHED:
            return "the sleeve is not established"
        if sleeve.forwarder.port != self._port:
            return f"the neighbour uses UDP port {sleeve.forwarder.port}, not {self._port}"
        if min(self._ids(name)) < 0:
            return "one end has no short ID"
        connection, direction = neighbour.connection, _direction(sleeve)
        if (key := (connection.conn, direction)) not in self._route_refusals:
            self._route_refusals[key] = self.kernel.route_refusal(
                direction,
                trusted=bool(connection.trusted),
                esp=bool(connection.key),
                weave_net=connection.bridge_loses,
            )
        return self._route_refusals[key]

    # --- heartbeats ------------------------------------------------------------------------------

    def handle_heartbeat(self, event: Event) -> None:
        """Handle a heartbeat that arrived over VXLAN."""
        found = (each for each in self._links.items() if each[1].link.uid == event.uid)
        name, entry = next(found, (b"", None))
        if entry is None or not event.addr or Family.of(event.addr) is not entry.connection.family:
            return
        if entry.esp is not None:
            if not event.by_esp or event.addr != entry.direction.target:
                return  # The IPsec policy covers only the link's own address.
        elif not entry.connection.trusts(event.addr):
            entry.untrusted = event.addr
            return
        entry.untrusted = ""
        # Behind NAT, or before Linux 6.0, the neighbour's VXLAN may come from another address than
        # its sleeve datagrams.
        self._datapath.set_vxlan(entry.forwarder, event.addr)
        entry.link.heartbeat(event.uid, event.frame_len, time.monotonic())
        self._run_actions(name, entry)

    async def run(self) -> None:
        """Send heartbeats, and watch the tc hooks, path MTUs and IPsec, until cancelled."""
        async with anyio.create_task_group() as tasks:
            watch_hints = partial(pmtu_hints.watch, self._reprobe_paths)
            tasks.start_soon(keep_running, "watch for lower path MTUs", watch_hints)
            tasks.start_soon(keep_running, "watch the hooks of the fast path", self._watch_host)
            tasks.start_soon(keep_running, "watch the kernel's IPsec", self._watch_ipsec)
            await self._timers.run()

    async def _watch_ipsec(self) -> None:
        """Watch the kernel's IPsec. If it is not open yet, open it when a connection wants ESP."""
        manager, backoff = self.kernel.esp_manager, Backoff(*FAST_RETRY_S)
        while manager.ipsec is None:
            await self._esp_wanted.wait()
            await anyio.sleep(backoff.next_delay())
            await run_in_thread(partial(manager.open, remove_old=False))
            self.offer()
        await manager.watch(self.check_esp)

    async def _watch_host(self) -> None:
        groups = uapi.RTMGRP_TC | ADDRESS_GROUP
        # A host's routes may change all the time. So a route event does not trigger a check, but
        # waits in the socket ``routing`` until the next check reads it.
        with route_events(groups | ROUTING_GROUPS) as routing, route_events(groups) as events:
            self._route_refusals.clear()
            await events.watch(partial(self._check_host, routing), interval_s=SLOW_HEARTBEAT_S)

    def _check_host(self, routing: EventSocket) -> None:
        """Restore the tc hooks. If ``routing`` has events, check each link's route again."""
        guarded = any(each.esp is not None for each in self._links.values())
        if self.kernel.check_hooks(guarded=guarded):
            for entry in self._links.values():
                if not entry.connection.bridge_loses:
                    entry.link.probe(time.monotonic())
        connections = self._table.applied.connections.values()
        self.kernel.esp_manager.remove_inherited(connections, time.monotonic())
        # Discard the cached route checks of encrypted connections every time. They also depend on
        # the guards (the BPF programs that drop unencrypted VXLAN), whose changes cause no event.
        valid = set() if routing.discard() else {each.conn for each in connections if not each.key}
        self._route_refusals = {
            key: refusal for key, refusal in self._route_refusals.items() if key[0] in valid
        }
        self.offer()

    def _reprobe_paths(self, targets: Set[bytes]) -> None:
        # The kernel may ignore an ICMP error, because of a sysctl or because the error quotes too
        # little of the packet. So the sleeve also probes each path that an ICMP error has named.
        for name, entry in list(self._links.items()):
            named = pack(entry.direction.target) in targets
            self._connections.reprobe(name, test=named)
        self.mtu_hinted.emit()

    def check_esp(self) -> None:
        """End the links whose IPsec associations were removed by another program."""
        for name, entry in list(self._links.items()):
            if entry.esp is None or entry.esp.intact():
                continue
            self._fall_back(name)
            conn = entry.connection.conn
            self._leave_to_router(name, conn, "IPsec was removed from the kernel")

    def _leave_to_router(self, name: bytes, conn: int, reason: str) -> None:
        self.kernel.esp_manager.give_up(name, conn, reason)
        log.warning(
            "no ESP for this peer; the router encrypts",
            extra=kv(peer=PeerName(name), reason=reason),
        )

    def _timeout(self, name: bytes, now: float) -> None:
        if (entry := self._links.get(name)) is not None:
            entry.link.timeout(now)
            self._run_actions(name, entry)

    def _run_actions(self, name: bytes, entry: _Entry) -> None:
        echoes = self._echoes(entry)
        is_suspect = echoes.state.is_given_up and entry.link.state is FastState.UP
        entry.link.set_idle(echoes.is_idle and not is_suspect, time.monotonic())
        # Update the kernel's map first, because the BPF program takes the destination of our
        # heartbeats from the neighbour's entry there.
        self._program_kernel(name, entry)
        for action in entry.link.take_actions():
            match action:
                case SendHeartbeat():
                    self._send_heartbeat(name, entry)
                case SendMessage(kind) if kind == FAST_SILENCE and entry.connection.bridge_loses:
                    self._reconnect(name, entry, "VXLAN heartbeats have stopped")
                case SendMessage(kind):
                    self._emit(OverlayMessage(name, entry.connection.conn, kind, overlay=FAST))
        self._timers.set_by(name, entry.link.deadline)

    def _program_kernel(self, name: bytes, entry: _Entry) -> None:
        sleeve = self._connections.get(name)
        mtu = 0
        if entry.link.mtu and entry.connection.bridge_loses:
            self._connections.limit(name, entry.link.mtu)
        is_up = entry.link.state is FastState.UP and not self._is_on_stream(name)
        # Keep sending echoes on a link that is on hold. Otherwise a single heartbeat would bring
        # back a link that the echoes have found broken.
        is_watched = is_up or entry.link.state is FastState.ON_HOLD
        uid = entry.link.uid if is_watched and entry.connection.echoes else None
        self._connections.liveness.watch(entry.forwarder, uid, FAST)
        if is_up and sleeve is not None and not self._echoes(entry).state.is_given_up:
            mtu = min(entry.link.mtu, self._path_mtu(entry, sleeve))
        programmed = (entry.direction, entry.ids, mtu)
        if programmed == entry.programmed:
            return
        was_up = entry.programmed is not None and entry.programmed[-1] > 0
        self.kernel.maps.set_peer(
            entry.peer,
            entry.direction.target,
            Vnis.of_short_ids(*entry.ids),
            mtu,
            source=entry.direction.source,
            sealed=entry.esp is not None,
            # With ``packed``, the kernel leaves bursts of small UDP packets to the router. Do not
            # set it for Weave Net, whose sleeve is slow, or if ESP was explicitly requested.
            packed=entry.esp is None and not entry.connection.bridge_loses,
        )
        entry.programmed = programmed
        forwards_unencrypted = mtu > 0 and entry.esp is None
        self.set_unencrypted_link(
            name, (entry.peer, entry.direction) if forwards_unencrypted else None
        )
        if was_up != (mtu > 0):
            log.info(
                "fast path up" if mtu else "fast path down; using sleeve",
                extra=kv(peer=PeerName(name), overlay=FAST if mtu else "sleeve", mtu=mtu or None),
            )

    def _is_on_stream(self, name: bytes) -> bool:
        sleeve = self._connections.get(name)
        return sleeve is not None and sleeve.forwarder.on_stream

    def _echoes(self, entry: _Entry) -> LinkStatus:
        return self._connections.liveness.status(entry.forwarder, FAST)

    def _send_heartbeat(self, name: bytes, entry: _Entry) -> None:
        """Send a heartbeat of the maximum frame size. A lost heartbeat is repeated soon."""
        sleeve = self._connections.get(name)
        if sleeve is None or (entry.esp and not entry.esp.ready):
            return
        self.send_heartbeat(entry.peer, entry.link.uid, self._path_mtu(entry, sleeve))

    def send_heartbeat(self, peer: int, uid: int, path_mtu: int) -> None:
        """Send a heartbeat to a peer index, which must have an entry in the kernel's map."""
        try:
            self.kernel.heartbeats.send(peer, uid, min(self.kernel.port_mtu, path_mtu))
        except OSError as err:
            log.debug("VXLAN heartbeat not sent", extra=kv(err=str(err)))

    @staticmethod
    def _path_mtu(entry: _Entry, sleeve: SleeveConnection) -> int:
        mtu = sleeve.forwarder.path.mtu
        return mtu if entry.esp is None else esp_mtu(mtu)

    # --- reports ---------------------------------------------------------------------------------

    def counts(self, name: bytes) -> FastCounts:
        """Return the counts of the frames that the kernel forwarded on a neighbour's link."""
        entry = self._links.get(name)
        if entry is None:
            return FastCounts()
        return self.kernel.maps.counts(entry.peer).since(entry.before)

    def off_reason(self, name: bytes) -> str:
        """Return why the kernel does not forward a neighbour's frames; "" if it does."""
        entry = self._links.get(name)
        if entry is None:
            return self._refusal(name, self._table.neighbour(name))
        if self._is_on_stream(name):
            return _ON_STREAM
        reason = entry.link.reason(
            time.monotonic(), echoes=self._echoes(entry), cause=self.kernel.conflict
        )
        if reason and entry.untrusted:
            return f"its VXLAN comes from {entry.untrusted}, outside --trusted-subnets"
        return reason


class FastPathRef:
    """The one place that holds a router's fast path, or the reason why it has none.

    The fast path is opened after most of its users are built, and possibly only at a later attempt.
    Users therefore read :attr:`current` each time instead of keeping a copy.
    """

    def __init__(self, initial: NoFastPath) -> None:
        self._current: FastPath | NoFastPath = initial
        #: Emitted when the fast path has been opened, before it is started.
        self.opened = Signal[[FastPath]]()

    @property
    def current(self) -> FastPath | NoFastPath:
        """The result of the last attempt to open the fast path."""
        return self._current

    def set(self, fast: FastPath | NoFastPath) -> None:
        """Store the result of an attempt to open the fast path. On success, emit :attr:`opened`."""
        self._current = fast
        if isinstance(fast, FastPath):
            self.opened.emit(fast)


def _direction(sleeve: SleeveConnection) -> Direction:
    return Direction(sleeve.source, sleeve.forwarder.addr)


def _wants_esp(connection: ConnectionSpec) -> bool:
    return connection.fast and not _is_unencrypted(connection)


def _is_unencrypted(connection: ConnectionSpec) -> bool:
    return connection.cipher == "none" and not connection.key
