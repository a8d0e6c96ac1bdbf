"""Harness that runs one node's real data path, with simulated peers and without a kernel.

:class:`DatapathHarness` runs whole batches through the stages until no work is left, and returns
the results as parsed by plain Python. Peer ``n`` is called :func:`name_of` ``(n)``. The index of a
neighbour's forwarder is its peer index plus ``FORWARDER_BASE``, so that tests notice if the code
confuses the two.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tests.native.batch_content import Message, injects_of, messages_of, put_captured, put_datagram
from weftnet.base.ip import Family
from weftnet.contract.counters import COUNTER_NAMES
from weftnet.native import ffi, lib
from weftnet.native.datapath import Batch, Datapath, Event, Tables
from weftnet.native.sockets import SocketPair, sockets_to_c

FORWARDER_BASE = 100
PORT = 6783
MTU = 1438
NEEDS_CSUM = 1
GSO_TCP4, GSO_TCP6, GSO_UDP, GSO_ECN = 1, 4, 5, 0x80
BROADCAST = b"\xff" * 6
STP = bytes.fromhex("0180c2000000")

Captured = bytes | tuple[bytes, bytes]


def name_of(peer: int) -> bytes:
    """Return a peer's name, which differs from all MAC addresses in the tests."""
    return b"\xce" + peer.to_bytes(2, "big") + b"\0\0" + bytes([peer & 0xFF])


def mac_of(number: int) -> bytes:
    """Return the MAC address of a container."""
    return b"\x02\x42" + number.to_bytes(4, "big")


def address_of(peer: int) -> str:
    """Return the underlay address of a peer."""
    return f"192.0.{2 + (peer >> 8)}.{peer & 0xFF}"


def frame_of(src: int, dst: int | bytes, payload: bytes = b"", *, ethertype: int = 0x88B5) -> bytes:
    """Return a frame of at least 60 bytes between two containers, which is not IP by default."""
    to = dst if isinstance(dst, bytes) else mac_of(dst)
    return (to + mac_of(src) + struct.pack(">H", ethertype) + payload).ljust(60, b"\0")


def vnet(
    gso_type: int = 0, gso_size: int = 0, *, start: int = 0, offset: int = 0, hdr_len: int = 0
) -> bytes:
    """Return a virtio-net header; with ``start``, the checksum is still open."""
    flags = NEEDS_CSUM if start else 0
    return struct.pack("=BBHHHH", flags, gso_type, hdr_len, gso_size, start, offset)


def record(src: int | bytes, dst: int | bytes, frame: bytes, length: int | None = None) -> bytes:
    """Return a sleeve record; ``length`` replaces the true length of the frame."""
    names = [part if isinstance(part, bytes) else name_of(part) for part in (src, dst)]
    size = len(frame) if length is None else length
    return names[0] + names[1] + struct.pack(">H", size) + frame


def datagram(sender: int | bytes, *records: bytes) -> bytes:
    """Return an unencrypted sleeve datagram."""
    start = sender if isinstance(sender, bytes) else name_of(sender)
    return start + b"".join(records)


def split_datagram(data: bytes) -> tuple[bytes, list[tuple[bytes, bytes, bytes]]]:
    """Return the sender's name, and (source, destination, frame) of each record."""
    sender, at = data[:6], 6
    records = []
    while at < len(data):
        (length,) = struct.unpack_from(">H", data, at + 12)
        frame = data[at + 14 : at + 14 + length]
        assert len(frame) == length
        records.append((data[at : at + 6], data[at + 6 : at + 12], frame))
        at += 14 + length
    return sender, records


@dataclass(slots=True, frozen=True)
class SentRecord:
    """One record on its way to a neighbour."""

    to: int
    df: bool
    src: bytes
    dst: bytes
    frame: bytes


