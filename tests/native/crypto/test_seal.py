"""Tests of the stages that seal and open whole batches.

Two nodes are each other's only neighbour. Frames go through the sending stages of one and the
receiving stages of the other, without a kernel between them.
"""

from __future__ import annotations

import json
import os
import socket
import threading
from pathlib import Path
from typing import Any

import nacl.bindings
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bench.rig import udp_frame
from tests.native.batch_content import messages_of, put_captured
from tests.native.crypto.nodes import (
    CIPHERS,
    FORWARDER,
    MACS,
    NAMES,
    NOW_S,
    KeyedDatapath,
    as_gso_batches,
    some_frames,
)
from tests.native.world import only_socket
from weftnet.contract.counters import Counter
from weftnet.native import ffi, lib
from weftnet.native.datapath import Batch, Tables

pytestmark = pytest.mark.native

VECTORS: dict[str, Any] = json.loads(
    (Path(__file__).parents[2] / "vectors" / "sleeve_replay.json").read_text(encoding="utf-8")
)
PEER = 1


def pair(
    cipher: int, key: bytes | None = None, mtu: int = 1414
) -> tuple[KeyedDatapath, KeyedDatapath]:
    """Make a node that dialled and one that accepted, which share a new key."""
    key = key or os.urandom(32)
    dialler, acceptor = KeyedDatapath(0, mtu), KeyedDatapath(1, mtu)
    assert dialler.set_key(key, cipher, outbound=True) == lib.WN_OK
    assert acceptor.set_key(key, cipher, outbound=False) == lib.WN_OK
    return dialler, acceptor


@pytest.mark.parametrize("cipher", CIPHERS)
@pytest.mark.parametrize("size", [60, 512, 1428])
def test_frames_arrive_and_nothing_is_readable_on_the_way(cipher: int, size: int) -> None:
    dialler, acceptor = pair(cipher)
    frames = some_frames(70, size)
    messages = dialler.egress(frames)
    assert acceptor.ingress(as_gso_batches(messages)) == frames
    wire = b"".join(datagram for _, datagrams in messages for datagram in datagrams)
    assert not any(MACS[0] in wire or frame[14:34] in wire for frame in frames)
    back = some_frames(3, size, src=1)
    assert dialler.ingress(as_gso_batches(acceptor.egress(back))) == back


@pytest.mark.parametrize("cipher", CIPHERS)
def test_datagrams_keep_their_limit_and_their_gso_batches(cipher: int) -> None:
    dialler, acceptor = pair(cipher)
    frames = some_frames(200, 1428)  # the largest that the MTU admits
    messages = dialler.egress(frames)
    assert max(len(datagrams) for _, datagrams in messages) >= 40
    for df, datagrams in messages:
        assert df
        assert {len(datagram) for datagram in datagrams} == {1472}  # 1500 - IP - UDP
        assert sum(map(len, datagrams)) <= lib.WN_PAYLOAD_MAX
    assert acceptor.ingress(as_gso_batches(messages)) == frames
    small = some_frames(100, 60)
    for _, datagrams in dialler.egress(small):
        assert max(map(len, datagrams)) <= 1472


def test_the_oracle_reads_what_we_send() -> None:
    key = os.urandom(32)
    dialler, _ = pair(lib.WN_CIPHER_SECRETBOX, key)
    frames = some_frames(5, 1428)
    sequence = 0
    for _, datagrams in dialler.egress(frames):
        for datagram in datagrams:
            field = (1 << 63 | sequence).to_bytes(8, "big")
            assert datagram[:14] == NAMES[0] + field
            nonce = b"\x80" + bytes(15) + field
            records = nacl.bindings.crypto_secretbox_open(datagram[14:], nonce, key)
            assert records[14:] == frames[sequence]
            sequence += 1
    assert sequence == 5


