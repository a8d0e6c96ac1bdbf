"""A test rig: the router's data path with peers, MACs and frames, but without a real network.

The rig is one node with ``peers`` neighbours and ``macs`` learned MACs spread over them.
Frames are IPv4/UDP with DF and valid checksums; every address and length is deterministic.

    egress    frames as captured      → lookup → encap   → messages
    ingress   datagrams as received   → decap → coalesce → frames for the bridge

Benchmarks time only the C calls of the stages, not the Python code that fills a batch.
"""

from __future__ import annotations

import random
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import Self

from pytest_benchmark.fixture import BenchmarkFixture

from tests.native.batch_content import messages_of, put_captured, put_datagram
from weftnet.base.ip import Family
from weftnet.contract.counters import DROP_REASONS, Counter
from weftnet.native import lib
from weftnet.native.datapath import Batch, Datapath, Tables
from weftnet.native.sockets import open_pair, sockets_to_c

FRAME_SIZES = (64, 512, 1376, 8916)
BATCH_SIZES = (1, 16, 64)
OVERLAY_MTU = 9000
MESSAGE_ROOM = 60_000
OUR_NAME = b"\xce\x00\x00\x00\xff\xff"
OUR_MAC = b"\x02\x01\x00\x00\x00\x01"
OUR_INDEX = 0
ROUNDS = 200
WARM_UP_ROUNDS = 20
READ_BUDGET_BYTES = 1 << 20
SOCKET_BUFFER_BYTES = 4 * 1024 * 1024


def peer_name(index: int) -> bytes:
    """Return the name of the neighbour with this index (from 1)."""
    return b"\xce\x01" + index.to_bytes(4, "big")


def peer_address(index: int) -> str:
    """Return the underlay address of the neighbour with this index."""
    return f"10.{100 + (index >> 16)}.{(index >> 8) & 255}.{index & 255}"


def mac_of(number: int) -> bytes:
    """Return a remote MAC by its number. MACs share a vendor part and spread like real ones."""
    return b"\x02\x77" + ((number * 2654435761) & 0xFFFFFFFF).to_bytes(4, "big")


def _checksum(data: bytes) -> int:
    return ~lib.wn_csum_fold(lib.wn_csum_add(data, len(data), 0)) & 0xFFFF


def udp_frame(size: int, *, dst_mac: bytes, src_mac: bytes, seed: int = 0) -> bytes:
    """Build an Ethernet frame of ``size`` bytes: IPv4 with DF, UDP, valid checksums."""
    payload_len = size - 14 - 20 - 8
    payload = random.Random(seed).randbytes(payload_len)
    addrs = bytes([10, 32, 0, 1, 10, 32, seed >> 8 & 255, seed & 255])
    udp = struct.pack("!HHHH", 40000, 5000 + seed % 1000, 8 + payload_len, 0)
    pseudo = addrs + struct.pack("!BBH", 0, 17, 8 + payload_len)
    checksum = _checksum(pseudo + udp + payload) or 0xFFFF
    udp = udp[:6] + checksum.to_bytes(2, "big")
    ip = struct.pack("!BBHHHBBH", 0x45, 0, 28 + payload_len, seed & 0xFFFF, 0x4000, 64, 17, 0)
    ip_sum = _checksum(ip + addrs).to_bytes(2, "big")
    return dst_mac + src_mac + b"\x08\x00" + ip[:10] + ip_sum + addrs + udp + payload