@dataclass(slots=True)
class BatchOutcome:
    """The results of a batch; ``rounds`` is the number of calls that the slowest stage needed."""

    messages: list[Message] = field(default_factory=list)
    #: Frames for our own bridge, each behind its virtio-net header.
    injects: list[tuple[bytes, bytes]] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    rounds: int = 0

    @property
    def frames(self) -> list[bytes]:
        """The frames for our own bridge."""
        return [frame for _, frame in self.injects]

    @property
    def datagrams(self) -> list[bytes]:
        """All datagrams in the order of sending."""
        return [data for message in self.messages for data in message.datagrams]

    @property
    def sent(self) -> list[SentRecord]:
        """All records of all datagrams; reading them also checks sizes and counts."""
        out = []
        for message in self.messages:
            sizes = {len(data) for data in message.datagrams[:-1]}
            assert len(sizes) <= 1, "only the last datagram of a message may differ"
            assert not sizes or len(message.datagrams[-1]) <= sizes.pop()
            count = 0
            for data in message.datagrams:
                sender, records = split_datagram(data)
                assert sender == self._sender
                count += len(records)
                to = message.forwarder - FORWARDER_BASE
                out += [SentRecord(to, message.df, *parts) for parts in records]
            assert count == message.frames
        return out

    _sender: bytes = b""


class DatapathHarness:
    """A data path and its peers; by default, all peers are neighbours of each other."""

    def __init__(
        self,
        peers: int = 3,
        *,
        us: int = 0,
        neighbours: Iterable[int] | None = None,
        unicast: Mapping[int, int] | None = None,
        broadcast: Mapping[int, Sequence[int]] | None = None,
        mtu: int = MTU,
        stack_frag: bool = False,
        names: Callable[[int], bytes] = name_of,
    ) -> None:
        self.name = names
        others = [peer for peer in range(peers) if peer != us]
        self.us = us
        self.now_s = 10_000
        self.neighbours = others if neighbours is None else list(neighbours)
        self.unicast = dict(unicast or {peer: peer for peer in self.neighbours})
        self.broadcast = dict(broadcast if broadcast is not None else {us: self.neighbours})
        self.datapath = Datapath()
        for peer in self.neighbours:
            self.datapath.set_forwarder(
                forwarder_of(peer), peer, names(peer), address_of(peer), PORT
            )
            self.set_mtu(peer, mtu, stack_frag=stack_frag)
            # its second address, for the tests that send by real sockets
            self.datapath.set_vxlan(forwarder_of(peer), "127.0.0.1")
        self.peers = peers
        self.swap()
        self._before = self.datapath.counters()

    def tables(self) -> Tables:
        """Return new tables with the present peers and routes, not yet applied."""
        tables = Tables(self.peers, self.us, sum(len(via) for via in self.broadcast.values()))
        for peer in range(self.peers):
            tables.set_peer(peer, self.name(peer))
        for peer in self.neighbours:
            tables.set_neighbour(peer, forwarder_of(peer))
        for peer, via in self.unicast.items():
            tables.set_unicast(peer, forwarder_of(via))
        for source, via_all in self.broadcast.items():
            tables.set_broadcast(source, [forwarder_of(via) for via in via_all])
        return tables

    def swap(self) -> None:
        """Apply new tables."""
        self.datapath.swap(self.tables())

    def set_mtu(self, peer: int, mtu: int, *, stack_frag: bool = False) -> None:
        """Set the overlay MTU of the path to a neighbour."""
        self.datapath.set_mtu(forwarder_of(peer), mtu, stack_frag=stack_frag)

    def learn(self, peer: int, *macs: int) -> None:
        """Add MAC addresses that are at the peer to the FDB."""
        self.datapath.fill_fdb([(mac_of(mac), peer) for mac in macs], self.now_s)

    def fdb(self) -> dict[bytes, int]:
        """Return the peer index of each MAC address in the FDB."""
        entries, total = self.datapath.fdb_entries(4096)
        assert total == len(entries)
        return {mac: peer for mac, peer, _ in entries}

    def counted(self) -> dict[str, int]:
        """Return the growth of each counter since the last call."""
        now = self.datapath.counters()
        grown = {
            name: after - before
            for name, before, after in zip(COUNTER_NAMES, self._before, now, strict=True)
            if after != before
        }
        self._before = now
        return grown

    def drops(self) -> dict[str, int]:
        """Return the growth of each drop counter since the last call of :meth:`counted` or this."""
        return {key: count for key, count in self.counted().items() if key.startswith("drop_")}

    def capture(self, *frames: Captured) -> BatchOutcome:
        """Look up and encapsulate one batch of captured frames."""
        batch = captured_batch(*frames)
        self.lookup(batch)
        return self._encap(batch, BatchOutcome(_sender=self.name(self.us)))

    def lookup(self, batch: Batch) -> int:
        """Run only the lookup stage."""
        return int(lib.wn_lookup(self.datapath.c, batch.c, self.now_s))

    def receive(
        self, *datagrams: bytes, sender: int | None = None, gso_size: int = 0, coalesce: bool = True
    ) -> BatchOutcome:
        """Split, deliver and relay one batch of received datagrams.

        Each comes from the address of the peer ``sender``, by default of the one that it names.
        """
        batch = Batch()
        named = {self.name(peer): peer for peer in self.neighbours}
        for data in datagrams:
            addr = address_of(named.get(data[:6], 1) if sender is None else sender)
            assert put_datagram(batch, data, addr, PORT, gso_size) == lib.WN_OK
        return self.ingress(batch, coalesce=coalesce)

    def ingress(self, batch: Batch, *, coalesce: bool = True) -> BatchOutcome:
        """Run all stages of a received batch."""
        outcome = BatchOutcome(_sender=self.name(self.us))
        while True:
            got = lib.wn_decap(self.datapath.c, batch.c, self.now_s)
            outcome.events += batch.events()
            outcome.rounds += 1
            lib.wn_coalesce(self.datapath.c, batch.c, lib.WN_COALESCE_ALL if coalesce else 0)
            outcome.injects += injects_of(batch)
            rounds = outcome.rounds
            self._encap(batch, outcome)
            outcome.rounds = max(rounds, outcome.rounds - rounds)
            if not got & lib.WN_MORE:
                return outcome

    def _encap(self, batch: Batch, outcome: BatchOutcome) -> BatchOutcome:
        while True:
            got = lib.wn_encap(self.datapath.c, batch.c, self.now_s)
            outcome.rounds += 1
            messages = messages_of(batch)
            assert got & ~lib.WN_MORE == len(messages)
            outcome.messages += messages
            outcome.injects += injects_of(batch)
            if not got & lib.WN_MORE:
                return outcome
            assert messages, "work left behind, but nothing done"


