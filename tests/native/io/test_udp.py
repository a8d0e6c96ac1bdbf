"""Tests of the sleeve sockets on the real kernel: sending, receiving, errors and full buffers."""

from __future__ import annotations

import errno
import gc
import os
import select
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from pyroute2 import IPRoute

from tests.native.batch_content import messages_of
from tests.native.encapsulation.frames import ip4_frame
from tests.native.io.batches import (
    BUFFER,
    LOOPBACK,
    THEIRS,
    SleeveSocketPair,
    free_port,
    prepared,
    towards,
)
from tests.native.namespace import in_new_netns, set_mtu
from tests.native.world import (
    DatapathHarness,
    datagram,
    forwarder_of,
    frame_of,
    name_of,
    record,
)
from weftnet.base.ip import Family
from weftnet.crypto.ciphers import Cipher
from weftnet.crypto.sealed import set_key
from weftnet.native import ffi, lib
from weftnet.native.datapath import Batch, Datapath, addr_to_c
from weftnet.native.sockets import FAMILIES

pytestmark = pytest.mark.native


def udp_open(host: str, port: int, buffer_bytes: int = BUFFER) -> tuple[int, SleeveSocketPair, int]:
    """Open a sleeve port; return the result code, the descriptors and errno."""
    opened, err, family = ffi.new("wn_sockets *"), ffi.new("int *"), Family.of(host)
    number = FAMILIES[family]
    code = lib.wn_udp_open(opened, number, addr_to_c(host), port, buffer_bytes, err)
    return (
        int(code),
        SleeveSocketPair(opened.df[number], opened.frag[number], port, family),
        int(err[0]),
    )


def open_descriptors() -> set[str]:
    """Return the numbers of this process's open descriptors."""
    return {path.name for path in Path("/proc/self/fd").iterdir() if path.exists()}


@contextmanager
def sleeve(host: str = LOOPBACK, buffer_bytes: int = BUFFER) -> Iterator[SleeveSocketPair]:
    """Open a sleeve port."""
    code, pair, err = udp_open(host, free_port(), buffer_bytes)
    assert code == lib.WN_OK, os.strerror(err)
    try:
        yield pair
    finally:
        os.close(pair.df)
        os.close(pair.frag)


def receive(pair: SleeveSocketPair, world: DatapathHarness, batch: Batch) -> int:
    """Wait for datagrams, then receive all that are there."""
    assert select.select([pair.frag], [], [], 2)[0], "nothing arrived"
    return int(lib.wn_udp_recv(world.datapath.c, batch.c, pair.frag, 64))


def receive_all(pair: SleeveSocketPair, world: DatapathHarness) -> list[bytes]:
    """Return the frames of all datagrams that are waiting."""
    batch, frames = Batch(), []
    while select.select([pair.frag], [], [], 0.05)[0]:
        assert lib.wn_udp_recv(world.datapath.c, batch.c, pair.frag, 64) > 0
        frames += world.ingress(batch, coalesce=False).frames
    return frames


def send(world: DatapathHarness, batch: Batch, pair: SleeveSocketPair) -> int:
    return int(lib.wn_udp_send(world.datapath.c, batch.c, pair.c))


# ---- opening ----


def test_both_sockets_have_the_port_and_their_own_df() -> None:
    with sleeve() as pair:
        for fd, discover in ((pair.df, 2), (pair.frag, 0)):
            with socket.socket(fileno=os.dup(fd)) as sock:
                assert sock.getsockname() == (LOOPBACK, pair.port)
                assert sock.getsockopt(socket.IPPROTO_IP, 10) == discover
            assert not os.get_blocking(fd)
            assert not os.get_inheritable(fd)


def test_a_used_port_is_refused_and_nothing_stays_open() -> None:
    with sleeve() as pair:
        before = open_descriptors()
        code, refused, err = udp_open(LOOPBACK, pair.port)
        assert (code, err) == (lib.WN_ERR_SYSCALL, errno.EADDRINUSE)
        assert (refused.df, refused.frag) == (-1, -1)
        assert udp_open("", pair.port)[2] == errno.EADDRINUSE
        assert open_descriptors() == before
        # and the first still gets its traffic
        world = towards(pair)
        send(world, prepared(world, frame_of(1, THEIRS)), pair)
        assert receive(pair, world, Batch()) == 1


