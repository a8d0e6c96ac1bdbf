"""The kernel objects of the fast path: devices, BPF programs, IPsec, and the heartbeat socket.

    heartbeat    14 zeros | UID of the connection (8) | length of the frame (2) | zeros

A VXLAN heartbeat is sent on the router's bridge port, like a frame from the bridge. The BPF program
that forwards frames then sends the heartbeat through the VXLAN device too. So any fault that stops
the frames also stops the heartbeats.

Ref: native/bpf/fast.bpf.c; docs/protocol/sleeve.md#vxlan-heartbeats.
"""

from __future__ import annotations

import logging
import socket
import struct
from typing import Self

from weftnet.base.errors import PlatformError
from weftnet.base.log import kv
from weftnet.capture.tap import TapDevice
from weftnet.capture.vxlan import FastDevices, remove_fast_devices
from weftnet.linux.guards import Guards
from weftnet.linux.links import find_link_of
from weftnet.linux.routes import is_local, route
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.linux.xfrm import Direction
from weftnet.native import lib
from weftnet.native.fast import FastMaps
from weftnet.router.fast_path.esp import EspManager
from weftnet.router.peer_table import PeerTable

log = logging.getLogger(__name__)


class HeartbeatSender:
    """A packet socket that sends on the router's bridge port and receives nothing.

    Raises:
        PlatformError: this process may not open a packet socket.
    """

    def __init__(self, interface: str) -> None:
        self._interface = interface
        try:
            self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK)
        except OSError as err:
            reason = f"{err.strerror}; it needs CAP_NET_RAW"
            raise PlatformError("send", "VXLAN heartbeats", reason, err.errno or 0) from err

    def send(self, peer: int, uid: int, mtu: int) -> None:
        """Send a heartbeat with a payload of ``mtu`` bytes to the peer with the index ``peer``.

        Raises:
            OSError: the kernel refused.
        """
        length = lib.WN_ETH_LEN + mtu
        head = bytes(lib.WN_ETH_LEN) + struct.pack("!QH", uid, length)
        frame = head.ljust(lib.WN_FAST_PEER_AT, b"\0") + struct.pack("=I", peer)
        self._socket.sendto(frame.ljust(length, b"\0"), (self._interface, 0))

    def fileno(self) -> int:
        """Return the socket's descriptor. VXLAN echo requests are sent through it too."""
        return self._socket.fileno()

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()


def remove_inherited_path(vxlan_port: int, interface: str) -> None:
    """Remove the predecessor's fast path, when this router has no fast path itself. Blocking.

    The predecessor's BPF programs would otherwise keep forwarding by maps that nobody updates.
    """
    try:
        remove_fast_devices(vxlan_port, interface)
        Guards(vxlan_port).remove()
    except PlatformError as err:
        log.warning("the predecessor's fast path is not removed", extra=kv(err=str(err)))