def forwarder_of(peer: int) -> int:
    """Return the index of a neighbour's forwarder."""
    return peer + FORWARDER_BASE


def captured_batch(*frames: Captured) -> Batch:
    """Return a batch as it is after reading these frames from a TAP."""
    batch = Batch()
    for item in frames:
        header, frame = item if isinstance(item, tuple) else (b"", item)
        assert put_captured(batch, frame, header) == lib.WN_OK
    return batch


@dataclass(slots=True, frozen=True)
class FrameInfo:
    """The decisions of the data path about one frame of a batch."""

    length: int
    src_peer: int
    dst_peer: int
    drop: str
    deliver: bool
    flood: bool
    relay: bool


def frame_infos(batch: Batch) -> list[FrameInfo]:
    """Return the decisions about all frames of a batch; ``drop`` is "" for frames not dropped."""
    info = ffi.new("wn_frame_info *")
    out = []
    for index in range(lib.wn_batch_frames(batch.c)):
        assert lib.wn_batch_frame_info(batch.c, index, info) == lib.WN_OK
        drop = "" if info.drop == 0xFFFF else COUNTER_NAMES[info.drop]
        out.append(
            FrameInfo(
                info.len,
                info.src_peer,
                info.dst_peer,
                drop,
                bool(info.deliver),
                bool(info.flood),
                bool(info.relay),
            )
        )
    return out


def only_socket(sock: socket.socket) -> Any:
    """Return the ``wn_sockets`` in which one IPv4 socket serves both channels."""
    return sockets_to_c({Family.IPV4: SocketPair(sock.fileno(), sock.fileno())})
