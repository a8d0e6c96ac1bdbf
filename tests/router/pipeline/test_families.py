"""Tests of the sleeve sockets with IPv6, and with both IP families at once, on a real kernel."""

from __future__ import annotations

import errno
import select
import socket
import struct
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from pyroute2 import IPRoute
from scapy.layers.inet import UDP
from scapy.layers.inet6 import IPv6

from tests.native.encapsulation.frames import ip4_frame
from tests.native.io.batches import BUFFER, THEIRS, prepared
from tests.native.namespace import in_new_netns, set_mtu
from tests.native.world import DatapathHarness, datagram, forwarder_of, frame_of, name_of, record
from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family, pack
from weftnet.linux.routes import is_local
from weftnet.native import lib
from weftnet.native.datapath import Batch
from weftnet.router.pipeline.udp import SleeveSocket, path_mtu

HERE, THERE = 6783, 7783
LOOPBACK = {Family.IPV4: "127.0.0.1", Family.IPV6: "::1"}
#: Our addresses on a link, and those of hosts there that never answer.
NEAR = {Family.IPV4: "192.0.2.1", Family.IPV6: "2001:db8::1"}
SILENT = {Family.IPV4: "192.0.2.2", Family.IPV6: "2001:db8::2"}
_IFA_F_NODAD = 2


@contextmanager
def sleeves(buffer_bytes: int = BUFFER) -> Iterator[tuple[SleeveSocket, SleeveSocket]]:
    """Open our port and a neighbour's, in both families."""
    with (
        closing(SleeveSocket("", HERE, buffer_bytes)) as here,
        closing(SleeveSocket("", THERE, BUFFER)) as there,
    ):
        yield here, there


def world_at(*addresses: str, us: int = 0) -> DatapathHarness:
    """Make a world whose neighbours, in order, have these addresses."""
    world = DatapathHarness(len(addresses) + 1, us=us, mtu=1418)
    others = (peer for peer in range(len(addresses) + 1) if peer != us)
    for peer, address in zip(others, addresses, strict=True):
        world.datapath.set_forwarder(forwarder_of(peer), peer, name_of(peer), address, THERE)
        world.learn(peer, 10 + peer)
    return world


def send(sleeve: SleeveSocket, world: DatapathHarness, *frames: bytes) -> Batch:
    batch = prepared(world, *frames)
    assert sleeve.send(world.datapath, batch)
    return batch


def received(sleeve: SleeveSocket, family: Family, world: DatapathHarness) -> list[bytes]:
    """Return the frames of all datagrams that wait in a family."""
    batch, frames, receiver = Batch(), [], sleeve.receivers[family]
    while select.select([receiver], [], [], 0.05)[0]:
        assert receiver.receive(world.datapath, batch) >= 0
        frames += world.ingress(batch, coalesce=False).frames
    return frames


def add_link() -> None:
    with IPRoute() as ip:
        ip.link("add", ifname="a", kind="veth", peer={"ifname": "b"})
        for name in ("b", "a"):
            (index,) = ip.link_lookup(ifname=name)
            ip.link("set", index=index, state="up")
        ip.addr("add", index=index, address=NEAR[Family.IPV4], prefixlen=24)
        ip.addr("add", index=index, address=NEAR[Family.IPV6], prefixlen=64, flags=_IFA_F_NODAD)
        # also without duplicate detection, the kernel adds the local route a little later
        while not is_local(NEAR[Family.IPV6]):
            time.sleep(0.01)


# ---- opening ----


@in_new_netns
@pytest.mark.parametrize("family", Family)
def test_with_an_address_only_its_family_is_open(family: Family) -> None:
    (other,) = set(Family) - {family}
    with closing(SleeveSocket(LOOPBACK[family], HERE, BUFFER)) as here:
        assert list(here.pairs) == [family]
        with pytest.raises(ConfigError, match="is in use"):
            SleeveSocket(LOOPBACK[family], HERE, BUFFER)
        with pytest.raises(ConfigError, match="is not an address of this host"):
            SleeveSocket(SILENT[family], THERE, BUFFER)
        (event,) = send(here, world_at(LOOPBACK[other]), frame_of(1, THEIRS)).events()
        assert (event.kind, event.err) == (lib.WN_EVENT_SEND_ERROR, errno.EAFNOSUPPORT)
        assert (event.addr, event.port) == (LOOPBACK[other], THERE)


