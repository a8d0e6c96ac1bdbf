"""The host's side of the fast path: devices, BPF programs and IPsec.

The fast path is optional: without it :attr:`KernelPath.refused` has the reason, and the router
carries all frames. Ref: native/bpf/fast.bpf.c.
"""

from __future__ import annotations

from typing import Final

from weftnet.base.errors import PlatformError
from weftnet.capture.tap import TapDevice
from weftnet.capture.vxlan import FastDevices
from weftnet.capture.xfrm import route
from weftnet.linux.links import find_link_of
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.native.datapath import Datapath
from weftnet.native.fast import FastMaps
from weftnet.router.fast_path.esp import Protection
from weftnet.router.peer_table import PeerTable

NO_IPSEC: Final = "the network is encrypted, and the kernel has no IPsec"


class KernelPath:
    """The devices, programs and tables by which the kernel carries frames over VXLAN."""

    def __init__(self, datapath: Datapath, table: PeerTable, vxlan_port: int) -> None:
        self._datapath = datapath
        self._table = table
        self._devices: FastDevices | None = None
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
            devices = FastDevices(self.vxlan_port, interface, maps.hooks, upcalls)
            if self.protection.ipsec is not None:
                devices.guard_underlay(maps.guard)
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
            self.maps.start(ourself, *self._devices.indices, self.port_mtu)

    def repair(self) -> list[str]:
        """Restore devices and programs removed from the host; return the repairs. Blocking."""
        if self._devices is None:
            return []
        if self.protection.ipsec is not None and self.maps is not None:
            self._devices.guard_underlay(self.maps.guard)
        if self._devices.intact():
            return []
        self._devices.ensure()
        self.run_programs()
        return ["fast path's devices and programs restored"]

    def close(self) -> None:
        """Leave all frames to the sleeve and remove devices and programs. Blocking."""
        if self.maps is not None:
            self.maps.stop()
            self.maps.leave(self._datapath)
        self.protection.close()
        if self._devices is not None:
            self._devices.close()

    def tun_towards(self, addr: str) -> str:
        """Return the TUN or TAP device by which datagrams to an address leave; "" for others."""
        if self._devices is None:
            return ""
        try:
            with RouteSocket() as netlink:
                link = find_link_of(netlink, route(addr)[1])
        except PlatformError:  # without a route no frame leaves, whoever carries it
            return ""
        return link.name if link is not None and link.kind == "tun" else ""

    @property
    def upcall_fd(self) -> int:
        """Descriptor of frames that the kernel hands up; -1 without a fast path."""
        return -1 if self._devices is None else self._devices.upcall_fd

    @property
    def guarded(self) -> frozenset[int]:
        """Indices of the interfaces that let no unencrypted VXLAN out to encrypted neighbours."""
        return frozenset() if self._devices is None else self._devices.guarded