def test_a_port_in_use_by_another_program_is_refused() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        other.bind((LOOPBACK, 0))
        assert udp_open(LOOPBACK, other.getsockname()[1])[2] == errno.EADDRINUSE


def test_an_address_of_another_host_is_refused() -> None:
    assert udp_open("192.0.2.1", free_port())[2] == errno.EADDRNOTAVAIL


def test_a_closed_port_can_be_opened_again() -> None:
    with sleeve() as pair:
        port = pair.port
    code, again, _ = udp_open(LOOPBACK, port)
    assert code == lib.WN_OK
    os.close(again.df)
    os.close(again.frag)


# ---- receiving ----


def test_the_first_socket_receives_everything() -> None:
    with sleeve() as pair:
        for _ in range(50):
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as stranger:
                stranger.sendto(b"x", (LOOPBACK, pair.port))
        with pytest.raises(BlockingIOError), socket.socket(fileno=os.dup(pair.df)) as second:
            second.recv(10)
        world = DatapathHarness(2)
        batch = Batch()
        assert receive(pair, world, batch) == 50
        world.ingress(batch)
        assert world.drops() == {"drop_short_datagram": 50}


def test_nothing_there_is_no_error() -> None:
    with sleeve() as pair:
        batch = Batch()
        assert lib.wn_udp_recv(Datapath().c, batch.c, pair.frag, 64) == 0
    assert lib.wn_udp_recv(Datapath().c, batch.c, pair.frag, 64) == lib.WN_ERR_SYSCALL
    assert batch.errno == errno.EBADF


def test_one_call_takes_a_batch_and_the_next_the_rest() -> None:
    world = DatapathHarness(2)
    frames = [frame_of(1, 2, bytes([n])) for n in range(150)]
    with sleeve() as pair, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as peer:
        for frame in frames:
            peer.sendto(datagram(1, record(1, 0, frame)), (LOOPBACK, pair.port))
        assert receive_all(pair, world) == frames


def test_events_carry_the_datagrams_source() -> None:
    world = DatapathHarness(2)
    with sleeve() as pair, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as peer:
        peer.bind(("127.0.0.9", 0))
        heartbeat = bytes(14) + b"12345678"
        peer.sendto(datagram(1, record(1, 0, heartbeat)), (LOOPBACK, pair.port))
        batch = Batch()
        assert receive(pair, world, batch) == 1
        (event,) = world.ingress(batch).events
        assert (event.addr, event.port) == peer.getsockname()


def test_the_kernels_drops_are_known() -> None:
    with sleeve(buffer_bytes=1) as pair, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as peer:
        assert lib.wn_udp_drops(pair.frag) == 0
        for _ in range(100):
            peer.sendto(bytes(1000), (LOOPBACK, pair.port))
        assert 80 <= lib.wn_udp_drops(pair.frag) < 100


# ---- sending ----


