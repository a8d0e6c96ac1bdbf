"""The host's side of the fast path: devices, BPF programs and IPsec.

The fast path is optional: without it :attr:`KernelPath.refused` has the reason, and the router
carries all frames. Ref: native/bpf/fast.bpf.c.
"""

from __future__ import annotations

import logging
from typing import Final

from weftnet.base.errors import PlatformError
from weftnet.base.ipc import Connection
from weftnet.base.log import kv
from weftnet.capture.tap import TapDevice
from weftnet.capture.vxlan import FastDevices
from weftnet.linux.guards import Guards
from weftnet.linux.links import find_link_of
from weftnet.linux.routes import is_local, route
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.native.datapath import Datapath
from weftnet.native.fast import FastMaps
from weftnet.router.fast_path.esp import Protection
from weftnet.router.fast_path.heartbeats import HeartbeatSender
from weftnet.router.peer_table import PeerTable

NO_IPSEC: Final = "the network is encrypted, and the kernel has no IPsec"

log = logging.getLogger(__name__)


class KernelPath:
    """The devices, programs and tables by which the kernel carries frames over VXLAN.

    ``host`` is the setting ``--host``.
    """

    def __init__(self, datapath: Datapath, table: PeerTable, vxlan_port: int, host: str) -> None:
        self._datapath = datapath
        self._table = table
        self._host = host
        self._devices: FastDevices | None = None
        self._guards = Guards(vxlan_port)
        self.heartbeats: HeartbeatSender | None = None
        #: What of another program may keep frames from the programs; "" if there is nothing.
        self.obstruction = ""
        self.vxlan_port = vxlan_port
        #: Longest packet that the router's port on the bridge takes.
        self.port_mtu = 0
        self.protection = Protection(vxlan_port)
        self.maps: FastMaps | None = None
        #: Reason why this host has no fast path; "" if it has one.
        self.refused = "the router has not begun"

    def open(
        self,
        interface: str,
        port_mtu: int,
        upcalls: TapDevice | None = None,
        *,
        sealed: bool = False,
        clear: bool = True,
    ) -> None:
        """Load programs and create devices; on failure ``refused`` has the reason. Blocking.

        ``interface`` is the router's port on the bridge, which takes packets of ``port_mtu`` bytes.
        ``upcalls``: as for :class:`~capture.vxlan.FastDevices`. ``sealed``: some neighbours may be
        encrypted. ``clear``: some may be unencrypted.
        """
        self.port_mtu = port_mtu
        if sealed:
            self.protection.open(remove_old=upcalls is None)
            if self.protection.ipsec is None and not clear:
                self.refused = NO_IPSEC
                return
        try:
            maps = FastMaps()
            self.heartbeats = HeartbeatSender(interface)
            devices = FastDevices(self.vxlan_port, interface, maps.hooks, upcalls)
        except PlatformError as err:
            self.refused = str(err)
            return
        self.maps, self._devices = maps, devices
        self.refused = ""

    def follow_fdb(self) -> None:
        """Copy the router's FDB into the kernel, now and after each change."""
        if self.maps is not None:
            self.maps.follow(self._datapath)

    def run_programs(self) -> None:
        """Make the programs carry frames by the tables that :attr:`maps` has."""
        if self.maps is not None and self._devices is not None:
            ourself = self._table.index_of(self._table.name)
            self.maps.start(ourself, *self._devices.indices, self.port_mtu, self._host)

    def repair(self) -> list[str]:
        """Restore devices and programs removed from the host; return the repairs. Blocking."""
        if self._devices is None or self._devices.intact():
            return []
        self._devices.ensure()
        self.run_programs()
        return ["fast path's devices and programs restored"]

    def check_hooks(self, *, guarded: bool) -> bool:
        """Restore removed tc filters; return whether something new is in their way.

        ``guarded``: a neighbour uses ESP, so that the underlay needs its guards.
        """
        if self._devices is None or self.maps is None:
            return False
        before = self.obstruction
        try:
            repaired, self.obstruction = self._devices.check_hooks()
            for interface in repaired:
                log.warning("tc filter restored", extra=kv(ifname=interface))
            if guarded:
                self._guards.attach(self.maps.guard)
            else:
                self._guards.remove()
        except PlatformError as err:
            log.error("tc filters not restored", extra=kv(err=str(err)))
        return self.obstruction not in ("", before)

    def guard(self, interface: int) -> bool:
        """Return whether an interface is guarded, after attaching the guards if it was not.

        Raises:
            NetlinkError: the kernel refused.
        """
        if interface not in self._guards.interfaces and self.maps is not None:
            self._guards.attach(self.maps.guard)
        return interface in self._guards.interfaces

    def close(self) -> None:
        """Leave all frames to the sleeve and remove devices and programs. Blocking."""
        if self.maps is not None:
            self.maps.stop()
            self.maps.leave(self._datapath)
        self.protection.close()
        if self.heartbeats is not None:
            self.heartbeats.close()
        if self._devices is not None:
            self._devices.close()
            self._guards.remove()

    def path_obstacle(self, connection: Connection, addr: str, source: str) -> str:
        """Return why VXLAN must not take the path from ``source`` to ``addr``; "" if it may."""
        if self._devices is None or self.maps is None:
            return ""
        if source and not is_local(source):  # the kernel would use it all the same, on any link
            return f"this host has lost the connection's address {source}"
        try:
            path = route(addr, source)
            if not self.maps.binds and (connection.trusted or route(addr) != path):
                return f"VXLAN may leave from another address than {path.source} before Linux 6.0"
            with RouteSocket() as netlink:
                link = find_link_of(netlink, path.interface)
            if link is not None and connection.key and not self._guards.can_guard(link.index):
                return f"{link.name} has an ingress qdisc or no IPv4 address, so ESP has no guard"
        except PlatformError:  # without a route no frame leaves, whoever carries it
            return ""
        # The kernel segments VXLAN for the program behind a TUN device, but passes the sleeve's
        # GSO batches whole. Weave Net's sleeve has none.
        if link is not None and link.kind == "tun" and not connection.bridge_loses:
            return f"the path leads through the TUN device {link.name}, where the sleeve is faster"
        return ""

    @property
    def upcall_fd(self) -> int:
        """Descriptor of frames that the kernel hands up; -1 without a fast path."""
        return -1 if self._devices is None else self._devices.upcall_fd
