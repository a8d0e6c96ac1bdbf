"""The fast path on a real router: the neighbours whose frames the kernel carries over VXLAN.

Shell around :mod:`router.fast_path.link`, on the main loop. The kernel has a copy of the FDB, which
native/src/tables/fdb.c updates, and the address and MTU of each neighbour, which are set here. As
soon as a link is up, frames between known containers pass without the router. All other frames go
over the sleeve, as do all frames while the link is not up. Devices and programs are in
:mod:`router.fast_path.kernel`.

The kernel carries encrypted frames by ESP (:mod:`router.fast_path.esp`). That needs IPsec in the
kernel, and a neighbour that uses secretbox, as Weave Net does; any other encrypted connection has
no link. A connection that becomes encrypted loses its link before the new key is in force.

Ref: native/bpf/fast.bpf.c; docs/protocol/sleeve.md#fast-datapath.
"""

from __future__ import annotations

import logging
import math
import socket
import time
from collections.abc import Callable, Mapping, Set

import anyio
import msgspec

from weftnet.base.errors import PlatformError, RemoteProtocolError
from weftnet.base.ipc import Connection, OverlayFailed, OverlayMessage, ToControl
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.overlays import FAST, FAST_OFFER, FAST_SILENCE, VXLAN_PORT_STEP
from weftnet.native.datapath import Datapath, Event
from weftnet.native.fast import FastCounts
from weftnet.router.fast_path import narrowing
from weftnet.router.fast_path.esp import EspLink, esp_mtu
from weftnet.router.fast_path.heartbeats import HeartbeatSender
from weftnet.router.fast_path.kernel import NO_IPSEC, KernelPath
from weftnet.router.fast_path.link import FastLink, FastState, SendHeartbeat, SendMessage
from weftnet.router.paths.connections import SleeveConnection, SleeveConnections
from weftnet.router.paths.forwarder import State
from weftnet.router.peer_table import Neighbour, PeerTable

log = logging.getLogger(__name__)


class _Carried(msgspec.Struct):
    """A neighbour whose frames the kernel may carry.

    ``told`` are the address, short IDs and MTU that the kernel was last given. ``esp`` is set for
    an encrypted connection.
    """

    conn: int
    peer: int
    link: FastLink
    addr: str
    ids: tuple[int, int]
    before: FastCounts
    bridge_loses: bool
    esp: EspLink | None = None
    told: tuple[str, int, int, int] | None = None


