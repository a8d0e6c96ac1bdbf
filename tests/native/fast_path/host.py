"""Harness for a host that has the fast path's BPF programs loaded."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.native.namespace import KernelSide, no_ip6, set_up
from tests.native.world import PORT, DatapathHarness, forwarder_of, name_of
from weftnet.base.ip import Family
from weftnet.capture.tap import TapPort, open_tap
from weftnet.capture.vxlan import FastDevices
from weftnet.lab.decode import VxlanDatagram, decode_vxlan
from weftnet.native.datapath import Batch
from weftnet.native.fast import FastMaps, Vnis

HERE, THERE, STRANGER = 1, 11, 12
OURS, THEIRS = 0x123, 0x456
LOOPBACK = "127.0.0.1"
MTU = 1400
VXLAN_PORT = PORT + 1


class FastHost:
    """A router's bridge port and the fast path behind it, with one neighbour."""

    def __init__(
        self, port: TapPort, bridge: KernelSide, underlay: KernelSide, address: str
    ) -> None:
        self.address = address
        self.port, self.bridge, self.underlay = port, bridge, underlay
        self.world = DatapathHarness(2)
        self.datapath = self.world.datapath
        self.world.now_s = int(time.monotonic())
        self.datapath.set_forwarder(forwarder_of(1), 1, name_of(1), address, PORT)
        self.world.learn(0, HERE)
        self.world.learn(1, THERE)
        self.maps = FastMaps()
        self.devices = FastDevices(VXLAN_PORT, port.interface, self.maps.hooks)
        self.maps.start_fdb_sync(self.datapath)
        self.maps.set_short_id(OURS, name_of(0))
        self.maps.set_short_id(THEIRS, name_of(1))
        self.maps.set_peer(1, address, Vnis.of_short_ids(OURS, THEIRS), MTU)
        self.maps.start(0, *self.devices.indices, MTU)

    def captured(self) -> int:
        """Return the number of frames that have reached the router."""
        return self.port.read(self.datapath, Batch())

    def sent(self, wait_s: float = 10.0) -> VxlanDatagram | None:
        """Return the next VXLAN datagram on the underlay, or None if none comes in time."""
        self.underlay.socket.settimeout(wait_s)
        try:
            while True:
                found = decode_vxlan(self.underlay.receive()[1])
                if found is not None:
                    return found
        except TimeoutError:
            return None

    def arrive(self, frame: bytes, *, to: int = OURS, source: int = THEIRS) -> None:
        """Send a VXLAN datagram as the neighbour would."""
        with socket.socket(Family.of(self.address).af, socket.SOCK_DGRAM) as udp:
            vni = (to << 12 | source).to_bytes(3, "big")
            udp.sendto(b"\x08\0\0\0" + vni + b"\0" + frame, (self.address, VXLAN_PORT))

    def upcalls(self) -> Batch | None:
        """Return a batch with the packets that the kernel handed up, or None if there are none."""
        batch = Batch()
        got = self.maps.read(self.datapath, batch, self.devices.upcall_fd, self.world.now_s)
        assert got >= 0
        return batch if got else None

    def delivered(self) -> bytes | None:
        """Return the next frame that reaches the bridge's port, or None if none comes in time."""
        self.bridge.socket.settimeout(10.0)
        try:
            return self.bridge.receive()[1]
        except TimeoutError:
            return None


@contextmanager
def fast_host(address: str = LOOPBACK) -> Iterator[FastHost]:
    """Run the fast path in the network namespace of the test."""
    no_ip6()
    port = open_tap("port0")
    set_up("port0")
    with KernelSide("port0") as bridge, KernelSide("lo") as underlay:
        host = FastHost(port, bridge, underlay, address)
        yield host
        host.maps.stop_fdb_sync(host.datapath)
        host.devices.close()
        port.close()
