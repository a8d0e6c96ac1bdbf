"""Tests of keys while a new connection replaces a connection or direct path, one end at a time."""

from __future__ import annotations

import pytest

from tests.native.batch_content import messages_of, put_datagram
from tests.native.world import BROADCAST, captured_batch, frame_of, record
from tests.router.tables import NOW_S, P1, P2, TableWithDatapath, connection, peer
from weftnet.contract.ipc import BroadcastRoute, Snapshot, UnicastRoute
from weftnet.crypto.ciphers import Cipher
from weftnet.crypto.sealed import SealedBox, put_records, set_key
from weftnet.native import lib
from weftnet.native.datapath import Batch
from weftnet.native.paths import forwarder_of
from weftnet.router.held_routes import HOLD_S


class RouterWithFormerKey(TableWithDatapath):
    def __init__(self, name: bytes, other: bytes) -> None:
        super().__init__()
        self.other = other
        self.snapshot(Snapshot(1, name, "", (peer(other),)))

    def connect(self, conn: int, *, overlaps: bool = True) -> None:
        other = self.other
        keys = {"cipher": "secretbox", "key": bytes([conn]) * 32, "outbound": other == P2}
        self.delta(
            connections=(connection(other, conn=conn, overlaps=overlaps, **keys),),
            unicast=(UnicastRoute(other, other),),
            broadcast=(BroadcastRoute(self.table.name, (other,)),),
        )

    def frame(self) -> bytes:
        batch = captured_batch(frame_of(1, BROADCAST))
        lib.wn_lookup(self.datapath.c, batch.c, NOW_S)
        lib.wn_encap(self.datapath.c, batch.c, NOW_S)
        return self._sealed(batch)

    def heartbeat(self) -> bytes:
        batch, records = Batch(), record(self.table.name, self.other, bytes(22))
        put_records(self.datapath, batch, 0, records, df=True)
        return self._sealed(batch)

    def opens(self, datagram: bytes) -> bool:
        batch = Batch()
        put_datagram(batch, datagram, "10.0.0.9")
        return bool(lib.wn_open(self.datapath.c, batch.c))

    def _sealed(self, batch: Batch) -> bytes:
        SealedBox(self.datapath).seal(batch)
        return messages_of(batch)[0].datagrams[0]


@pytest.fixture
def ends() -> tuple[RouterWithFormerKey, RouterWithFormerKey]:
    return RouterWithFormerKey(P1, P2), RouterWithFormerKey(P2, P1)


def test_frames_pass_at_each_step_and_the_former_key_ends(
    ends: tuple[RouterWithFormerKey, RouterWithFormerKey],
) -> None:
    early, late = ends
    for each in ends:
        each.connect(1)
    replayed, delayed = early.frame(), early.frame()
    assert late.opens(replayed)
    for each in ends:
        each.connect(2)
        assert late.opens(early.frame())
        assert early.opens(late.frame())
    assert not late.opens(replayed)
    assert early.opens(late.heartbeat())
    assert late.table.deadline == HOLD_S
    late.table.swap(late.table.plan_expiry(HOLD_S))
    assert not late.opens(delayed)
    assert late.opens(early.frame()), "the heartbeat has shown that it has the new key"


def test_with_weave_net_the_key_changes_at_once(
    ends: tuple[RouterWithFormerKey, RouterWithFormerKey],
) -> None:
    early, late = ends
    for each in ends:
        each.connect(1, overlaps=False)
    early.connect(2, overlaps=False)
    assert not late.opens(early.frame())
    assert not early.opens(late.frame())


def test_a_connection_takes_the_key_of_a_direct_path(
    ends: tuple[RouterWithFormerKey, RouterWithFormerKey],
) -> None:
    early, late = ends
    late.connect(1)
    index = early.table.index_of(P2)
    early.table.pinned[P2] = peer(P2)
    early.datapath.set_forwarder(forwarder_of(index), index, P2, "10.0.0.2", 6783)
    set_key(early.datapath, forwarder_of(index), Cipher.SECRETBOX, b"\1" * 32, outbound=True)
    early.connect(2)
    early.datapath.clear_forwarder(forwarder_of(index))
    assert early.opens(late.frame())
    assert late.opens(early.frame())
