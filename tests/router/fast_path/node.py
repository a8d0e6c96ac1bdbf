"""Harness that runs a router's fast path on a fake kernel, which records what it is given."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec

from tests.router.fakes import FakeSocket, new_control_state, new_table
from weftnet.contract.ipc import (
    ConnectionSpec,
    PeerSpec,
    Snapshot,
    SnapshotDelta,
    ToControl,
    UnicastRoute,
)
from weftnet.crypto.sealed import SealedBox
from weftnet.native import ffi, lib
from weftnet.native.datapath import Datapath, Event
from weftnet.native.fast import FastCounts, FastMaps
from weftnet.router.connections.connections import SleeveConnections
from weftnet.router.fast_path.esp import EspManager
from weftnet.router.fast_path.fast_path import FastPath, FastPathRef, NoFastPath

US, P1, P2 = (b"\xce\0\0\0\0" + bytes([number]) for number in range(3))
ADDR = "192.0.2.1"
UID = 77
CLEAR = ConnectionSpec(
    P1, ADDR, 6783, uid=UID, conn=5, fast=True, fast_heard_us=True, heard_us=True
)
SNAPSHOT = Snapshot(
    seq=1,
    name=US,
    nick="us",
    peers=(PeerSpec(US, "us", 0x123), PeerSpec(P1, "one", 0x456)),
    connections=(CLEAR,),
    unicast=(UnicastRoute(P1, P1),),
)


def has_key(datapath: Datapath) -> bool:
    """Whether datagrams to the only neighbour are encrypted just now."""
    info = ffi.new("wn_session_info *")
    lib.wn_forwarder_get_session(datapath.c, 0, info)
    return bool(info.cipher != lib.WN_CIPHER_NONE)


class RecordedMaps(FastMaps):
    """The kernel's maps, with a record of how the data path would treat a frame at each change."""

    def __init__(self, datapath: Datapath) -> None:
        self._datapath = datapath
        self.forwarded: dict[int, tuple[str, int, int, int]] = {}
        self.owners: dict[int, bytes] = {}
        #: For each change: whether the neighbour's key was installed then.
        self.had_key_when_removed: list[bool] = []

    def set_peer(self, peer, addr, vnis, mtu, *, source="", sealed=False, packed=True):
        assert not sealed
        self.source, self.packed = source, packed
        if mtu:
            self.forwarded[peer] = (addr, *divmod(vnis.inbound, 4096), mtu)
        elif self.forwarded.pop(peer, None):
            self.had_key_when_removed.append(has_key(self._datapath))

    def block_cleartext(self, addr: str, port: int) -> None:
        assert not port

    def set_echoes(self, uid: int, peer: int | None) -> None:
        """Do nothing: no kernel answers."""

    def counts(self, peer: int) -> FastCounts:
        return FastCounts()

    def set_short_id(self, short_id: int, name: bytes | None) -> None:
        self.owners.pop(short_id, None)
        if name is not None:
            self.owners[short_id] = name

    def start_fdb_sync(self, datapath: Datapath) -> None:
        assert datapath is self._datapath


class FakeKernel:
    """The host's side of the fast path, without devices; VXLAN may take every path."""

    port_mtu = 1438
    conflict = ""

    def __init__(self, maps: RecordedMaps) -> None:
        self.maps = maps
        self.esp_manager = EspManager(6784)
        self.heartbeats = SimpleNamespace(send=lambda *_: None, fileno=lambda: -1)

    def run_programs(self) -> None:
        """Do nothing: there are no programs."""

    def route_refusal(self, *_: object, **__: object) -> str:
        return ""


class RouterOnFakeKernel:
    """A router's state around the fast path, without sockets and devices."""

    def __init__(self, snapshot: Snapshot = SNAPSHOT) -> None:
        self.datapath = Datapath()
        self.table = new_table(self.datapath, lambda name: self.connections.responds(name))
        self.said: list[ToControl] = []
        box = SealedBox(self.datapath)
        self.connections = SleeveConnections(
            self.datapath, self.table, FakeSocket(), box, self.said.append, lambda *_: 1500
        )
        self.kernel = RecordedMaps(self.datapath)
        kernel = FakeKernel(self.kernel)
        fast_ref = FastPathRef(NoFastPath("starting", self.table, kernel.esp_manager))
        self.state = new_control_state(
            self.datapath, self.table, self.connections, fast_ref, self.said.append
        )
        self.state.apply(snapshot)
        self.fast = FastPath(kernel, self.datapath, self.table, self.connections, self.said.append)
        fast_ref.set(self.fast)
        self.fast.start()

    def delta(self, **changes: object) -> None:
        self.state.apply(msgspec.structs.replace(SnapshotDelta(self.table.seq + 1), **changes))

    def heartbeat(self, uid: int = UID, length: int = 1452, addr: str = ADDR) -> None:
        self.fast.handle_heartbeat(
            Event(lib.WN_EVENT_VXLAN_HEARTBEAT, 0, False, 0xFFFF, addr, 0, length, 0, uid)
        )