def test_recorded_packets_step_by_step() -> None:
    case = VECTORS["packets"]
    node = KeyedDatapath(1)
    outbound = case["receiver_is_tcp_outbound"]
    node.set_key(bytes.fromhex(case["session_key"]), lib.WN_CIPHER_SECRETBOX, outbound=outbound)
    counted = {
        "same again: silently dropped": Counter.DROP_REPLAY,
        "corrupted": Counter.DROP_DECRYPT,
        "too short": Counter.DROP_SHORT_DATAGRAM,
        "DF bit in the clear part flipped": Counter.DROP_DECRYPT,
    }
    for step in case["steps"]:
        before = node.count(Counter.RECEIVED_FRAMES) + node.count(Counter.SPECIAL_FRAMES)
        reason = counted.get(step["note"])
        drops = node.count(reason) if reason else 0
        node.ingress([(bytes.fromhex(step["udp_payload"]), 0)])
        after = node.count(Counter.RECEIVED_FRAMES) + node.count(Counter.SPECIAL_FRAMES)
        assert after - before == step["frames_delivered"], step["note"]
        if reason:
            assert node.count(reason) == drops + 1, step["note"]


@pytest.mark.parametrize("cipher", CIPHERS)
def test_channels_count_apart(cipher: int) -> None:
    dialler, acceptor = pair(cipher)
    arp = b"\xff" * 6 + MACS[0] + b"\x08\x06" + bytes(46)
    for _ in range(3):
        acceptor.ingress(as_gso_batches(dialler.egress([*some_frames(1, 200), arp])))
    info = dialler.session()
    assert (info.next_df, info.next_frag) == (3, 3)
    assert acceptor.count(Counter.RECEIVED_FRAMES) == 6
    assert acceptor.count(Counter.DROP_REPLAY) == 0


@pytest.mark.parametrize("cipher", CIPHERS)
def test_replay_reflection_and_damage_are_dropped_one_by_one(cipher: int) -> None:
    dialler, acceptor = pair(cipher)
    frames = some_frames(20, 1428)
    ((data, size),) = as_gso_batches(dialler.egress(frames))
    damaged = bytearray(data)
    damaged[3 * size + 700] ^= 1  # in the fourth datagram
    damaged[5 * size + 15] ^= 0x80  # tag of the sixth
    got = acceptor.ingress([(bytes(damaged), size)])
    assert got == [frame for at, frame in enumerate(frames) if at not in (3, 5)]
    assert acceptor.count(Counter.DROP_DECRYPT) == 2
    # a failure has not used the number up: the originals still open, the others are repeats
    assert acceptor.ingress([(data, size)]) == [frames[3], frames[5]]
    assert acceptor.count(Counter.DROP_REPLAY) == 18
    assert dialler.ingress([(data, size)]) == []  # carries our own name, not the neighbour's
    reflected = NAMES[1] + data[6:size]
    assert dialler.ingress([(reflected, 0)]) == []
    assert dialler.count(Counter.DROP_DECRYPT) == 1


@pytest.mark.parametrize("cipher", CIPHERS)
def test_the_same_datagram_twice_in_one_gso_batch(cipher: int) -> None:
    dialler, acceptor = pair(cipher)
    ((data, _),) = as_gso_batches(dialler.egress(some_frames(1, 300)))
    assert len(acceptor.ingress([(data * 4, len(data))])) == 1
    assert acceptor.count(Counter.DROP_REPLAY) == 3


@pytest.mark.parametrize("cipher", CIPHERS)
def test_late_and_reordered_datagrams_are_accepted_once(cipher: int) -> None:
    dialler, acceptor = pair(cipher)
    first = as_gso_batches(dialler.egress(some_frames(1, 100)))[0][0]
    assert set_sequence(dialler, 1, (1 << 20) + 5) == lib.WN_OK
    second = as_gso_batches(dialler.egress(some_frames(1, 100)))[0][0]
    assert set_sequence(dialler, 1, (3 << 20) - 1) == lib.WN_OK
    third, fourth = (as_gso_batches(dialler.egress(some_frames(1, 100)))[0][0] for _ in range(2))
    assert len(acceptor.ingress([(second, 0), (first, 0)])) == 2
    assert len(acceptor.ingress([(fourth, 0), (third, 0)])) == 2
    assert acceptor.ingress([(data, 0) for data in (first, second, third, fourth)]) == []
    assert acceptor.count(Counter.DROP_REPLAY) == 4
    assert acceptor.count(Counter.DROP_DECRYPT) == 0
    assert acceptor.session().window_df == 3


