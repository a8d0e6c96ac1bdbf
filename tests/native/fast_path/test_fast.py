"""Tests of the fast path's BPF programs on this machine's kernel.

One host acts as both ends. Its neighbour has a loopback address, so the host receives every
packet that it sends.
"""

from __future__ import annotations

import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from scapy.layers.inet import UDP
from scapy.layers.inet6 import IPv6

from tests.native.fast_path.host import (
    HERE,
    LOOPBACK,
    MTU,
    OURS,
    STRANGER,
    THEIRS,
    THERE,
    VXLAN_PORT,
    fast_host,
)
from tests.native.fast_path.restricted import load_command
from tests.native.flows import Segment
from tests.native.namespace import KernelSide, in_new_netns, set_up
from tests.native.world import frame_of, mac_of
from weftnet.lab.decode import VxlanDatagram
from weftnet.native import lib
from weftnet.native.fast import FastMaps

ROOT = Path(__file__).resolve().parents[3]
BOTH_FAMILIES = pytest.mark.parametrize("address", [LOOPBACK, "::1"])


def tagged(frame: bytes) -> bytes:
    """Return the frame with a tag of VLAN 7."""
    return frame[:12] + b"\x81\0\0\x07" + frame[12:]


@contextmanager
def container_on_the_bridge() -> Iterator[KernelSide]:
    """Connect a container to a bridge.

    The kernel keeps the VLAN tags of frames from there outside of the frames.
    """
    for line in (
        "link add bridge0 type bridge mcast_snooping 0",
        "link add eth0 type veth peer name port1",
        "link set port0 master bridge0",
        "link set port1 master bridge0",
    ):
        subprocess.run(["ip", *line.split()], check=True)
    for name in ("bridge0", "port1", "eth0"):
        set_up(name)
    with KernelSide("eth0") as container:
        yield container


@BOTH_FAMILIES
@in_new_netns
def test_known_frames_leave_by_vxlan_and_others_by_the_router(address: str) -> None:
    with fast_host(address) as host:
        frame = frame_of(HERE, THERE, b"known")
        host.bridge.send(frame)
        assert host.sent() == VxlanDatagram(address, address, True, THEIRS, OURS, frame)
        assert host.captured() == 0
        assert host.maps.counts(1).tx_frames == 1
        for other in (
            frame_of(HERE, STRANGER),
            frame_of(STRANGER, THERE),
            frame_of(THERE, THERE),
            frame_of(HERE, b"\xff" * 6),
            frame_of(HERE, THERE, bytes(MTU + 1)),
            frame_of(HERE, THERE, ethertype=0x8100),
        ):
            host.bridge.send(other)
            assert host.captured() == 1, other[:20].hex()
        assert host.sent(0.2) is None


@in_new_netns
def test_a_vlan_tag_travels_with_its_frame_and_counts_to_its_length() -> None:
    with fast_host() as host, container_on_the_bridge() as container:
        for size, by_kernel in ((46, True), (MTU - 4, True), (MTU - 3, False)):
            frame = tagged(frame_of(HERE, THERE, bytes(size)))
            container.send(frame)
            if by_kernel:
                assert host.sent() == VxlanDatagram(LOOPBACK, LOOPBACK, True, THEIRS, OURS, frame)
            assert (host.captured() == 0) == by_kernel, size


@BOTH_FAMILIES
@in_new_netns
def test_tagged_frames_are_handed_up_as_they_were_sent(address: str) -> None:
    with fast_host(address) as host:
        for frame in (
            tagged(frame_of(THERE, b"\xff" * 6, b"to all")),
            tagged(frame_of(STRANGER, HERE, b"of somebody new")),
            tagged(tagged(frame_of(THERE, HERE, b"in two VLANs"))),
        ):
            host.arrive(frame)
            batch = host.upcalls()
            assert batch is not None
            assert host.world.ingress(batch).frames == [frame]


@in_new_netns
def test_a_neighbour_without_entry_gets_nothing_unencrypted() -> None:
    with fast_host() as host:
        host.maps.clear_peer(1)
        host.bridge.send(frame_of(HERE, THERE))
        assert host.captured() == 1
        assert host.sent(0.2) is None


@in_new_netns
def test_super_frames_pass_whole_unless_their_pieces_are_too_long() -> None:
    with fast_host() as host:
        host.datapath.fill_fdb([(Segment().frame()[6:12], 0), (Segment().frame()[:6], 1)], 0)
        for size, by_kernel in ((1000, True), (MTU - 20 - 20 + 1, False)):
            header, frame = Segment(payload=bytes(5000)).super_frame(size)
            host.bridge.send(frame, header)
            assert (host.captured() == 0) == by_kernel, size