class Rig:
    """A node with neighbours and learned MACs, and one batch for its frames."""

    def __init__(self, *, peers: int = 10, macs: int = 10) -> None:
        self.peers = peers
        self.macs = macs
        self.now_s = 1000
        self.datapath = Datapath()
        for index in range(1, peers + 1):
            address = peer_address(index)
            self.datapath.set_forwarder(index, index, peer_name(index), address, 6783)
            self.datapath.set_mtu(index, OVERLAY_MTU)
        tables = Tables(peers + 1, OUR_INDEX, peers)
        tables.set_peer(OUR_INDEX, OUR_NAME)
        for index in range(1, peers + 1):
            tables.set_peer(index, peer_name(index))
            tables.set_neighbour(index, index)
            tables.set_unicast(index, index)
        tables.set_broadcast(OUR_INDEX, range(1, peers + 1))
        self.datapath.swap(tables)
        self.datapath.fill_fdb(
            ((mac_of(number), self.peer_of(number)) for number in range(macs)), self.now_s
        )
        self.batch = Batch()

    def peer_of(self, mac_number: int) -> int:
        """Return the index of the neighbour behind a remote MAC."""
        return 1 + mac_number % self.peers

    def captured(self, size: int, mac_numbers: list[int], *, one_flow: bool = True) -> list[bytes]:
        """Build frames from our container, one to each of these MACs."""
        return [
            udp_frame(size, dst_mac=mac_of(number), src_mac=OUR_MAC, seed=0 if one_flow else place)
            for place, number in enumerate(mac_numbers)
        ]

    def received(
        self, size: int, mac_numbers: list[int], *, one_flow: bool = True
    ) -> list[tuple[bytes, str]]:
        """Build the reverse traffic, as datagrams of each neighbour with their source address."""
        by_peer: dict[int, list[bytes]] = {}
        for place, number in enumerate(mac_numbers):
            seed = 0 if one_flow else place
            frame = udp_frame(size, dst_mac=OUR_MAC, src_mac=mac_of(number), seed=seed)
            peer = self.peer_of(number)
            header = peer_name(peer) + OUR_NAME + len(frame).to_bytes(2, "big")
            by_peer.setdefault(peer, []).append(header + frame)
        return [
            (peer_name(peer) + b"".join(some), peer_address(peer))
            for peer, records in by_peer.items()
            for some in _packed(records)
        ]

    def fill_captured(self, frames: list[bytes]) -> None:
        """Fill the batch as if these frames had been read from a TAP."""
        self.batch.reset()
        for frame in frames:
            if put_captured(self.batch, frame) < 0:
                raise ValueError("a batch does not hold that many frames")

    def fill_received(self, datagrams: list[tuple[bytes, str]]) -> None:
        """Fill the batch as if these datagrams had been received."""
        self.batch.reset()
        for data, address in datagrams:
            if put_datagram(self.batch, data, address) < 0:
                raise ValueError("a batch does not hold that many datagrams")

    def received_frames(self) -> int:
        """Return the number of frames unpacked from neighbours' datagrams so far."""
        indices = range(1, self.peers + 1)
        return sum(self.datapath.forwarder_stats(index).rx_frames for index in indices)

    def encapsulated_frames(self) -> int:
        """Return the number of frames in the messages of the batch, sent or not."""
        return sum(message.frames for message in messages_of(self.batch))

    def drops(self) -> dict[str, int]:
        """Return every drop counter that is not zero, by name."""
        named = zip(Counter, self.datapath.counters(), strict=True)
        return {name.value: count for name, count in named if count and name in DROP_REASONS}

    def egress(self) -> int:
        """Look up and encapsulate the batch; return the number of messages."""
        handle = self.batch.c
        lib.wn_lookup(self.datapath.c, handle, self.now_s)
        messages = 0
        while True:
            done = lib.wn_encap(self.datapath.c, handle, self.now_s)
            messages += done & ~lib.WN_MORE
            if not done & lib.WN_MORE:
                return messages

    def ingress(self) -> int:
        """Decapsulate and coalesce the batch; return the number of writes to the bridge."""
        handle = self.batch.c
        injects = 0
        while True:
            done = lib.wn_decap(self.datapath.c, handle, self.now_s)
            injects += lib.wn_coalesce(self.datapath.c, handle, lib.WN_COALESCE_ALL)
            if not done & lib.WN_MORE:
                return injects


def _packed(records: list[bytes]) -> Iterator[list[bytes]]:
    """Yield the records in groups that each fit one datagram."""
    group: list[bytes] = []
    room = MESSAGE_ROOM
    for record in records:
        if group and (len(record) > room or len(group) == lib.WN_AGGREGATE_MAX):
            yield group
            group, room = [], MESSAGE_ROOM
        group.append(record)
        room -= len(record)
    if group:
        yield group


class PortPair:
    """A pair of sockets that act as a TAP: ``ours`` for the router, ``theirs`` for the bridge."""

    def __init__(self, ours: socket.socket, theirs: socket.socket) -> None:
        self.ours = ours
        self.theirs = theirs
        for end in (ours, theirs):
            end.setblocking(False)
            for option in (socket.SO_SNDBUF, getattr(socket, "SO_SNDBUFFORCE", 32)):
                with suppress(PermissionError):
                    end.setsockopt(socket.SOL_SOCKET, option, SOCKET_BUFFER_BYTES)

    def send(self, frames: list[bytes]) -> None:
        """Send frames from the bridge, each behind an empty virtio-net header."""
        for frame in frames:
            self.theirs.send(bytes(10) + frame)

    def drain(self) -> None:
        """Discard all frames that wait at both ends."""
        for end in (self.ours, self.theirs):
            drain(end)


class SleeveSockets:
    """The sleeve sockets of our node on loopback, and the plain socket of a neighbour."""

    def __init__(self) -> None:
        self.neighbour = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.neighbour.bind(("127.0.0.1", 0))
        self.neighbour.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SOCKET_BUFFER_BYTES)
        self.neighbour.setblocking(False)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind(("127.0.0.1", 0))
            self.port: int = probe.getsockname()[1]
        self.pair = open_pair(Family.IPV4, "127.0.0.1", self.port, SOCKET_BUFFER_BYTES)
        self.c = sockets_to_c({Family.IPV4: self.pair})

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.neighbour.close()
        for fd in self.pair:
            socket.close(fd)

    def lead_to(self, rig: Rig) -> None:
        """Give every neighbour of the rig the address of the neighbour's socket."""
        address, port = self.neighbour.getsockname()
        for index in range(1, rig.peers + 1):
            rig.datapath.set_forwarder(index, index, peer_name(index), address, port)

    def send(self, datagrams: list[tuple[bytes, str]]) -> None:
        """Send datagrams from the neighbour to our socket."""
        for data, _ in datagrams:
            self.neighbour.sendto(data, ("127.0.0.1", self.port))


def drain(end: socket.socket) -> None:
    """Read a socket until it is empty."""
    with suppress(BlockingIOError):
        while True:
            end.recv(70_000)


def record_rates(benchmark: BenchmarkFixture, *, frames: int, frame_bytes: int) -> None:
    """Add the rates of the median round to the result's extra_info."""
    if benchmark.stats is None:  # benchmarks are disabled
        return
    seconds = benchmark.stats.stats.median
    benchmark.extra_info["frames"] = frames
    benchmark.extra_info["frame_bytes"] = frame_bytes
    benchmark.extra_info["ns_per_frame"] = seconds / frames * 1e9
    benchmark.extra_info["pps"] = frames / seconds
    benchmark.extra_info["gbps"] = frames * frame_bytes * 8 / seconds / 1e9
