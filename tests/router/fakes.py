"""A fake sleeve socket, and builders of a router's peer table and control state."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

import anyio
import anyio.lowlevel

from tests.native.batch_content import Message, messages_of, put_datagram
from weftnet.contract.ipc import Snapshot, SnapshotDelta, ToControl
from weftnet.crypto.sealed import SealedBox
from weftnet.native import lib
from weftnet.native.datapath import Batch, Datapath
from weftnet.router.connections.connections import SleeveConnections
from weftnet.router.control_state import ControlState
from weftnet.router.direct_paths.paths import DirectPaths
from weftnet.router.fast_path.fast_path import FastPathRef
from weftnet.router.peer_table import PeerTable
from weftnet.router.retention import Retention


@dataclass(slots=True, frozen=True)
class Arrival:
    """A datagram, or a GSO batch of equal ones, as the kernel would hand it over."""

    data: bytes
    gso_size: int = 0
    addr: str = "127.0.0.1"
    port: int = 6783


class FakeSocket:
    """A :class:`~weftnet.router.pipeline.stages.DatagramSocket` that sends to a function."""

    def __init__(self, on_message: Callable[[Message], None] | None = None) -> None:
        self.inbox: deque[Arrival] = deque()
        #: Every message sent, if nobody else wants them.
        self.sent: list[Message] = []
        self._on_message = on_message or self.sent.append
        #: Refuse to send, as a full socket does.
        self.full = False
        self._room = anyio.Event()

    def receive(self, datapath: Datapath, batch: Batch) -> int:
        """As many arrivals as one batch takes."""
        batch.reset()
        count = 0
        while self.inbox:
            arrival = self.inbox[0]
            code = put_datagram(batch, arrival.data, arrival.addr, arrival.port, arrival.gso_size)
            if code == lib.WN_ERR_FULL:
                break
            assert code == lib.WN_OK
            self.inbox.popleft()
            count += 1
        return count

    def send(self, datapath: Datapath, batch: Batch) -> bool:
        """All messages, or none if full."""
        if self.full:
            return False
        for message in messages_of(batch):
            self._on_message(message)
        return True

    def fileno(self) -> int:
        return -1

    async def writable(self) -> None:
        """Until :meth:`drain`, if it is full."""
        await anyio.lowlevel.checkpoint()
        while self.full:
            await self._room.wait()

    def drain(self) -> None:
        """There is room again."""
        self.full = False
        self._room.set()
        self._room = anyio.Event()


def never_responds(_name: bytes) -> bool:
    """Report every neighbour as one that does not respond to echo requests."""
    return False


def new_table(datapath: Datapath, responds: Callable[[bytes], bool] = never_responds) -> PeerTable:
    """Return the peer table of a host on which no route leads into the overlay."""
    return PeerTable(datapath, Retention(responds), is_recursive=lambda _addr, _source: False)


def new_control_state(
    datapath: Datapath,
    table: PeerTable,
    connections: SleeveConnections,
    fast: FastPathRef,
    emit: Callable[[ToControl], None],
) -> ControlState:
    """Return a ``ControlState`` whose direct paths have no real socket."""
    box = SealedBox(datapath)
    paths = DirectPaths(datapath, table, FakeSocket(), box, emit, fast, connections.liveness)
    return ControlState(table, connections, fast, paths, emit)


def apply(table: PeerTable, update: Snapshot | SnapshotDelta, now: float) -> set[bytes]:
    """Plan an update and swap it in; return the neighbours that are new or changed."""
    return set().union(*(table.swap(state) for state in table.plan(update, now)))