def set_sequence(node: KeyedDatapath, df: int, sequence: int) -> int:
    return int(lib.wn_forwarder_set_sequence(node.datapath.c, FORWARDER, df, sequence))


@pytest.mark.parametrize("cipher", CIPHERS)
def test_a_message_across_two_windows(cipher: int) -> None:
    dialler, acceptor = pair(cipher)
    assert set_sequence(dialler, 1, (1 << 20) - 7) == lib.WN_OK
    frames = some_frames(30, 1428)
    assert acceptor.ingress(as_gso_batches(dialler.egress(frames))) == frames
    assert acceptor.session().window_df == 1


@pytest.mark.parametrize("cipher", CIPHERS)
def test_another_process_goes_on_with_a_key(cipher: int) -> None:
    """The new process repeats no sequence number, and accepts no datagram a second time."""
    key = os.urandom(32)
    dialler, before = pair(cipher, key)
    arp = b"\xff" * 6 + MACS[0] + b"\x08\x06" + bytes(46)
    old = as_gso_batches(dialler.egress([*some_frames(5, 100), arp]))
    assert len(before.ingress(old)) == 6
    sent = as_gso_batches(before.egress(some_frames(3, 100, src=1)))
    after = KeyedDatapath(1)
    assert lib.wn_forwarder_resume(after.datapath.c, FORWARDER, before.session()) < 0  # no key
    assert after.set_key(key, cipher, outbound=False) == lib.WN_OK
    assert lib.wn_forwarder_resume(after.datapath.c, FORWARDER, before.session()) == lib.WN_OK
    assert after.ingress(old) == []
    assert after.count(Counter.DROP_REPLAY) == len(old)
    assert len(after.ingress(as_gso_batches(dialler.egress([*some_frames(5, 100), arp])))) == 6
    more = as_gso_batches(after.egress(some_frames(3, 100, src=1)))
    assert {data[6:14] for data, _ in sent}.isdisjoint(data[6:14] for data, _ in more)
    assert len(dialler.ingress(sent + more)) == 6
    assert lib.wn_forwarder_resume(after.datapath.c, FORWARDER, before.session()) < 0  # behind


@pytest.mark.parametrize("cipher", CIPHERS)
def test_exhaustion_is_final(cipher: int) -> None:
    dialler, acceptor = pair(cipher)
    end = 1 << lib.WN_SEQUENCE_BITS
    assert set_sequence(dialler, 1, end - 1) == lib.WN_OK
    last = dialler.egress(some_frames(1, 100))
    assert last[0][1][0][6:14] == b"\xff" * 8
    assert len(acceptor.ingress(as_gso_batches(last))) == 1
    for _ in range(3):
        assert dialler.egress(some_frames(1, 100)) == []
    assert dialler.count(Counter.DROP_NONCE_EXHAUSTED) == 3
    assert dialler.session().next_df == end
    arp = b"\xff" * 6 + MACS[0] + b"\x08\x06" + bytes(46)
    assert len(dialler.egress([arp])) == 1  # the other channel goes on
    assert set_sequence(dialler, 1, 0) == lib.WN_ERR_RANGE
    assert set_sequence(dialler, 0, end + 1) == lib.WN_ERR_RANGE


