"""Detects and breaks forwarding loops through the LANs and bridges that are joined to the overlay.

:mod:`weftnet.host.lans.loop_guard` explains the probing and decides which ports may forward. As in
that module, a *connection* is a bridge port that leads to a LAN. This module does the I/O: it sends
and receives the probes, and sets the ports' states in the kernel. One task waits on all
descriptors: for link changes, and for probes from the LANs or from the router.
"""

from __future__ import annotations

import logging
import secrets
import select
import socket
import struct
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from functools import partial
from typing import Final

import anyio
from anyio.abc import TaskStatus

from weftnet.base.errors import NetlinkError
from weftnet.base.log import kv
from weftnet.base.reconciler import keep_running
from weftnet.base.threads import run_in_thread
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.lans.bridge_ports import BridgePort, BridgePorts, Role
from weftnet.host.lans.loop_guard import LanConnection, LoopGuard
from weftnet.host.lans.loop_probe import ETHER_TYPE, IDENT_LEN, Phase
from weftnet.linux import socket_filter, uapi
from weftnet.linux.devices import PORT
from weftnet.linux.link_events import LinkEvents, changes
from weftnet.linux.socket_filter import Instruction

log = logging.getLogger(__name__)

#: Pause between two rounds, so that a broadcast storm is not handled frame by frame.
_PAUSE_S: Final = 0.01
_RETRY_S: Final = 1.0
#: First byte of a MAC that belongs to no vendor; the rest is random.
_LOCAL_MAC: Final = b"\x06"
#: Maximum number of VLANs to send probes in. A host on a LAN could make up any number of VLANs.
_VLANS_MAX: Final = 32
#: Time for which a loop through a user-added port is still reported after its last probe returned.
_REPORT_S: Final = 10.0
_TYPE_OFFSET: Final = 12
#: Room for a few frames. In a loop thousands arrive each second, and one of them is enough.
_BUFFER_LEN: Final = 8192
_FRAME_LEN_MAX: Final = 256
_FRAMES_MAX: Final = 32
#: First byte of the destination MAC of a broadcast, and of an IPv6 multicast.
_TO_ALL: Final = (0xFF, 0x33)
#: tpacket_auxdata: status, 12 bytes, tag, 2 bytes. The kernel delivers a frame without its tag.
_AUX: Final = struct.Struct("=I12xHxx")
_VLAN_MASK: Final = 0xFFF


def _program(known: Iterable[int]) -> list[Instruction]:
    """Return the filter that accepts probes, and broadcasts of VLANs that are not ``known``."""
    others = [socket_filter.skip(vlan, equal=0, other=1) for vlan in known]
    return [
        socket_filter.load_half(_TYPE_OFFSET),
        socket_filter.skip(ETHER_TYPE, other=1),
        socket_filter.ACCEPT,
        socket_filter.LOAD_IS_TAGGED,
        socket_filter.skip(0, other=1),
        socket_filter.DROP,
        socket_filter.load_byte(0),
        socket_filter.skip(_TO_ALL[0], equal=2),
        socket_filter.skip(_TO_ALL[1], equal=1),
        socket_filter.DROP,
        *socket_filter.LOAD_VLAN,
        *(step for each in others for step in (each, socket_filter.DROP)),
        socket_filter.ACCEPT,
    ]


class ProbeSocket:
    """A packet socket that receives probes even on a port that does not forward.

    The socket is bound to all EtherTypes. A socket bound only to the probes' type would receive
    nothing on a bridge port, because the bridge consumes the frames first. The socket also receives
    broadcasts in VLANs that are not ``known`` yet, so that the caller can discover those VLANs.

    Raises:
        OSError: the interface is gone, or the process lacks the privilege.
    """

    def __init__(self, interface: str, known: Iterable[int] = ()) -> None:
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
        self._socket = socket.socket(socket.AF_PACKET, kind, 0)
        try:
            self.ignore_vlans(known)
            self._socket.setsockopt(uapi.SOL_PACKET, uapi.PACKET_IGNORE_OUTGOING, 1)
            self._socket.setsockopt(uapi.SOL_PACKET, uapi.PACKET_AUXDATA, 1)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_LEN)
            self._socket.bind((interface, socket.ETH_P_ALL))
        except BaseException:
            self._socket.close()
            raise

    def fileno(self) -> int:
        """Return the descriptor to poll for frames."""
        return self._socket.fileno()

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def ignore_vlans(self, vlans: Iterable[int]) -> None:
        """Filter out the broadcasts of these VLANs, and of no others."""
        socket_filter.attach(self._socket, _program(vlans))

    def send(self, frame: bytes) -> None:
        """Send a frame by the interface; ignore errors, since a lost probe does no harm."""
        try:
            self._socket.send(frame)
        except OSError:
            return

    def frames(self) -> Iterator[tuple[bytes, int]]:
        """Yield up to 32 frames that have arrived, without waiting.

        Each frame comes with its VLAN ID, which is 0 for an untagged frame.
        """
        for _ in range(_FRAMES_MAX):
            try:
                frame, extra, _, _ = self._socket.recvmsg(
                    _FRAME_LEN_MAX, socket.CMSG_SPACE(_AUX.size)
                )
            except BlockingIOError:
                return
            except OSError:  # the interface went down, which the kernel reports once
                continue
            status, tag = _AUX.unpack(extra[0][2]) if extra else (0, 0)
            yield frame, tag & _VLAN_MASK if status & uapi.TP_STATUS_VLAN_VALID else 0


