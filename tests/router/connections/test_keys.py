"""Tests of key renewal between two real data paths, one message at a time."""

from __future__ import annotations

import mmap
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest

from tests.native.batch_content import messages_of, put_captured
from tests.native.crypto.nodes import (
    FORWARDER,
    NAMES,
    NOW_S,
    KeyedDatapath,
    as_gso_batches,
    some_frames,
)
from weftnet.contract.counters import Counter
from weftnet.crypto.ciphers import Cipher
from weftnet.crypto.renewal import GRACE_S, INTERVAL_S, Renewal
from weftnet.crypto.sealed import progress, put_records, resume, set_key
from weftnet.native import lib
from weftnet.native.datapath import Batch
from weftnet.router.connections.keys import ForwarderKeys, HandedKeys

UID = 77
FRAMES = (some_frames(3, 1400), some_frames(3, 1400, src=1))
#: The receivers of the four messages.
STEPS = (1, 0, 1, 0)


class KeyedEnd(KeyedDatapath):
    """A data path with the keys of its forwarder; end 0 has dialled."""

    def __init__(self, side: int, cipher: Cipher, key: bytes) -> None:
        super().__init__(side)
        self.side, self.cipher = side, cipher
        set_key(self.datapath, FORWARDER, cipher, key, outbound=not side)
        renewal = Renewal.begin(key, 0.0, initiates=not side, agreed=True)
        self.keys = ForwarderKeys(self.datapath, FORWARDER, UID, renewal)

    def sealed(self) -> list[tuple[bytes, int]]:
        return as_gso_batches(self.egress(FRAMES[self.side]))

    def successor(self) -> KeyedEnd:
        new = KeyedEnd(self.side, self.cipher, bytes(self.keys.renewal.current.secret))
        handed = msgspec.msgpack.encode(self.keys.hand_over())
        resume(new.datapath, FORWARDER, progress(self.datapath, FORWARDER))
        new.keys.take_over(msgspec.msgpack.decode(handed, type=HandedKeys))
        return new


@pytest.fixture(params=[Cipher.SECRETBOX, Cipher.GCM], ids=lambda cipher: cipher.label)
def ends(request: pytest.FixtureRequest) -> list[KeyedEnd]:
    key = os.urandom(32)
    return [KeyedEnd(side, request.param, key) for side in (0, 1)]


def deliver(ends: list[KeyedEnd], to: int, frame: bytes, now: float = INTERVAL_S) -> bytes:
    sender, receiver, batch = ends[1 - to], ends[to], Batch()
    record = NAMES[1 - to] + NAMES[to] + len(frame).to_bytes(2, "big") + frame
    put_records(sender.datapath, batch, FORWARDER, record, df=True)
    lib.wn_seal(sender.datapath.c, batch.c)
    assert receiver.ingress([(messages_of(batch)[0].datagrams[0], 0)]) == []
    (event,) = receiver.batch.events()
    return receiver.keys.receive(event, now)


def renew(ends: list[KeyedEnd], now: float = INTERVAL_S) -> None:
    frame = ends[0].keys.timeout(now)
    for to in STEPS:
        frame = deliver(ends, to, frame, now)


def retire(ends: list[KeyedEnd], now: float = INTERVAL_S) -> None:
    for end in ends:
        end.keys.timeout(now + GRACE_S)


@pytest.mark.parametrize("hands_over", [False, True])
def test_at_each_step_every_frame_arrives_once(ends: list[KeyedEnd], hands_over: bool) -> None:
    recorded: tuple[list, list] = ([], [])
    frame = ends[0].keys.timeout(INTERVAL_S)
    for to in STEPS:
        late = [end.sealed() for end in ends]
        if hands_over:
            ends[:] = [end.successor() for end in ends]
        frame = deliver(ends, to, frame)
        for side, receiver in enumerate(ends[::-1]):
            batches = ends[side].sealed() + late[side] + ends[side].sealed()
            assert receiver.ingress(batches) == FRAMES[side] * 3
            recorded[side].extend(batches)
            assert receiver.ingress(recorded[side]) == []
            assert receiver.count(Counter.DROP_DECRYPT) == 0
    assert [end.keys.installed for end in ends] == [(1, 0)] * 2