class KernelPath:
    """The devices, programs and maps by which the kernel forwards frames over VXLAN.

    ``port_mtu`` is the MTU of the router's bridge port. ``host`` is the value of ``--host``.
    """

    def __init__(
        self,
        table: PeerTable,
        esp_manager: EspManager,
        maps: FastMaps,
        heartbeats: HeartbeatSender,
        devices: FastDevices,
        port_mtu: int,
        host: str,
    ) -> None:
        self._table = table
        self.esp_manager = esp_manager
        self.maps = maps
        self.heartbeats = heartbeats
        self._devices = devices
        self.port_mtu = port_mtu
        self._host = host
        self._guards = Guards(esp_manager.vxlan_port)
        #: Describes another program's tc filter that may take frames before ours; "" if none does.
        self.conflict = ""

    @classmethod
    def open(
        cls,
        table: PeerTable,
        esp_manager: EspManager,
        interface: str,
        port_mtu: int,
        host: str = "",
        upcalls: TapDevice | None = None,
    ) -> Self:
        """Load the programs and create the devices. Blocking.

        ``interface`` is the router's port on the bridge. ``upcalls`` is the predecessor's upcall
        TAP in a handover; see :class:`FastDevices`.

        Raises:
            PlatformError: this host cannot have a fast path.
        """
        maps, heartbeats = FastMaps(), HeartbeatSender(interface)

        def pass_up(vxlan: int, port: int, upcall: int) -> None:
            """Start the programs so that they queue all frames in the TAP, and forward none.

            Call this before the hooks are attached. Until the programs are started, a hook would
            drop frames.
            """
            maps.start(lib.WN_PEER_NONE, vxlan, port, upcall, port_mtu, host)

        try:
            devices = FastDevices(esp_manager.vxlan_port, interface, maps.hooks, upcalls, pass_up)
        except PlatformError:
            heartbeats.close()
            raise
        return cls(table, esp_manager, maps, heartbeats, devices, port_mtu, host)

    def run_programs(self) -> None:
        """Let the programs forward frames by the entries in :attr:`maps`."""
        ourself = self._table.index_of(self._table.name)
        self.maps.start(ourself, *self._devices.indices, self.port_mtu, self._host)

    def repair(self) -> list[str]:
        """Restore devices and programs that were removed; return what was repaired. Blocking."""
        if self._devices.intact():
            return []
        self._devices.ensure()
        self.run_programs()
        return ["fast path's devices and programs restored"]

    def check_hooks(self, *, guarded: bool) -> bool:
        """Restore our tc filters if they were removed; return whether there is a new conflict.

        ``guarded`` says that a neighbour uses ESP. The underlay's interfaces then need the guards,
        the BPF programs that drop unencrypted VXLAN to such neighbours.
        """
        before = self.conflict
        try:
            repaired, self.conflict = self._devices.check_hooks()
            for interface in repaired:
                log.warning("tc filter restored", extra=kv(ifname=interface))
            if guarded:
                self._guards.attach(self.maps.guard)
            else:
                self._guards.remove()
        except PlatformError as err:
            log.error("tc filters not restored", extra=kv(err=str(err)))
        return self.conflict not in ("", before)

    def guard(self, interface: int) -> bool:
        """Attach the guards if this interface has none; return whether it has a guard afterwards.

        Raises:
            NetlinkError: the kernel refused.
        """
        if interface not in self._guards.interfaces:
            self._guards.attach(self.maps.guard)
        return interface in self._guards.interfaces

    def close(self) -> None:
        """Stop the programs, then remove IPsec and the devices, and the guards last. Blocking."""
        self.maps.stop()
        self.esp_manager.close()
        self.heartbeats.close()
        self._devices.close()
        self._guards.remove()

    def route_refusal(
        self, direction: Direction, *, trusted: bool, esp: bool = False, weave_net: bool = False
    ) -> str:
        """Return why VXLAN must not take the route between two addresses; "" if it may.

        ``trusted`` says that the connection is unencrypted only because both addresses are in
        trusted subnets. VXLAN must then never leave from another source address.
        """
        source, addr = direction.source, direction.target
        # If the host has lost the source address, the kernel would still send VXLAN from that
        # address, and through any interface.
        if source and not is_local(source):
            return f"this host has lost the connection's address {source}"
        try:
            path = route(addr, source)
            if not self.maps.binds and (trusted or route(addr) != path):
                return f"VXLAN may leave from another address than {path.source} before Linux 6.0"
            with RouteSocket() as netlink:
                link = find_link_of(netlink, path.interface)
            if link is not None and esp and not self._guards.can_guard(link.index):
                return f"{link.name} has an ingress qdisc or no IPv4 address, so ESP has no guard"
        except PlatformError:  # Without a route, the sleeve cannot send frames either.
            return ""
        # The program behind a TUN device reads VXLAN packet by packet, but reads a whole GSO batch
        # of the sleeve at once. So the sleeve is faster there, unless the neighbour is a Weave Net
        # router, whose sleeve has no GSO.
        if link is not None and link.kind == "tun" and not weave_net:
            return f"the path leads through the TUN device {link.name}, where the sleeve is faster"
        return ""

    @property
    def upcall_fd(self) -> int:
        """The descriptor of the upcall TAP, where the BPF programs pass frames to the router."""
        return self._devices.upcall_fd