@pytest.mark.parametrize("cipher", CIPHERS)
def test_plain_datagrams_of_an_encrypted_neighbour(cipher: int) -> None:
    plain = KeyedDatapath(0)
    acceptor = KeyedDatapath(1)
    gso_batches = as_gso_batches(plain.egress(some_frames(4, 1428)))
    assert len(acceptor.ingress(gso_batches)) == 4
    acceptor.set_key(os.urandom(32), cipher, outbound=False)
    assert acceptor.ingress(gso_batches) == []
    assert acceptor.ingress(gso_batches, opening=False) == []
    assert acceptor.count(Counter.DROP_PLAIN_ON_ENCRYPTED) == 8
    assert acceptor.count(Counter.DROP_DECRYPT) == 0


def test_encrypted_datagrams_of_a_plain_neighbour_are_not_frames() -> None:
    dialler, _ = pair(lib.WN_CIPHER_SECRETBOX)
    acceptor = KeyedDatapath(1)
    assert acceptor.ingress(as_gso_batches(dialler.egress(some_frames(4, 1428)))) == []


@pytest.mark.parametrize("cipher", CIPHERS)
def test_wrong_key_and_wrong_cipher(cipher: int) -> None:
    key = os.urandom(32)
    dialler, acceptor = pair(cipher, key)
    gso_batches = as_gso_batches(dialler.egress(some_frames(2, 1428)))
    stranger, other = KeyedDatapath(1), KeyedDatapath(1)
    stranger.set_key(os.urandom(32), cipher, outbound=False)
    other.set_key(key, 3 - cipher, outbound=False)
    same_role = KeyedDatapath(1)
    same_role.set_key(key, cipher, outbound=True)
    for node in (stranger, other, same_role):
        assert node.ingress(gso_batches) == []
        assert node.count(Counter.DROP_DECRYPT) == 2
    assert len(acceptor.ingress(gso_batches)) == 2


@pytest.mark.parametrize("cipher", CIPHERS)
def test_a_key_is_never_taken_twice(cipher: int) -> None:
    node = KeyedDatapath(0)
    first, second = os.urandom(32), os.urandom(32)
    assert node.set_key(first, cipher, outbound=True) == lib.WN_OK
    node.egress(some_frames(3, 1428))
    assert node.set_key(first, cipher, outbound=True) == lib.WN_OK  # a repeated snapshot
    assert node.session().next_df == 3
    assert node.set_key(first, 3 - cipher, outbound=True) == lib.WN_ERR_RANGE
    assert node.set_key(first, cipher, outbound=False) == lib.WN_ERR_RANGE
    assert node.session().next_df == 3
    assert node.set_key(second, cipher, outbound=True) == lib.WN_OK
    assert node.session().next_df == 0
    assert node.set_key(first, cipher, outbound=True) == lib.WN_ERR_RANGE
    node.datapath.clear_forwarder(FORWARDER)
    assert node.set_key(os.urandom(32), cipher, outbound=True) == lib.WN_ERR_RANGE  # not there
    node.datapath.set_forwarder(FORWARDER, 1, NAMES[1], "10.0.0.9", 6783)
    assert node.set_key(second, cipher, outbound=True) == lib.WN_ERR_RANGE
    assert node.session().cipher == lib.WN_CIPHER_NONE


def test_arguments_are_checked() -> None:
    node = KeyedDatapath(0)
    assert node.set_key(None, lib.WN_CIPHER_SECRETBOX, outbound=True) == lib.WN_ERR_RANGE
    assert node.set_key(bytes(32), 3, outbound=True) == lib.WN_ERR_RANGE
    assert node.set_key(bytes(32), -1, outbound=True) == lib.WN_ERR_RANGE
    assert set_sequence(node, 1, 1) == lib.WN_ERR_RANGE  # no session
    handle = node.datapath.c
    assert (
        lib.wn_forwarder_set_key(handle, lib.WN_FORWARDERS_MAX, 1, bytes(32), 0) == lib.WN_ERR_RANGE
    )
    assert lib.wn_forwarder_set_sequence(handle, lib.WN_FORWARDERS_MAX, 1, 0) == lib.WN_ERR_RANGE
    assert (
        lib.wn_forwarder_get_session(handle, lib.WN_FORWARDERS_MAX, ffi.new("wn_session_info *"))
        < 0
    )
    put = lib.wn_batch_put_message
    assert put(handle, node.batch.c, 9, 1, b"", 0) == lib.WN_ERR_RANGE
    assert put(handle, node.batch.c, FORWARDER, 1, bytes(65502), 65502) == lib.WN_ERR_RANGE