@BOTH_FAMILIES
@in_new_netns
def test_known_frames_arrive_at_the_bridge_without_the_router(address: str) -> None:
    with fast_host(address) as host:
        frame = frame_of(THERE, HERE, b"back")
        host.arrive(frame)
        assert host.delivered() == frame
        assert host.upcalls() is None
        assert host.maps.counts(1).rx_frames == 1


@BOTH_FAMILIES
@in_new_netns
def test_new_senders_are_learned_by_the_router(address: str) -> None:
    with fast_host(address) as host:
        frame = frame_of(STRANGER, HERE)
        host.arrive(frame)
        batch = host.upcalls()
        assert batch is not None
        assert host.world.ingress(batch).frames == [frame]
        assert host.world.fdb()[mac_of(STRANGER)] == 1
        host.arrive(frame)  # the kernel knows by now
        assert host.delivered() == frame
        assert host.upcalls() is None


@in_new_netns
def test_a_mapped_source_does_not_pass_for_an_ipv4_neighbour() -> None:
    with (
        fast_host() as host,
        socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw,
    ):
        forged, genuine = frame_of(THERE, HERE, b"forged"), frame_of(THERE, HERE, b"genuine")
        vxlan = b"\x08\0\0\0" + (OURS << 12 | THEIRS).to_bytes(3, "big") + b"\0"
        outer = IPv6(src=f"::ffff:{LOOPBACK}", dst="::1") / UDP(sport=9, dport=VXLAN_PORT)
        raw.sendto(bytes(outer / (vxlan + forged)), ("::1", 0))
        host.arrive(genuine)
        assert host.delivered() == genuine
        assert host.upcalls() is None


@in_new_netns
def test_a_frame_under_another_short_id_or_for_all_is_handed_up() -> None:
    with fast_host() as host:
        host.arrive(frame_of(THERE, b"\xff" * 6))
        host.arrive(frame_of(THERE, HERE), source=OURS, to=THEIRS)
        host.arrive(frame_of(THERE, HERE), source=0x777)
        batch = host.upcalls()
        assert batch is not None
        assert len(host.world.ingress(batch).frames) == 2
        assert host.world.drops() == {"drop_own_source": 1}
        host.arrive(frame_of(THERE, HERE), to=0x777)
        assert host.upcalls() is None
        assert host.world.drops() == {"drop_unknown_sender": 1}


@BOTH_FAMILIES
@in_new_netns
def test_heartbeats_are_events(address: str) -> None:
    with fast_host(address) as host:
        beat = bytes(14) + (77).to_bytes(8, "big") + (1390).to_bytes(2, "big")
        host.arrive(beat.ljust(1390, b"\0"))
        host.arrive(beat.ljust(1000, b"\0"))  # truncated in transit
        batch = host.upcalls()
        assert batch is not None
        (event,) = batch.events()
        assert (event.kind, event.uid, event.frame_len, event.addr) == (
            lib.WN_EVENT_VXLAN_HEARTBEAT,
            77,
            1390,
            address,
        )


@in_new_netns
def test_without_a_router_the_hooks_let_everything_pass() -> None:
    with fast_host() as host:
        host.maps.stop_fdb_sync(host.datapath)
        host.maps.c = FastMaps().c  # the last reference to the old ones, as a process ends
        limit = time.monotonic() + 20
        passed = 0
        while not passed and time.monotonic() < limit:  # the kernel empties the array in its time
            host.bridge.send(frame_of(HERE, THERE))
            passed = host.captured()
        assert passed


@pytest.mark.slow
def test_the_header_is_that_of_the_source(tmp_path: Path) -> None:
    """Compare the header with the source; another version of clang gives other code."""
    headers = ROOT / "native" / "src" / "fast_path"
    done = subprocess.run(
        [sys.executable, str(ROOT / "tools" / "make_bpf.py"), str(tmp_path)],
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode and "clang is missing" in done.stderr:
        pytest.skip("no clang here")
    assert done.returncode == 0, done.stderr
    for name in ("fast_bpf.h", "flows_bpf.h", "spread_bpf.h"):
        made, kept = ((each / name).read_text().splitlines() for each in (tmp_path, headers))
        is_same_compiler = made[0] == kept[0]
        assert made == kept if is_same_compiler else made[1] == kept[1]


@pytest.mark.slow
@in_new_netns
def test_all_programs_load_with_the_capabilities_of_the_unit() -> None:
    subprocess.run(load_command(), check=True)
