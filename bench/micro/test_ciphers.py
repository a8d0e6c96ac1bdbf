"""Benchmarks of encryption and decryption alone, for each cipher, frame size and batch size.

Frames are packed into datagrams as on a path with an MTU of 1500, or 9000 for the largest frames.
Small frames share a datagram. The variant ``portable`` of AES-GCM uses OpenSSL, which is the
fallback on other CPUs.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count as numbers

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.micro.timing import Stage, run
from bench.rig import BATCH_SIZES, FRAME_SIZES, OUR_MAC, OUR_NAME, Rig, mac_of, peer_name, udp_frame
from tests.native.batch_content import put_datagram
from weftnet.crypto.ciphers import Cipher
from weftnet.crypto.sealed import set_key
from weftnet.native import ffi, lib

GRO_MAX = 60_000
KEYS = numbers(1)

each_cipher = pytest.mark.parametrize(
    ("cipher", "backend"),
    [(Cipher.SECRETBOX, "fastest"), (Cipher.GCM, "fastest"), (Cipher.GCM, "portable")],
    ids=lambda one: getattr(one, "label", one),
    indirect=["backend"],
)


@pytest.fixture(params=FRAME_SIZES, ids=lambda size: f"{size}B")
def size(request: pytest.FixtureRequest) -> int:
    """Return the length of an Ethernet frame in bytes."""
    value: int = request.param
    return value


@pytest.fixture(params=BATCH_SIZES, ids=lambda count: f"batch{count}")
def count(request: pytest.FixtureRequest) -> int:
    """Return the number of frames in a batch."""
    value: int = request.param
    return value


@pytest.fixture
def backend(request: pytest.FixtureRequest) -> Iterator[str]:
    """Select the fastest code of this CPU, or the portable code."""
    lib.wn_cipher_set_portable(request.param == "portable")
    yield request.param
    lib.wn_cipher_set_portable(0)


def path_bytes(size: int) -> int:
    """Return the path's largest IP packet in bytes, for frames of ``size`` bytes."""
    return 1500 if size < 1500 else 9100


def keyed_rig(cipher: Cipher, size: int) -> tuple[Rig, bytes]:
    """Create a node with one neighbour, which dialled it, and return it with the shared key."""
    rig = Rig(peers=1, macs=1)
    key = next(KEYS).to_bytes(32, "big")
    set_key(rig.datapath, 1, cipher, key, outbound=False)
    rig.datapath.set_mtu(1, path_bytes(size) - cipher.overhead, cipher.overhead)
    return rig, key


def sealed_gso_batches(size: int, count: int, cipher: Cipher, key: bytes) -> Iterator[list[bytes]]:
    """Yield the neighbour's datagrams again and again, each time with new sequence numbers."""
    frame = udp_frame(size, dst_mac=OUR_MAC, src_mac=mac_of(0))
    record = peer_name(1) + OUR_NAME + len(frame).to_bytes(2, "big") + frame
    room = path_bytes(size) - lib.WN_IP_UDP_LEN - lib.WN_SEALED_MIN
    each = min(room // len(record), lib.WN_AGGREGATE_MAX)
    plain = [record * min(each, count - at) for at in range(0, count, each)]
    for first in numbers(0, len(plain)):
        out = []
        for place, records in enumerate(plain):
            length = lib.WN_SEALED_MIN + len(records)
            buffer = ffi.new("uint8_t[]", peer_name(1) + bytes(24) + records)
            lib.wn_datagram_seal(cipher, key, 1, first + place | 1 << 63, buffer, length)
            out.append(bytes(ffi.buffer(buffer, length)))
        yield out


def fill_gso_batches(rig: Rig, datagrams: list[bytes]) -> None:
    """Coalesce datagrams of equal length as the kernel does, and put them into the batch."""
    rig.batch.reset()
    step = len(datagrams[0])
    most = max(GRO_MAX // step, 1)
    for at in range(0, len(datagrams), most):
        gso_batch = datagrams[at : at + most]
        if (
            put_datagram(rig.batch, b"".join(gso_batch), gso_size=step if len(gso_batch) > 1 else 0)
            < 0
        ):
            raise ValueError("a batch does not hold that many datagrams")


@pytest.mark.benchmark(group="seal")
@each_cipher
def test_seal(
    benchmark: BenchmarkFixture, backend: str, cipher: Cipher, size: int, count: int
) -> None:
    """Measure the encryption of messages in the batch's memory."""
    rig, _ = keyed_rig(cipher, size)
    frames = rig.captured(size, [0] * count)

    def prepare() -> None:
        rig.fill_captured(frames)
        rig.egress()

    benchmark.extra_info["way"] = f"{cipher.label} {backend}"
    work = lambda: lib.wn_seal(rig.datapath.c, rig.batch.c)  # noqa: E731
    run(benchmark, Stage(prepare, work), size=size, count=count)
    assert rig.drops() == {}
    assert rig.encapsulated_frames() == count


@pytest.mark.benchmark(group="open")
@each_cipher
def test_open(
    benchmark: BenchmarkFixture, backend: str, cipher: Cipher, size: int, count: int
) -> None:
    """Measure authentication, replay check and decryption of datagrams in place."""
    rig, key = keyed_rig(cipher, size)
    gso_batches = sealed_gso_batches(size, count, cipher, key)

    def prepare() -> None:
        fill_gso_batches(rig, next(gso_batches))

    benchmark.extra_info["way"] = f"{cipher.label} {backend}"
    work = lambda: lib.wn_open(rig.datapath.c, rig.batch.c)  # noqa: E731
    run(benchmark, Stage(prepare, work), size=size, count=count)
    assert rig.drops() == {}
