"""Harness with a router's real peer table, and builders of the snapshots that fill it."""

from __future__ import annotations

import copy

import msgspec

from tests.native.batch_content import messages_of, put_datagram
from tests.native.world import BROADCAST, captured_batch, datagram, frame_of, record, split_datagram
from tests.router.fakes import apply, new_table
from weftnet.contract.ipc import (
    BroadcastRoute,
    ConnectionSpec,
    PeerSpec,
    Snapshot,
    SnapshotDelta,
    UnicastRoute,
)
from weftnet.native import lib
from weftnet.native.datapath import Batch, Datapath

NOW_S = 5000


def name(number: int) -> bytes:
    return b"\xce\0\0\0\0" + bytes([number])


US, P1, P2, P3 = (name(number) for number in range(4))


def peer(of: bytes) -> PeerSpec:
    return PeerSpec(of, f"nick{of[-1]}")


def connection(of: bytes, **changes: object) -> ConnectionSpec:
    return msgspec.structs.replace(ConnectionSpec(of, f"10.0.0.{of[5]}", 6783), **changes)


#: P1 and P2 are neighbours, P3 is behind P1.
SNAPSHOT = Snapshot(
    seq=7,
    name=US,
    nick="us",
    peers=tuple(map(peer, (US, P1, P2, P3))),
    connections=(connection(P1), connection(P2)),
    unicast=(UnicastRoute(P1, P1), UnicastRoute(P2, P2), UnicastRoute(P3, P1)),
    broadcast=(BroadcastRoute(US, (P1, P2)), BroadcastRoute(P3, (P2,))),
)


class TableWithDatapath:
    """A table and its data path."""

    def __init__(self) -> None:
        self.datapath = Datapath()
        #: Whether the neighbours respond to echo requests.
        self.neighbours_respond = False
        self.table = new_table(self.datapath, lambda _: self.neighbours_respond)
        self.now = 0.0

    def snapshot(self, snapshot: Snapshot = SNAPSHOT, /, **changes: object) -> set[bytes]:
        return apply(self.table, msgspec.structs.replace(snapshot, **changes), self.now)

    def delta(self, **changes: object) -> set[bytes]:
        delta = msgspec.structs.replace(SnapshotDelta(self.table.seq + 1), **changes)
        return apply(self.table, delta, self.now)

    def send(self, dst: int | bytes) -> list[tuple[bytes | None, bytes]]:
        """Neighbour and destination peer of every copy of a frame to this MAC."""
        batch = captured_batch(frame_of(1, dst))
        lib.wn_lookup(self.datapath.c, batch.c, NOW_S)
        lib.wn_encap(self.datapath.c, batch.c, NOW_S)
        return [
            (self.table.neighbour_of_forwarder(message.forwarder), to)
            for message in messages_of(batch)
            for data in message.datagrams
            for _, to, _ in split_datagram(data)[1]
        ]

    def receive(self, sender: bytes, src: bytes, mac: int) -> bool:
        """Whether a frame in a datagram of this sender is delivered."""
        batch = Batch()
        neighbour = self.table.neighbour(sender)
        addr = "" if neighbour is None else self.datapath.forwarder_stats(neighbour.forwarder).addr
        put_datagram(batch, datagram(sender, record(src, self.table.name, frame_of(mac, 1))), addr)
        return bool(lib.wn_decap(self.datapath.c, batch.c, NOW_S))

    def fdb(self) -> dict[bytes, bytes]:
        """MAC → peer name."""
        entries, _ = self.datapath.fdb_entries(1000)
        peers = self.table.peers_by_index()
        return {mac: peers[index].name for mac, index, _ in entries}

    def picture(self) -> object:
        """Everything that one can see of it."""
        return copy.deepcopy(
            (
                self.table.name,
                self.table.seq,
                self.table.neighbours,
                self.table.peers_by_index(),
                self.send(BROADCAST),
                self.fdb(),
                [self.datapath.forwarder_stats(i).addr for i in range(8)],
            )
        )
