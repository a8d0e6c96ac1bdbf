"""This program is one end of an encrypted fast path connection, without a mesh around it.

    python -m tests.kernel.esp_end SIDE OWN_ADDRESS OTHER_ADDRESS

SIDE is 1 or 2. The fast path is the router's real code, and its two ends exchange their control
messages over a TCP connection. There are no containers: the host's interface ``port0`` is the
router's port, and has the address 10.9.0.SIDE.

At each change, the program prints "carried" if the kernel forwards the frames, or else the reason
why it does not. It prints "captured" for each frame that reached the router instead.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from typing import Any, Final, cast

import anyio
import anyio.to_thread
import msgspec
from anyio.abc import ByteStream, SocketAttribute, SocketListener, SocketStream
from anyio.streams.buffered import BufferedByteReceiveStream

from tests.router.fakes import FakeSocket, new_control_state, new_table
from weftnet.capture.tap import TapPort, open_tap
from weftnet.contract.ipc import (
    ConnectionSpec,
    OverlayMessage,
    PeerSpec,
    Snapshot,
    SnapshotDelta,
    ToControl,
)
from weftnet.crypto.sealed import SealedBox
from weftnet.native.datapath import Batch, Datapath
from weftnet.router.connections.connections import SleeveConnections
from weftnet.router.fast_path.esp import EspManager
from weftnet.router.fast_path.fast_path import FastPath, FastPathRef, NoFastPath
from weftnet.router.fast_path.kernel import KernelPath

MTU: Final = 1414
_TCP_PORT: Final = 6783
_POLL_S: Final = 0.05


def mac(side: int) -> str:
    """MAC address of an end's containers."""
    return f"02:00:00:00:09:0{side}"


def _name(side: int) -> bytes:
    return b"\xce\0\0\0\0" + bytes([side])


def _set_up_port(side: int) -> TapPort:
    port = open_tap("port0")
    other = 3 - side
    for words in (
        f"link set port0 address {mac(side)} mtu {MTU} up",
        f"addr replace 10.9.0.{side}/24 dev port0",
        f"neigh replace 10.9.0.{other} lladdr {mac(other)} dev port0 nud permanent",
    ):
        subprocess.run(["ip", *words.split()], check=True)
    return port


class EspEnd:
    """State of a router around its fast path."""

    def __init__(self, side: int, other_address: str) -> None:
        ours, theirs = _name(side), _name(3 - side)
        self.connection = ConnectionSpec(
            theirs,
            other_address,
            6783,
            uid=77,
            conn=1,
            outbound=side == 1,
            heard_us=True,
            fast=True,
            echoes=True,
            cipher="secretbox",
            key=b"an example of a session key: 32b",
        )
        self.datapath = Datapath()
        self.table = new_table(self.datapath, lambda name: self.connections.responds(name))
        self.said: list[ToControl] = []
        self.connections = SleeveConnections(
            self.datapath,
            self.table,
            FakeSocket(),
            SealedBox(self.datapath),
            self.said.append,
            lambda *_: 1500,
        )
        esp_manager = EspManager(6784)
        fast_ref = FastPathRef(NoFastPath("starting", self.table, esp_manager))
        self.state = new_control_state(
            self.datapath, self.table, self.connections, fast_ref, self.said.append
        )
        peers = (PeerSpec(ours, "us", side), PeerSpec(theirs, "they", 3 - side))
        snapshot = Snapshot(
            1, ours, "us", peers, (self.connection,), is_encrypted=True, allows_unencrypted=False
        )
        self.state.apply(snapshot)
        esp_manager.open(remove_old=True)
        kernel = KernelPath.open(self.table, esp_manager, "port0", MTU)
        self.fast = FastPath(kernel, self.datapath, self.table, self.connections, self.said.append)
        fast_ref.set(self.fast)
        places = [(bytes.fromhex(mac(each).replace(":", "")), each != side) for each in (1, 2)]
        indices = (self.table.index_of(ours), self.table.index_of(theirs))
        self.datapath.fill_fdb([(each, indices[far]) for each, far in places], 0)

    def receive(self, kind: int, data: bytes) -> None:
        """Take what the other end said, as control does."""
        changes: dict[int, dict[str, Any]] = {
            1: {"fast_offer": data},
            0: {"fast_heard_us": True},
            2: {"fast_heard_us": False},
        }
        self.connection = msgspec.structs.replace(self.connection, **changes[kind])
        delta = SnapshotDelta(self.table.seq + 1, connections=(self.connection,))
        self.state.apply(delta)


async def _listen(end: EspEnd, stream: ByteStream) -> None:
    lines = BufferedByteReceiveStream(stream)
    while True:
        kind, data = json.loads(await lines.receive_until(b"\n", 4096))
        end.receive(kind, bytes.fromhex(data))


async def _poll(end: EspEnd, port: TapPort, stream: ByteStream) -> None:
    """Hand on what the fast path and the kernel say."""
    reported_at, batch = "", Batch()
    while True:
        while end.fast.kernel.maps.read(
            end.datapath, batch, end.fast.kernel.upcall_fd, int(time.monotonic())
        ):
            for event in batch.events():
                end.fast.handle_heartbeat(event)
        while end.said:
            said = end.said.pop(0)
            if isinstance(said, OverlayMessage) and said.overlay == "fastdp":
                await stream.send(json.dumps([said.kind, said.data.hex()]).encode() + b"\n")
        now = end.fast.off_reason(end.connection.peer) or "carried"
        if now != reported_at:
            reported_at = now
            print(now, flush=True)
        if port.read(end.datapath, batch) > 0:
            print("captured", flush=True)
        await anyio.sleep(_POLL_S)


async def _connect(side: int, own: str, other: str) -> SocketStream:
    if side == 1:
        async with await anyio.create_tcp_listener(local_host=own, local_port=_TCP_PORT) as servers:
            server = cast("SocketListener", servers.listeners[0])
            stream = await server.accept()
            assert stream.extra(SocketAttribute.remote_address)[0] == other
            return stream
    while True:
        try:
            return await anyio.connect_tcp(other, _TCP_PORT)
        except OSError:
            await anyio.sleep(_POLL_S)


async def main(side: int, own: str, other: str) -> None:
    """Run until killed."""
    port = _set_up_port(side)
    stream = await _connect(side, own, other)
    end = await anyio.to_thread.run_sync(EspEnd, side, other)  # it blocks on netlink
    end.fast.start()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(end.fast.run)
        tasks.start_soon(end.connections.liveness.run)
        tasks.start_soon(_listen, end, stream)
        tasks.start_soon(_poll, end, port, stream)


if __name__ == "__main__":
    anyio.run(main, int(sys.argv[1]), sys.argv[2], sys.argv[3])