@pytest.mark.parametrize("cipher", CIPHERS)
def test_no_message_survives_a_change_of_keys(cipher: int) -> None:
    """A message is dropped if its neighbour's key was set, replaced or removed after packing."""
    node = KeyedDatapath(0)
    batch, handle = node.batch, node.datapath.c

    def packed() -> None:
        batch.reset()
        put_captured(batch, some_frames(1, 300)[0])
        lib.wn_lookup(handle, batch.c, NOW_S)
        assert lib.wn_encap(handle, batch.c, NOW_S) == 1

    packed()
    node.set_key(os.urandom(32), cipher, outbound=True)
    assert lib.wn_seal(handle, batch.c) == 0
    packed()
    node.set_key(os.urandom(32), cipher, outbound=True)
    assert lib.wn_seal(handle, batch.c) == 0
    packed()
    node.set_key(None, lib.WN_CIPHER_NONE, outbound=True)
    assert lib.wn_seal(handle, batch.c) == 0
    assert messages_of(batch) == []
    assert node.count(Counter.DROP_KEY_CHANGED) == 3
    packed()
    assert lib.wn_seal(handle, batch.c) == 1


def test_what_was_not_sealed_is_not_sent() -> None:
    """Messages for a neighbour with a key are dropped if the sealing stage did not run."""
    node = KeyedDatapath(0)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as end:
        end.bind(("127.0.0.1", 0))
        end.settimeout(5)
        for forwarder in (FORWARDER, 8):
            peer = 1 if forwarder == FORWARDER else 2
            port = end.getsockname()[1]
            node.datapath.set_forwarder(forwarder, peer, NAMES[peer], "127.0.0.1", port)
        node.set_key(os.urandom(32), lib.WN_CIPHER_GCM, outbound=True)
        for forwarder in (FORWARDER, 8, 8, FORWARDER, 8):
            records = b"to %d" % forwarder
            lib.wn_batch_put_message(
                node.datapath.c, node.batch.c, forwarder, 1, records, len(records)
            )
        sent = lib.wn_udp_send(node.datapath.c, node.batch.c, only_socket(end))
        assert sent == lib.WN_OK
        assert [end.recv(100) for _ in range(3)] == [NAMES[0] + b"to 8"] * 3
        end.setblocking(False)
        with pytest.raises(BlockingIOError):
            end.recv(100)
    assert node.count(Counter.DROP_KEY_CHANGED) == 2


def test_sealing_twice_is_sealing_once() -> None:
    dialler, acceptor = pair(lib.WN_CIPHER_SECRETBOX)
    frames = some_frames(3, 400)
    dialler.egress(frames)
    assert lib.wn_seal(dialler.datapath.c, dialler.batch.c) == len(messages_of(dialler.batch))
    again = [(message.df, message.datagrams) for message in messages_of(dialler.batch)]
    assert acceptor.ingress(as_gso_batches(again)) == frames


@pytest.mark.parametrize("cipher", CIPHERS)
def test_special_frames_of_our_own(cipher: int) -> None:
    dialler, acceptor = pair(cipher)
    uid = 0x1122334455667788
    for df, frame_len in ((1, 22), (0, 60001), (1, 60000), (1, 1428)):
        frame = bytes(14) + (uid.to_bytes(8, "big") if frame_len == 22 else bytes(frame_len - 14))
        records = NAMES[0] + NAMES[1] + frame_len.to_bytes(2, "big") + frame
        dialler.batch.reset()
        put = lib.wn_batch_put_message(
            dialler.datapath.c, dialler.batch.c, FORWARDER, df, records, len(records)
        )
        assert put == lib.WN_OK
        assert lib.wn_seal(dialler.datapath.c, dialler.batch.c) == 1
        ((message,),) = [messages_of(dialler.batch)]
        assert len(message.datagrams[0]) == 44 + frame_len
        acceptor.ingress([(message.datagrams[0], 0)])
        (event,) = acceptor.batch.events()
        assert (event.frame_len, event.forwarder) == (frame_len, FORWARDER)
        assert event.uid == (uid if frame_len == 22 else 0)