def test_gso_batches_of_both_channels_arrive_whole() -> None:
    with sleeve() as here, sleeve() as there:
        world, other = towards(there), DatapathHarness(2, us=1)
        with_df = [ip4_frame(1400 - n // 30, df=True, tos=n % 256) for n in range(90)]
        without = [frame_of(1, THEIRS, bytes([n]) * 1400) for n in range(50)]
        batch = prepared(world, *with_df, *without)
        messages = messages_of(batch)
        assert max(len(message.datagrams) for message in messages) >= 40
        assert send(world, batch, here) == lib.WN_OK
        frames = receive_all(there, other)
        assert sorted(frames) == sorted(with_df + without)
        assert [frame for frame in frames if frame in set(with_df)] == with_df
        assert [frame for frame in frames if frame in set(without)] == without
        counted = world.counted()
        datagrams = sum(len(message.datagrams) for message in messages)
        assert counted["sent_datagrams"] == datagrams
        assert counted["sent_frames"] == 140
        assert counted["sent_bytes"] == sum(
            len(data) for message in messages for data in message.datagrams
        )
        stats = world.datapath.forwarder_stats(forwarder_of(1))
        assert (stats.tx_datagrams, stats.tx_frames) == (datagrams, 140)
        assert other.counted()["received_datagrams"] == datagrams


def test_a_received_gso_batch_says_the_size_of_its_datagrams() -> None:
    with sleeve() as here, sleeve() as there:
        world, other = towards(there), DatapathHarness(2, us=1)
        frames = [ip4_frame(1400, df=True, tos=n) for n in range(40)]
        assert send(world, prepared(world, *frames), here) == lib.WN_OK
        batch = Batch()
        # on the loopback the kernel keeps a GSO batch in one piece: fewer slots than datagrams
        assert receive(there, other, batch) < 40
        assert other.ingress(batch, coalesce=False).frames == frames
        assert other.counted()["received_datagrams"] == 40


def test_the_source_port_is_ours_on_both_channels() -> None:
    with sleeve() as here, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as peer:
        peer.bind((LOOPBACK, 0))
        peer.settimeout(2)
        world = towards(SleeveSocketPair(-1, -1, peer.getsockname()[1]))
        send(world, prepared(world, ip4_frame(100, df=True), frame_of(1, THEIRS)), here)
        assert [peer.recvfrom(2000)[1] for _ in range(2)] == [(LOOPBACK, here.port)] * 2


@in_new_netns
@pytest.mark.parametrize(("source", "seen"), [("127.0.0.9", "127.0.0.9"), ("192.0.2.77", LOOPBACK)])
def test_datagrams_leave_from_the_address_that_the_neighbour_dialled(
    source: str, seen: str
) -> None:
    """If the host no longer has that address, the kernel chooses another one."""
    with sleeve("") as here, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as peer:
        peer.bind((LOOPBACK, 0))
        peer.settimeout(2)
        world = towards(SleeveSocketPair(-1, -1, peer.getsockname()[1]))
        world.datapath.set_source(forwarder_of(1), source)
        gso_batch = [ip4_frame(1400, df=True, tos=n) for n in range(40)]
        for frames in (gso_batch, [frame_of(1, THEIRS, b"alone")], gso_batch):
            assert send(world, prepared(world, *frames), here) == lib.WN_OK
            assert {peer.recvfrom(65536)[1] for _ in frames} == {(seen, here.port)}


@in_new_netns
def test_df_datagrams_above_the_path_mtu_are_refused_and_reported() -> None:
    set_mtu("lo", 1500)
    with sleeve() as here, sleeve() as there:
        world, other = towards(there, mtu=8938), DatapathHarness(2, us=1)
        big, small = ip4_frame(4000, df=True), ip4_frame(1452, df=True, tos=9)
        assert small != big
        batch = prepared(world, big, big)
        assert len(messages_of(batch)) == 1  # 8034 bytes fit what we believe of the path
        assert send(world, batch, here) == lib.WN_OK
        (event,) = batch.events()
        assert (event.kind, event.forwarder) == (lib.WN_EVENT_PATH_MTU, forwarder_of(1))
        assert (event.err, event.frame_len) == (errno.EMSGSIZE, 8034)
        assert world.drops() == {"drop_path_mtu": 2}
        # what fits is sent, also in the same call
        assert send(world, prepared(world, small, big, small), here) == lib.WN_OK
        world.set_mtu(1, 1438)
        assert send(world, prepared(world, small), here) == lib.WN_OK
        assert receive_all(there, other)[-1] == small


@in_new_netns
def test_a_df_gso_batch_above_the_path_mtu_is_refused_as_a_whole() -> None:
    set_mtu("lo", 1500)
    with sleeve() as here, sleeve() as there:
        world, other = towards(there, mtu=2938), DatapathHarness(2, us=1)
        batch = prepared(world, *[ip4_frame(2000, df=True)] * 5)
        assert [len(message.datagrams) for message in messages_of(batch)] == [5]
        assert send(world, batch, here) == lib.WN_OK
        (event,) = batch.events()
        assert event.kind == lib.WN_EVENT_PATH_MTU
        assert world.drops() == {"drop_path_mtu": 5}
        assert receive_all(there, other) == []


@in_new_netns
def test_without_df_the_kernel_fragments() -> None:
    set_mtu("lo", 1500)
    with sleeve() as here, sleeve() as there:
        world, other = towards(there), DatapathHarness(2, us=1)
        frames = [frame_of(1, THEIRS, bytes([n]) * size) for n, size in enumerate((4000, 60_000))]
        batch = prepared(world, *frames)
        assert send(world, batch, here) == lib.WN_OK
        assert batch.events() == []
        assert receive_all(there, other) == frames


@in_new_netns
def test_a_refused_destination_does_not_stop_the_others() -> None:
    with sleeve() as here, sleeve() as there:
        world, other = DatapathHarness(3), DatapathHarness(3, us=2)
        world.datapath.set_forwarder(forwarder_of(1), 1, name_of(1), "198.51.100.1", 6783)
        world.datapath.set_forwarder(forwarder_of(2), 2, name_of(2), LOOPBACK, there.port)
        batch = prepared(world, frame_of(1, 99))
        assert send(world, batch, here) == lib.WN_OK
        (event,) = batch.events()
        assert event.kind == lib.WN_EVENT_SEND_ERROR
        assert event.err in (errno.ENETUNREACH, errno.EINVAL)
        assert (event.addr, event.port, event.forwarder) == ("198.51.100.1", 6783, forwarder_of(1))
        assert world.drops() == {"drop_send_error": 1}
        assert receive_all(there, other) == [frame_of(1, 99)]


# ---- GSO batches that the kernel refuses ----

SO_NO_CHECK = 11


def refuse_gso(pair: SleeveSocketPair) -> None:
    """Make the kernel refuse GSO batches, but no single datagram.

    It refuses UDP_SEGMENT on sockets without checksums.
    """
    for fd in (pair.df, pair.frag):
        with socket.socket(fileno=os.dup(fd)) as sock:
            sock.setsockopt(socket.SOL_SOCKET, SO_NO_CHECK, 1)


def accept_gso(pair: SleeveSocketPair) -> None:
    for fd in (pair.df, pair.frag):
        with socket.socket(fileno=os.dup(fd)) as sock:
            sock.setsockopt(socket.SOL_SOCKET, SO_NO_CHECK, 0)


@pytest.mark.parametrize("cipher", [Cipher.NONE, Cipher.GCM], ids=["plain", "sealed"])
def test_datagrams_of_a_refused_gso_batch_go_one_by_one(cipher: Cipher) -> None:
    with sleeve() as here, sleeve() as there:
        refuse_gso(here)
        world, other = towards(there), DatapathHarness(2, us=1)
        if cipher is not Cipher.NONE:
            set_key(world.datapath, forwarder_of(1), cipher, bytes(32), outbound=True)
            set_key(other.datapath, forwarder_of(0), cipher, bytes(32), outbound=False)
        with_df = [ip4_frame(1400 - n // 30, df=True, tos=n % 256) for n in range(90)]
        without = [frame_of(1, THEIRS, bytes([n]) * 1300) for n in range(50)]
        batch = prepared(world, *with_df, *without)
        gso_batches = sum(len(message.datagrams) > 1 for message in messages_of(batch))
        datagrams = sum(len(message.datagrams) for message in messages_of(batch))
        assert gso_batches >= 2
        lib.wn_seal(world.datapath.c, batch.c)
        assert send(world, batch, here) == lib.WN_OK
        received, frames = Batch(), []
        while select.select([there.frag], [], [], 0.05)[0]:
            assert lib.wn_udp_recv(other.datapath.c, received.c, there.frag, 64) > 0
            lib.wn_open(other.datapath.c, received.c)
            frames += other.ingress(received, coalesce=False).frames
        assert sorted(frames) == sorted(with_df + without)
        (event,) = batch.events()  # once for a neighbour
        assert (event.kind, event.forwarder) == (lib.WN_EVENT_SEGMENTS, forwarder_of(1))
        counted = world.counted()
        assert (counted["sent_datagrams"], counted["sent_frames"]) == (datagrams, 140)
        assert counted["refused_segments"] == 1  # the others were not tried
        assert not [name for name in counted if name.startswith("drop_")]
        assert world.datapath.forwarder_stats(forwarder_of(1)).segments_err == errno.EINVAL


def test_gso_batches_are_tried_again_and_the_refusal_is_forgotten() -> None:
    with sleeve() as here, sleeve() as there:
        world, other = towards(there), DatapathHarness(2, us=1)
        frames = [ip4_frame(1400, df=True, tos=n) for n in range(40)]
        refuse_gso(here)
        send(world, prepared(world, *frames), here)
        accept_gso(here)
        deadline = time.monotonic() + 10
        while world.datapath.forwarder_stats(forwarder_of(1)).segments_err:
            assert time.monotonic() < deadline, "never tried again"
            time.sleep(0.05)
            receive_all(there, other)
            send(world, prepared(world, *frames), here)
        assert world.counted()["refused_segments"] == 1


@in_new_netns
def test_a_gso_batch_for_a_narrower_path_is_no_refusal() -> None:
    """Only the last, shorter datagram arrives; the kernel refused the length, not the GSO batch."""
    set_mtu("lo", 1400)
    with sleeve() as here, sleeve() as there:
        world, other = towards(there), DatapathHarness(2, us=1)
        frames = [ip4_frame(size, df=True) for size in (1438, 1438, 1438, 500)]
        batch = prepared(world, *frames)
        assert [len(message.datagrams) for message in messages_of(batch)] == [4]
        assert send(world, batch, here) == lib.WN_OK
        assert receive_all(there, other) == frames[-1:]
        assert [event.kind for event in batch.events()] == [lib.WN_EVENT_PATH_MTU]
        assert world.drops() == {"drop_path_mtu": 3}
        assert not world.datapath.forwarder_stats(forwarder_of(1)).segments_err


def test_a_gso_refusal_affects_only_one_neighbour() -> None:
    """After a refusal on the path to one neighbour, others still get GSO batches."""
    with sleeve() as here, sleeve() as there:
        world = DatapathHarness(3)
        for peer in (1, 2):
            world.datapath.set_forwarder(
                forwarder_of(peer), peer, name_of(peer), LOOPBACK, there.port
            )
            world.learn(peer, 10 + peer)
        refuse_gso(here)
        first = [ip4_frame(1400, df=True, dst=11, tos=n) for n in range(9)]
        send(world, prepared(world, *first), here)
        accept_gso(here)
        stats = [world.datapath.forwarder_stats(forwarder_of(peer)) for peer in (1, 2)]
        assert [bool(each.segments_err) for each in stats] == [True, False]


# ---- a full queue ----


@contextmanager
def slow_neighbour() -> Iterator[tuple[DatapathHarness, SleeveSocketPair, SleeveSocketPair]]:
    """Make datagrams for peer 1 wait for a MAC address that nobody has; peer 2 is reachable."""
    with IPRoute() as ip, sleeve("0.0.0.0") as here, sleeve() as there:
        for fd in (here.df, here.frag):
            with socket.socket(fileno=os.dup(fd)) as sock:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
        ip.link("add", ifname="a", kind="veth", peer={"ifname": "b"})
        near, far = (ip.link_lookup(ifname=name)[0] for name in ("a", "b"))
        for index in (near, far):
            ip.link("set", index=index, state="up")
        ip.addr("add", index=near, address="10.77.0.1", prefixlen=24)
        world = DatapathHarness(3)
        world.datapath.set_forwarder(forwarder_of(1), 1, name_of(1), "10.77.0.2", 6783)
        world.datapath.set_forwarder(forwarder_of(2), 2, name_of(2), LOOPBACK, there.port)
        for peer in (1, 2):
            # longer than the path, so that each is a message of its own
            world.set_mtu(peer, 1000)
            world.learn(peer, 10 + peer)
        yield world, here, there


@in_new_netns
def test_a_full_queue_towards_one_host_delays_no_other() -> None:
    with slow_neighbour() as (world, here, there):
        other = DatapathHarness(3, us=2)
        waiting = [frame_of(1, 11, bytes([n]) * 1400) for n in range(60)]
        going = [frame_of(1, 12, bytes([n]) * 1400) for n in range(10)]
        assert send(world, prepared(world, *waiting[:50], *going, *waiting[50:]), here) == lib.WN_OK
        assert sorted(receive_all(there, other)) == going
        dropped = world.drops()["drop_peer_busy"]
        assert 0 < dropped < 60
        assert world.datapath.forwarder_stats(forwarder_of(1)).tx_datagrams == 60 - dropped
        # and so it stays
        assert send(world, prepared(world, *going), here) == lib.WN_OK
        assert sorted(receive_all(there, other)) == going
        assert world.drops() == {}


@in_new_netns
def test_sockets_of_slow_hosts_receive_nothing_and_are_closed() -> None:
    gc.collect()  # or descriptors of earlier tests may close meanwhile
    before = open_descriptors()
    with slow_neighbour() as (world, here, _):
        send(world, prepared(world, *[frame_of(1, 11, bytes(1400))] * 60), here)
        assert len(open_descriptors()) > len(before) + 4
        for _ in range(50):
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as stranger:
                stranger.sendto(b"x", (LOOPBACK, here.port))
        assert receive(here, DatapathHarness(2), Batch()) == 50
    del world
    assert open_descriptors() == before


# ---- errors on the socket ----


def abort(pair: SleeveSocketPair) -> None:
    """Put an error on the port's sockets, so that the kernel removes them from the port's group."""
    subprocess.run(["ss", "-K", "-u", "-a", f"sport = :{pair.port}"], check=True, stdout=-3)


@in_new_netns
def test_an_aborted_port_is_opened_again_under_the_same_descriptors() -> None:
    with sleeve() as here, sleeve() as there:
        world, other = towards(here), DatapathHarness(2, us=1)
        frames = [ip4_frame(1400, df=True, tos=n) for n in range(40)]
        guard = lib.wn_udp_guard(other.datapath.c, here.c)
        for _ in range(2):
            assert not select.select([guard, here.frag], [], [], 0)[0]
            abort(here)
            assert select.select([guard, here.frag], [], [], 2)[0], "nobody would notice"
            place = (addr_to_c(LOOPBACK), here.port, BUFFER)
            err = ffi.new("int *")
            code = lib.wn_udp_reopen(other.datapath.c, here.c, *place, err)
            assert code == lib.WN_OK, os.strerror(int(err[0]))
            assert send(world, prepared(world, *frames), there) == lib.WN_OK
            assert receive_all(here, other) == frames
        for fd in (here.df, here.frag):
            with socket.socket(fileno=os.dup(fd)) as sock:
                assert sock.getsockname() == (LOOPBACK, here.port)


@in_new_netns
def test_an_error_pending_on_a_socket_costs_no_datagram() -> None:
    with sleeve() as here, sleeve() as there:
        world, other = towards(there), DatapathHarness(2, us=1)
        frames = [ip4_frame(500, df=True), frame_of(1, THEIRS)]  # one by each socket
        abort(here)
        assert select.select([here.df, here.frag], [], [], 2)[0], "no error is pending"
        assert send(world, prepared(world, *frames), here) == lib.WN_OK
        assert world.drops() == {}
        assert sorted(receive_all(there, other)) == sorted(frames)


@in_new_netns
def test_errors_on_sockets_of_slow_hosts_are_noticed() -> None:
    with slow_neighbour() as (world, here, _):
        guard = lib.wn_udp_guard(world.datapath.c, here.c)
        send(world, prepared(world, *[frame_of(1, 11, bytes(1400))] * 60), here)
        assert not select.select([guard], [], [], 0)[0]
        for _ in range(9):
            abort(here)
        assert select.select([guard], [], [], 2)[0]