class JoinedLans:
    """The task that watches joined LANs.

    ``on_ports`` is called when the set of ports in :class:`BridgePorts` has changed.
    """

    def __init__(self, bridge: str, on_ports: Callable[[BridgePorts], None]) -> None:
        self._bridge = bridge
        self._on_ports = on_ports
        self._ports = BridgePorts(bridge)
        self._guard = LoopGuard(b"")
        self._mac = _LOCAL_MAC + secrets.token_bytes(5)
        self._sockets: dict[int, ProbeSocket] = {}
        #: The VLANs that were seen on a LAN or on the overlay, in the order of their discovery.
        self._vlans: list[int] = []
        #: Indexes of links to read again; None stands for all.
        self._stale: set[int] | None = None
        self._started = False
        self._phases: dict[int, Phase] = {}
        #: Time of the next attempt after the kernel refused a port state.
        self._retry_s = 0.0
        #: Number of times that a connection was stopped because of a loop.
        self.loops = 0

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Watch until cancelled; never fails. A bridge that is joined after the start is tested."""
        with LinkEvents() as links, select.epoll() as poll, closing(self):
            poll.register(links, select.EPOLLIN)
            await self._refresh(poll)  # Ports that already forward at the start are not tested.
            task_status.started()
            await keep_running("watch joined LANs", partial(self._watch, links, poll))

    async def _watch(self, links: LinkEvents, poll: select.epoll) -> None:
        while True:
            if self._stale is None or self._stale:
                await self._refresh(poll)
            self._exchange_probes()
            await self._apply_phases()
            await anyio.sleep(_PAUSE_S)
            await self._wait(poll)
            datagrams = links.read()
            if self._stale is not None:
                self._stale = (
                    None if datagrams is None else self._ports.concerned(changes(datagrams))
                )

    def close(self) -> None:
        """Close the sockets for probes; the ports stay as they are."""
        for sock in self._sockets.values():
            sock.close()
        self._sockets.clear()

    def warnings(self) -> list[NodeWarning]:
        """Return a warning with a remedy for each loop. Other hosts are given by peer name."""
        found: list[NodeWarning] = []
        now_s = time.monotonic()
        for index, port in self._ports.ports.items():
            connection = self._guard.get(index)
            if connection is None or connection.looped_s is None:
                continue
            others = self._others(connection)
            if connection.phase is Phase.REFUSED:
                text = (
                    f"bridge {port.other} is not joined to the network: {others} joins the same"
                    " LAN, and two connections make a loop; the LAN is reached through that one,"
                    f" and {port.other} takes over when that one is gone"
                )
                remedy = f"to remove this connection, run 'ip link delete {port.name}'"
            elif port.role is Role.UPLINK and now_s - connection.looped_s < _REPORT_S:
                text = (
                    f"frames go round in a loop: {port.name}, a port of {self._bridge}, leads to a"
                    f" LAN that {others} joins to the network, too"
                )
                remedy = f"remove one of them, here with 'ip link set {port.name} nomaster'"
            else:
                continue
            found.append(NodeWarning(WarningCode.LAN_LOOP, text, remedy, port.name))
        return found

    def _others(self, connection: LanConnection) -> str:
        """Name the other hosts that join the LAN of this connection."""
        names: set[str] = set()
        for probe in connection.recent_probes(time.monotonic(), _REPORT_S):
            ours = self._guard.find(probe.ident)
            if probe.phase is Phase.JOINED:
                here = None if ours is None else self._ports.ports.get(ours.index)
                names.add(probe.peer.hex(":") if here is None else f"{here.name} of this host")
        # Weave Net sends no probes, so such a host cannot be named here. But our router has learned
        # the probe's source MAC from that peer, and 'weft report' shows which peer it is.
        unknown = f"another host (in 'weft report' the one with the MAC {self._mac.hex(':')})"
        return " and ".join(sorted(names)) or unknown

    # ---------------------------------------------------------------------------------------------

    async def _refresh(self, poll: select.epoll) -> None:
        """Read the links that have changed, and update the sockets and the :class:`LoopGuard`."""
        before = self._ports.snapshot()
        try:
            await run_in_thread(self._ports.refresh, self._stale)
        except NetlinkError as err:
            log.warning("ports of the bridge not read", extra=kv(err=str(err)))
            self._stale = None
            return
        self._stale = set()
        self._guard.peer = bytes.fromhex(self._ports.mac.replace(":", ""))
        self._sync_sockets(poll)
        for port in self._ports.ports.values():
            if port.vlans is not None and len(port.vlans) <= _VLANS_MAX:
                self._learn(port.vlans)
        self._started = True
        if before != self._ports.snapshot():
            self._on_ports(self._ports)

    def _sync_sockets(self, poll: select.epoll) -> None:
        """Open and close sockets, so that each port to a LAN has one."""
        now_s = time.monotonic()
        lans = {
            each.index: each for each in self._ports.ports.values() if each.role is not Role.GUEST
        }
        wanted = {index: port.name for index, port in lans.items()}
        if lans and self._ports.router:
            wanted[self._ports.router] = PORT
        for index in self._sockets.keys() - wanted.keys():
            poll.unregister(self._sockets[index])
            self._sockets.pop(index).close()
            self._guard.remove(index)
            self._phases.pop(index, None)
        for index in wanted.keys() - self._sockets.keys():
            try:
                self._sockets[index] = ProbeSocket(wanted[index], self._vlans)
            except OSError as err:  # the port is gone, which the kernel will report
                log.debug("no socket for probes", extra=kv(port=wanted[index], err=str(err)))
                continue
            poll.register(self._sockets[index], select.EPOLLIN)
            if (port := lans.get(index)) is not None:
                self._guard.add(
                    index,
                    secrets.token_bytes(IDENT_LEN),
                    int(time.time() * 1000) if port.role is Role.JOIN else 0,
                    now_s,
                    forwards=port.forwards and not self._started,
                )

    def _exchange_probes(self) -> None:
        now_s = time.monotonic()
        vlans: dict[int, None] = {}
        for index, sock in self._sockets.items():
            for frame, vlan in sock.frames():
                self._guard.receive(index, frame, now_s)
                vlans[vlan] = None
        self._learn(vlans)
        for port in self._ports.ports.values():
            if not port.through:
                self._guard.delay(port.index, now_s)
        for index, probe in self._guard.probes(now_s):
            for vlan in (0, *self._vlans):
                self._sockets[index].send(probe.frame(self._mac, vlan))

    def _learn(self, vlans: Iterable[int]) -> None:
        """Add these VLANs to those in which probes are sent."""
        fresh = [vlan for vlan in vlans if vlan and vlan not in self._vlans]
        if fresh:
            self._vlans = [*self._vlans, *fresh][-_VLANS_MAX:]
            for sock in self._sockets.values():
                sock.ignore_vlans(self._vlans)

    async def _apply_phases(self) -> None:
        """Unblock or block the veth pair of each joined bridge, as the LoopGuard has decided."""
        for port in list(self._ports.ports.values()):
            connection = self._guard.get(port.index)
            if connection is None or port.role is not Role.JOIN:
                continue
            self._log_phase(port, connection)
            forwards = connection.phase is Phase.JOINED
            if port.forwards == forwards or time.monotonic() < self._retry_s:
                continue
            try:
                await run_in_thread(self._ports.set_forwarding, port, forwards)
            except NetlinkError as err:  # the port is down, or spanning tree still runs
                log.debug("state of port not set", extra=kv(port=port.name, err=str(err)))
                self._retry_s = time.monotonic() + _RETRY_S

    def _log_phase(self, port: BridgePort, connection: LanConnection) -> None:
        """Log a connection's change of phase."""
        before = self._phases.get(port.index)
        self._phases[port.index] = phase = connection.phase
        if phase is before:
            return
        if phase is Phase.REFUSED:
            self.loops += 1
            reason = f"{self._others(connection)} joins the same LAN, which makes a loop"
            log.warning("bridge not joined", extra=kv(bridge=port.other, reason=reason))
        elif phase is Phase.JOINED:
            log.info("bridge joined", extra=kv(bridge=port.other, port=port.name))

    async def _wait(self, poll: select.epoll) -> None:
        """Wait for changed links, a probe, or the time to send one."""
        now_s = time.monotonic()
        timeout_s = _RETRY_S if self._stale is None else self._guard.next_s() - now_s
        with anyio.move_on_after(max(0.0, timeout_s)):
            await anyio.wait_readable(poll.fileno())