@pytest.mark.parametrize("cipher", CIPHERS)
def test_two_threads_never_share_a_number(cipher: int) -> None:
    node = KeyedDatapath(0)
    node.set_key(os.urandom(32), cipher, outbound=True)
    assert set_sequence(node, 1, (1 << 20) - 500) == lib.WN_OK  # and over a window's edge
    frames = some_frames(40, 1428)
    fields: list[set[bytes]] = [set(), set()]
    sent = [0, 0]

    def work(which: int) -> None:
        batch = Batch()
        for _ in range(50):
            batch.reset()
            for frame in frames:
                put_captured(batch, frame)
            lib.wn_lookup(node.datapath.c, batch.c, NOW_S)
            lib.wn_encap(node.datapath.c, batch.c, NOW_S)
            lib.wn_seal(node.datapath.c, batch.c)
            for message in messages_of(batch):
                sent[which] += len(message.datagrams)
                fields[which] |= {datagram[6:14] for datagram in message.datagrams}

    threads = [threading.Thread(target=work, args=(which,)) for which in (0, 1)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sent == [2000, 2000]
    assert len(fields[0] | fields[1]) == 4000
    assert node.session().next_df == (1 << 20) - 500 + 4000


def test_a_batch_larger_than_its_sealing_memory_goes_in_parts() -> None:
    node = KeyedDatapath(0)
    neighbours = 20
    for index in range(neighbours):
        forwarder = 20 + index
        name = b"\xce\x09\x00\x00\x00" + bytes([index])
        node.datapath.set_forwarder(forwarder, 3 + index, name, "10.0.0.9", 6783)
        node.datapath.set_mtu(forwarder, 1414, lib.WN_OVERHEAD_ENCRYPTED)
        key = os.urandom(32)
        handle = node.datapath.c
        assert lib.wn_forwarder_set_key(handle, forwarder, CIPHERS[index % 2], key, 1) == lib.WN_OK
    tables = Tables(3 + neighbours, 0, neighbours)
    for peer, name in enumerate(NAMES):
        tables.set_peer(peer, name)
    for index in range(neighbours):
        tables.set_peer(3 + index, b"\xce\x09\x00\x00\x00" + bytes([index]))
        tables.set_neighbour(3 + index, 20 + index)
    tables.set_broadcast(0, range(20, 20 + neighbours))
    node.datapath.swap(tables)
    frames = [
        udp_frame(1428, dst_mac=b"\xff" * 6, src_mac=MACS[0], seed=seed) for seed in range(600)
    ]
    messages = node.egress(frames)
    assert sum(len(datagrams) for _, datagrams in messages) == 600 * neighbours
    drops = [name for name in Counter if name.startswith("drop_") and node.count(name)]
    assert drops == []


@pytest.mark.slow
@settings(deadline=None)
@given(
    st.lists(
        st.tuples(st.binary(max_size=300), st.integers(0, 120), st.sampled_from([0, 1, 2])),
        max_size=6,
    ),
    st.sampled_from(CIPHERS),
)
def test_arbitrary_datagrams_change_nothing(
    datagrams: list[tuple[bytes, int, int]], cipher: int
) -> None:
    dialler, acceptor = pair(cipher, mtu=1414)
    hostile = [(NAMES[0][: 6 if kind else 3] + data, size) for data, size, kind in datagrams]
    assert acceptor.ingress(hostile) == []
    info = acceptor.session()
    assert (info.window_df, info.window_frag) == (0, 0)
    frames = some_frames(2, 100)
    assert acceptor.ingress(as_gso_batches(dialler.egress(frames))) == frames