def test_the_old_key_opens_nothing_after_the_grace_period(ends: list[KeyedEnd]) -> None:
    late = [end.sealed() for end in ends]
    renew(ends)
    retire(ends)
    for side, receiver in enumerate(ends[::-1]):
        assert receiver.ingress(late[side] + ends[side].sealed()) == FRAMES[side]
        assert receiver.count(Counter.DROP_DECRYPT) == 3
        assert receiver.count(Counter.KEYS_RENEWED) == 1


def test_a_batch_that_waits_in_the_pipeline_gets_the_new_key(ends: list[KeyedEnd]) -> None:
    batch, datapath = Batch(), ends[0].datapath
    put_captured(batch, FRAMES[0][0])
    lib.wn_lookup(datapath.c, batch.c, NOW_S)
    lib.wn_encap(datapath.c, batch.c, NOW_S)
    renew(ends)
    retire(ends)
    assert lib.wn_seal(datapath.c, batch.c) == 1
    assert ends[1].ingress([(messages_of(batch)[0].datagrams[0], 0)]) == FRAMES[0][:1]


def test_a_message_of_another_connection_is_ignored(ends: list[KeyedEnd]) -> None:
    frame = ends[0].keys.timeout(INTERVAL_S)
    assert deliver(ends, 1, bytes(22) + frame[22:]) == b""


def test_expired_keys_pass_no_frame_even_after_a_handover(ends: list[KeyedEnd]) -> None:
    renew(ends)
    ends[0].keys.expire()
    for end in (ends[0], ends[0].successor()):
        assert end.ingress(ends[1].sealed()) == ends[1].ingress(end.sealed()) == []
        assert FRAMES[0][0] not in end.sealed()[0][0]


def is_on_heap(secret_hex: str) -> bool:
    """Search this process for a secret, by halves, so that the search makes no copy of it."""
    head, tail = bytes.fromhex(secret_hex[:32]), bytes.fromhex(secret_hex[32:])
    with Path("/proc/self/mem").open("rb", buffering=0) as memory:
        for line in Path("/proc/self/maps").read_text().splitlines():
            span, mode, *_ = line.split()
            start, end = (int(each, 16) for each in span.split("-"))
            if mode != "rw-p" or "[stack]" in line or end - start > 1 << 27:  # ASan's are larger
                continue
            with mmap.mmap(-1, end - start) as copy, suppress(OSError):
                os.preadv(memory.fileno(), [copy], start)
                at = -1
                while (at := copy.find(head, at + 1)) >= 0:
                    if copy[at + 16 : at + 32] == tail:
                        return True
    return False


def check_memory() -> None:
    key = os.urandom(32)
    ends = [KeyedEnd(side, Cipher.GCM, key) for side in (0, 1)]
    renew(ends)
    retire(ends)
    ((df, _),) = ends[0].egress(FRAMES[0])
    idle, ends[0].batch = ends[0].batch, Batch()
    secret = ends[0].keys.renewal.current.secret.hex()
    info = b"weftnet aes-256-gcm\x80" + bytes([df]) + bytes(8)
    script = f"import hmac; print(hmac.digest(bytes.fromhex('{secret}'), {info!r}, 'sha256').hex())"
    subkey = subprocess.check_output([sys.executable], input=script, text=True).strip()
    assert [is_on_heap(secret), is_on_heap(subkey)] == [True, True]
    renew(ends, 2 * INTERVAL_S)
    retire(ends, 2 * INTERVAL_S)
    assert [is_on_heap(secret), is_on_heap(subkey)] == [False, False]
    del idle


@pytest.mark.slow
def test_a_dropped_key_is_not_in_memory_nor_its_subkey_in_an_idle_batch() -> None:
    """A new process has little memory to search."""
    script = f"from {__name__} import check_memory; check_memory()"
    subprocess.run([sys.executable, "-c", script], cwd=Path(__file__).parents[3], check=True)