@in_new_netns
def test_a_host_with_ipv6_switched_off_starts() -> None:
    Path("/proc/sys/net/ipv6/conf/all/disable_ipv6").write_text("1", encoding="ascii")
    with sleeves() as (here, there):
        frame = frame_of(1, THEIRS)
        send(here, world_at("127.0.0.1"), frame)
        assert received(there, Family.IPV4, world_at("127.0.0.1", us=1)) == [frame]


@in_new_netns
def test_another_program_on_the_ipv6_port_leaves_ipv4(caplog: pytest.LogCaptureFixture) -> None:
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as other:
        other.bind(("::1", HERE))
        with closing(SleeveSocket("", HERE, BUFFER)) as here:
            assert list(here.pairs) == [Family.IPV4]
    assert "no sleeve over IPv6" in caplog.text


@in_new_netns
def test_a_family_that_was_not_handed_over_is_opened() -> None:
    old = SleeveSocket("127.0.0.1", HERE, BUFFER)
    with closing(SleeveSocket("", HERE, BUFFER, old.pairs)) as new:
        assert new.pairs[Family.IPV4] == old.pairs[Family.IPV4]
        assert list(new.receivers) == list(Family)


# ---- datagrams ----


@in_new_netns
def test_gso_batches_of_both_channels_stay_whole_over_ipv6() -> None:
    with sleeves() as (here, there):
        other = world_at("::1", us=1)
        with_df = [ip4_frame(1400, df=True, tos=n) for n in range(40)]
        without = [frame_of(1, THEIRS, bytes([n]) * 1400) for n in range(40)]
        assert send(here, world_at("::1"), *with_df, *without).events() == []
        batch = Batch()
        assert there.receivers[Family.IPV6].receive(other.datapath, batch) == 2
        assert other.ingress(batch, coalesce=False).frames == with_df + without


@in_new_netns
def test_a_flooded_frame_leaves_in_each_neighbours_family() -> None:
    with sleeves() as (here, there):
        frame = frame_of(1, 99)
        send(here, world_at(*LOOPBACK.values()), frame)
        for us, (family, address) in enumerate(LOOPBACK.items(), 1):
            assert received(there, family, world_at(address, address, us=us)) == [frame]


@in_new_netns
def test_only_the_sender_of_the_non_df_channel_fragments() -> None:
    set_mtu("lo", 1280)
    with sleeves() as (here, there):
        world = world_at("::1")
        fits, too_long = ip4_frame(14 + 1198, df=True), ip4_frame(14 + 1199, df=True)
        (event,) = send(here, world, too_long).events()
        assert (event.kind, event.addr) == (lib.WN_EVENT_PATH_MTU, "::1")
        frames = [fits, frame_of(1, THEIRS, bytes(60_000))]
        assert send(here, world, *frames).events() == []
        assert received(there, Family.IPV6, world_at("::1", us=1)) == frames
        assert path_mtu("::1", THERE) == 1280


@in_new_netns
def test_packet_too_big_from_the_underlay_lowers_the_path_mtu() -> None:
    add_link()
    near, far = NEAR[Family.IPV6], SILENT[Family.IPV6]
    quote = struct.pack("!IHBB", 6 << 28, 1460, socket.IPPROTO_UDP, 64) + pack(near) + pack(far)
    quote += struct.pack("!4H", HERE, THERE, 1460, 0)
    with (
        sleeves() as (here, _),
        socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as router,
    ):
        assert path_mtu(far, THERE, near) == 1500
        router.sendto(struct.pack("!BBHI", 2, 0, 0, 1400) + quote, (near, 0))
        assert select.select([router], [], [], 2)[0]
        assert path_mtu(far, THERE, near) == 1400
        (event,) = send(here, world_at(far), ip4_frame(1418, df=True)).events()
        assert event.kind == lib.WN_EVENT_PATH_MTU


