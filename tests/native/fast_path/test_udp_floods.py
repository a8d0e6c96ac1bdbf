"""Tests of which UDP flows the fast path leaves to the router, and when it takes them back."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import pytest
from scapy.layers.inet import IP, fragment
from scapy.layers.inet6 import IPv6, IPv6ExtHdrFragment, fragment6

from tests.native import wire
from tests.native.fast_path.host import LOOPBACK, MTU, OURS, THEIRS, FastHost, fast_host
from tests.native.flows import Segment
from tests.native.namespace import in_new_netns
from tests.scheduling import on_a_whole_cpu
from weftnet.native.fast import Vnis

#: More than the pause that ends a flood.
PAUSE_S = 0.3
KEY_FRAME = 1000
#: Enough for a flood.
MANY = 10_000


def datagram(length: int = 1300, version: int = 4, port: int = 5004) -> bytes:
    return Segment(bytes(length), version, tcp=False, dport=port).frame()


def fragments(version: int, port: int = 5004) -> list[bytes]:
    """Return three fragments of a datagram, whose ID is the same for all ports."""
    whole = Segment(bytes(3000), version, tcp=False, dport=port, ip_flags=0).frame()
    if version == 4:
        parts = fragment(IP(whole[14:]), 1200)
    else:
        header = IPv6(whole[14:54], nh=44, plen=None)
        parts = fragment6(header / IPv6ExtHdrFragment(id=1, nh=17) / whole[54:], 1280)
    return [whole[:14] + bytes(part) for part in parts]


@contextmanager
def sending_host() -> Iterator[FastHost]:
    with fast_host() as host, on_a_whole_cpu():
        host.datapath.fill_fdb([(wire.MAC_A, 0), (wire.MAC_B, 1)], 0)
        yield host


def count_left_to_router(host: FastHost, frames: Iterable[bytes]) -> int:
    """Send frames; return how many of them the kernel did not forward."""
    before, sent = host.maps.counts(1).tx_frames, 0
    for frame in frames:
        host.bridge.send(frame)
        sent += 1
    return sent - (host.maps.counts(1).tx_frames - before)


def flood(host: FastHost, frame: bytes) -> None:
    assert any(count_left_to_router(host, [frame] * 100) for _ in range(MANY // 100))


@pytest.mark.parametrize(("length", "version"), [(30, 4), (1300, 4), (1300, 6)])
@in_new_netns
def test_a_flood_is_the_routers_until_it_pauses(length: int, version: int) -> None:
    with sending_host() as host:
        frame = datagram(length, version)
        flood(host, frame)
        assert host.captured() > 0
        for _ in range(10):  # video goes on, and must not overtake
            time.sleep(0.033)
            assert count_left_to_router(host, [frame]) == 1
        time.sleep(PAUSE_S)
        assert count_left_to_router(host, [frame]) == 0


@pytest.mark.parametrize("version", [4, 6])
@in_new_netns
def test_a_flood_takes_its_own_fragments_along_and_no_other_flow(version: int) -> None:
    with sending_host() as host:
        own, other = fragments(version), [datagram(30, version, 9), *fragments(version, 9)]
        flood(host, datagram(version=version))
        assert count_left_to_router(host, own) == len(own) == 3
        assert count_left_to_router(host, other) == 0


@in_new_netns
def test_key_frames_and_fragmented_datagrams_are_no_flood() -> None:
    with sending_host() as host:
        for length in (30, 1300, 1300):
            assert count_left_to_router(host, [datagram(length)] * KEY_FRAME) == 0
            time.sleep(0.06)
        assert count_left_to_router(host, (fragments(4) + fragments(6)) * (MANY // 6)) == 0


@in_new_netns
def test_a_neighbour_may_get_its_floods_from_the_kernel() -> None:
    with sending_host() as host:
        host.maps.set_peer(1, LOOPBACK, Vnis.of_short_ids(OURS, THEIRS), MTU, packed=False)
        assert count_left_to_router(host, [datagram()] * MANY) == 0