class FastPath:
    """The VXLAN links of a router. ``port`` is the sleeve's UDP port."""

    def __init__(
        self,
        datapath: Datapath,
        table: PeerTable,
        connections: SleeveConnections,
        emit: Callable[[ToControl], None],
        port: int,
    ) -> None:
        self._table = table
        self._connections = connections
        self._emit = emit
        self._port = port
        self._links: dict[bytes, _Carried] = {}
        self._short_ids: dict[int, bytes] = {}
        #: Neighbour → its connection and address, and the TUN device on the way to it.
        self._tuns: dict[bytes, tuple[tuple[int, str], str]] = {}
        self._rearm = anyio.Event()
        self._heartbeats: HeartbeatSender | None = None
        self.kernel = KernelPath(datapath, table, port + VXLAN_PORT_STEP)

    def start(self) -> None:
        """Begin to carry frames. Call it after :meth:`KernelPath.open`."""
        kernel = self.kernel
        if kernel.maps is None:
            log.info("no fast path; the router carries all frames", extra=kv(reason=kernel.refused))
            return
        self._heartbeats = HeartbeatSender(kernel.vxlan_port)
        kernel.follow_fdb()
        self.update()
        kernel.run_programs()

    def close(self) -> None:
        """Leave all frames to the sleeve and remove devices and programs. Blocking."""
        self.kernel.close()
        if self._heartbeats is not None:
            self._heartbeats.close()

    # --- links begin and end ---------------------------------------------------------------------

    def leave(self, connections: Mapping[bytes, Connection]) -> None:
        """End the links that are not allowed by the connections about to come into force."""
        for name, carried in list(self._links.items()):
            after = connections.get(name)
            sealed = carried.esp is not None
            if after is None or after.conn != carried.conn or _in_clear(after) == sealed:
                self._end(name)

    def _end(self, name: bytes) -> None:
        carried = self._links.pop(name)
        if self.kernel.maps is not None:
            self.kernel.maps.clear_peer(carried.peer)
        if carried.esp is not None:
            carried.esp.close()
            self.kernel.protection.give_up(name, carried.conn, "its IPsec keys were used before")

    def _withdraw(self, name: bytes) -> None:
        """End the link of a connection that goes on, and tell the neighbour."""
        carried = self._links[name]
        self._end(name)
        if carried.esp is None:
            return
        if carried.bridge_loses:
            # Weave Net would go on sending ESP for a minute; a new connection gets new keys
            reason = "the kernel does not encrypt for it any more"
            self._emit(OverlayFailed(name, carried.conn, reason))
        else:
            self._emit(OverlayMessage(name, carried.conn, FAST_SILENCE, overlay=FAST))

    def update(self) -> None:
        """Adapt all links to changed tables or connections."""
        if self.kernel.maps is None:
            return
        self._update_short_ids()
        self._tuns = {k: v for k, v in self._tuns.items() if k in self._table.neighbours}
        for name in dict.fromkeys((*self._links, *self._table.neighbours)):
            self.follow(name)

    def follow(self, name: bytes) -> None:
        """Begin, change or end one neighbour's link, by the state of its connection."""
        if self.kernel.maps is None:
            return
        neighbour = self._table.neighbour(name)
        if neighbour is None or self._obstacle(name, neighbour):
            if name in self._links:
                self._withdraw(name)
            return
        now = time.monotonic()
        carried = self._links.get(name)
        try:
            if carried is None:
                carried = self._links[name] = self._begin(name, neighbour.connection, now)
            if (
                carried.esp is not None
                and not carried.esp.ready
                and neighbour.connection.fast_offer
            ):
                carried.esp.accept(neighbour.connection.fast_offer)
        except (PlatformError, RemoteProtocolError) as err:
            if carried is not None:
                self._withdraw(name)
            self._leave_to_router(name, neighbour.connection.conn, str(err))
            return
        carried.ids = self._ids(name)
        carried.link.told(neighbour.connection.fast_heard_us, now)
        self._carry_out(name, carried)
        self._rearm.set()

    def _begin(self, name: bytes, connection: Connection, now: float) -> _Carried:
        peer = self._table.index_of(name)
        sleeve = self._connections.get(name)
        if self.kernel.maps is None or sleeve is None:
            raise AssertionError("no link without maps and the sleeve's side")
        addr = sleeve.forwarder.addr
        esp: EspLink | None = None
        if _in_clear(connection):
            self.kernel.maps.close_to(addr, 0)
        else:
            self.kernel.maps.close_to(addr, self.kernel.vxlan_port)
            ourself, guarded = self._table.name, self.kernel.guarded
            esp = self.kernel.protection.begin(name, connection, addr, ourself, guarded)
            self._emit(OverlayMessage(name, connection.conn, FAST_OFFER, esp.offer, overlay=FAST))
        link = FastLink(connection.uid, now, heard_us=connection.fast_heard_us)
        before = self.kernel.maps.counts(peer)
        return _Carried(
            connection.conn,
            peer,
            link,
            addr,
            self._ids(name),
            before,
            connection.bridge_loses,
            esp,
        )

    def _ids(self, name: bytes) -> tuple[int, int]:
        """Return our short ID and the neighbour's, -1 for none."""
        peers = self._table.peers
        return peers[self._table.name].short_id, peers[name].short_id

    def _update_short_ids(self) -> None:
        assert self.kernel.maps is not None
        peers = self._table.peers
        owners = {peer.short_id: name for name, peer in peers.items() if peer.short_id >= 0}
        # a short ID stays its old owner's until another peer has it: neighbours may still use it
        owners = {k: v for k, v in self._short_ids.items() if v in peers} | owners
        for short_id in self._short_ids.keys() - owners.keys():
            self.kernel.maps.set_short_id(short_id, None)
        for short_id, name in owners.items():
            if self._short_ids.get(short_id) != name:
                self.kernel.maps.set_short_id(short_id, name)
        self._short_ids = owners

    def _obstacle(self, name: bytes, neighbour: Neighbour | None) -> str:
        """Return the reason why a neighbour cannot have a link; "" if it can."""
        sleeve = self._connections.get(name)
        if neighbour is None or sleeve is None:
            return "peers of a peers file have no short IDs"
        if not _in_clear(neighbour.connection) and (
            why := self.kernel.protection.obstacle(name, neighbour.connection)
        ):
            return why
        if not neighbour.connection.fast:
            return "one end does not offer the fast path"
        if sleeve.forwarder.state is not State.ESTABLISHED:
            return "the sleeve is not established"
        if sleeve.forwarder.port != self._port:
            return f"the neighbour uses UDP port {sleeve.forwarder.port}, not {self._port}"
        if min(self._ids(name)) < 0:
            return "one end has no short ID"
        # a Weave Net router (bridge_loses) keeps the fast path, since its sleeve has no trains
        if not neighbour.connection.bridge_loses and (tun := self._tun(name, neighbour, sleeve)):
            return f"the path leads through the TUN device {tun}, where the sleeve is faster"
        return ""

    def _tun(self, name: bytes, neighbour: Neighbour, sleeve: SleeveConnection) -> str:
        """Return the TUN device towards a neighbour, or ""; the kernel is asked once for a path.

        The kernel cuts VXLAN into single packets for the program behind such a device, but hands
        over the sleeve's datagrams in whole trains if the program takes these.
        """
        path = neighbour.connection.conn, sleeve.forwarder.addr
        if name not in self._tuns or self._tuns[name][0] != path:
            self._tuns[name] = path, self.kernel.tun_towards(sleeve.forwarder.addr)
        return self._tuns[name][1]

    # --- heartbeats ------------------------------------------------------------------------------

    def heard(self, event: Event) -> None:
        """Handle a heartbeat that arrived over VXLAN."""
        now = time.monotonic()
        for name, carried in self._links.items():
            if carried.esp is not None and (not event.by_esp or event.addr != carried.addr):
                continue  # the IPsec policy is for one address only
            if carried.link.heartbeat(event.uid, event.frame_len, now):
                carried.addr = event.addr
                self._carry_out(name, carried)
                self._rearm.set()
                return

    async def run(self) -> None:
        """Send heartbeats and watch paths and IPsec, until cancelled."""
        async with anyio.create_task_group() as tasks:
            if self.kernel.maps is not None:
                tasks.start_soon(narrowing.watch, self._doubt_paths)
            if self.kernel.protection.ipsec is not None:
                tasks.start_soon(self.kernel.protection.watch, self.check_esp)
            await self._send_heartbeats()

    def _doubt_paths(self, targets: Set[bytes]) -> None:
        # The kernel may ignore an ICMP message: by a setting, or since it quotes too little. So a
        # path that ICMP names is also tested by the sleeve.
        for name, carried in list(self._links.items()):
            self._connections.doubt(name, test=socket.inet_aton(carried.addr) in targets)

    def check_esp(self) -> None:
        """End the links whose IPsec associations were removed by another program."""
        for name, carried in list(self._links.items()):
            if carried.esp is None or carried.esp.intact():
                continue
            self._withdraw(name)
            self._leave_to_router(name, carried.conn, "IPsec was removed from the kernel")

    def _leave_to_router(self, name: bytes, conn: int, reason: str) -> None:
        self.kernel.protection.give_up(name, conn, reason)
        log.warning("router encrypts, not the kernel", extra=kv(peer=PeerName(name), reason=reason))

    async def _send_heartbeats(self) -> None:
        while True:
            self._rearm = anyio.Event()
            earliest = min((each.link.deadline for each in self._links.values()), default=math.inf)
            with anyio.move_on_after(max(0.0, earliest - time.monotonic())):
                await self._rearm.wait()
            now = time.monotonic()
            for name, carried in list(self._links.items()):
                if carried.link.deadline <= now:
                    carried.link.timeout(now)
                    self._carry_out(name, carried)

    def _carry_out(self, name: bytes, carried: _Carried) -> None:
        for action in carried.link.take_actions():
            match action:
                case SendHeartbeat():
                    self._send_heartbeat(name, carried)
                case SendMessage(kind):
                    self._emit(OverlayMessage(name, carried.conn, kind, overlay=FAST))
        self._tell_kernel(name, carried)

    def _tell_kernel(self, name: bytes, carried: _Carried) -> None:
        assert self.kernel.maps is not None
        sleeve = self._connections.get(name)
        mtu = 0
        if carried.link.mtu and carried.bridge_loses:
            self._connections.limit(name, carried.link.mtu)
        if carried.link.state is FastState.UP and sleeve is not None:
            mtu = min(carried.link.mtu, self._path_mtu(carried, sleeve))
        told = (carried.addr, *carried.ids, mtu)
        if told == carried.told or (carried.told is None and not mtu):
            return
        was_up = carried.told is not None and carried.told[-1] > 0
        self.kernel.maps.set_peer(carried.peer, *told, sealed=carried.esp is not None)
        carried.told = told
        if was_up != (mtu > 0):
            log.info(
                "the kernel carries frames" if mtu else "the router carries frames again",
                extra=kv(peer=PeerName(name), overlay=FAST if mtu else "sleeve", mtu=mtu or None),
            )

    def _send_heartbeat(self, name: bytes, carried: _Carried) -> None:
        """Send a heartbeat as long as the longest data; a lost one is repeated soon."""
        sleeve = self._connections.get(name)
        if self._heartbeats is None or sleeve is None or (carried.esp and not carried.esp.ready):
            return
        mtu = min(self.kernel.port_mtu, self._path_mtu(carried, sleeve))
        try:
            self._heartbeats.send(carried.addr, carried.ids, carried.link.uid, mtu)
        except OSError as err:
            log.debug("VXLAN heartbeat not sent", extra=kv(peer=PeerName(name), err=str(err)))

    @staticmethod
    def _path_mtu(carried: _Carried, sleeve: SleeveConnection) -> int:
        mtu = sleeve.forwarder.path.mtu
        return mtu if carried.esp is None else esp_mtu(mtu)

    # --- reports ---------------------------------------------------------------------------------

    def counts(self, name: bytes) -> FastCounts:
        """Return the counts of frames that the kernel carried on a neighbour's connection."""
        carried = self._links.get(name)
        if carried is None or self.kernel.maps is None:
            return FastCounts()
        return self.kernel.maps.counts(carried.peer).since(carried.before)

    def not_fast(self, name: bytes) -> str:
        """Return the reason why the kernel does not carry a neighbour's frames; "" if it does."""
        neighbour = self._table.neighbour(name)
        if self.kernel.refused == NO_IPSEC and neighbour is not None:
            return self.kernel.protection.obstacle(name, neighbour.connection)
        if self.kernel.refused:
            return self.kernel.refused
        carried = self._links.get(name)
        if carried is None:
            return self._obstacle(name, neighbour)
        if carried.link.state is FastState.UP:
            return ""
        return carried.link.reason(time.monotonic()) or "VXLAN heartbeats have just begun"


def _in_clear(connection: Connection) -> bool:
    return connection.cipher == "none" and not connection.key