@in_new_netns
@pytest.mark.parametrize(("source", "seen"), [("2001:db8::1",) * 2, ("2001:db8::77", "::1")])
def test_ipv6_datagrams_leave_from_the_dialled_address(source: str, seen: str) -> None:
    """If the host no longer has that address, the kernel chooses another one."""
    add_link()
    with (
        closing(SleeveSocket("", HERE, BUFFER)) as here,
        socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as peer,
    ):
        peer.bind(("::1", THERE))
        peer.settimeout(2)
        world = world_at("::1")
        world.datapath.set_source(forwarder_of(1), source)
        for frames in ([ip4_frame(1400, df=True)] * 20, [frame_of(1, THEIRS)]):
            send(here, world, *frames)
            assert {peer.recvfrom(65536)[1][:2] for _ in frames} == {(seen, HERE)}


@in_new_netns
@pytest.mark.parametrize(
    ("source", "neighbour", "accepted"),
    [
        ("2001:db8::1", "2001:db8::1", True),
        ("2001:db9::1", "2001:db8::1", False),
        ("::ffff:192.0.2.2", "192.0.2.2", False),
    ],
    ids=["its address", "the same low bits", "its IPv4 address, mapped"],
)
def test_unencrypted_frames_count_only_from_the_neighbours_address(
    source: str, neighbour: str, accepted: bool
) -> None:
    frame = frame_of(THEIRS, 1)
    payload = datagram(1, record(1, 0, frame))
    packet = IPv6(src=source, dst="::1") / UDP(sport=THERE, dport=HERE) / payload
    with (
        closing(SleeveSocket("", HERE, BUFFER)) as here,
        socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw,
    ):
        raw.sendto(bytes(packet), ("::1", 0))
        world = world_at(neighbour)
        assert received(here, Family.IPV6, world) == ([frame] if accepted else [])
        assert world.drops() == ({} if accepted else {"drop_wrong_address": 1})


# ---- full sockets, and errors ----


@in_new_netns
def test_a_slow_neighbour_gets_sockets_of_its_family() -> None:
    """It changes the family in between, so the same per-peer sockets are opened again."""
    add_link()
    with sleeves(buffer_bytes=1) as (here, there):
        world = world_at(*SILENT.values())
        for family in (Family.IPV6, Family.IPV4, Family.IPV6):
            for peer, address in enumerate((SILENT[family], LOOPBACK[family]), 1):
                world.datapath.set_forwarder(
                    forwarder_of(peer), peer, name_of(peer), address, THERE
                )
                world.set_mtu(peer, 1000)  # so that each frame is a message of its own
            going = [frame_of(1, 12, bytes([n]) * 1400) for n in range(10)]
            assert send(here, world, *[frame_of(1, 11, bytes(1400))] * 30, *going).events() == []
            other = world_at(LOOPBACK[family], LOOPBACK[family], us=2)
            assert received(there, family, other) == going
            assert list(world.drops()) == ["drop_peer_busy"]


@in_new_netns
def test_aborted_ipv6_sockets_are_noticed_and_opened_again() -> None:
    with sleeves() as (here, there):
        other = world_at("::1", us=1)
        watched = [there.guard(other.datapath), there.receivers[Family.IPV6].fileno()]
        for _ in range(2):
            assert not select.select(watched, [], [], 0)[0]
            abort = ["ss", "-K", "-6", "-u", "-a", f"sport = :{THERE}"]
            subprocess.run(abort, check=True, capture_output=True)
            assert select.select(watched, [], [], 2)[0], "nobody would notice"
            there.reopen(other.datapath)
            for family, address in LOOPBACK.items():
                frame = frame_of(1, THEIRS)
                send(here, world_at(address), frame)
                assert received(there, family, world_at(address, us=1)) == [frame]
