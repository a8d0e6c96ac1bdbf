"""Harness with real data paths that have session keys, and sample frames to encrypt."""

from __future__ import annotations

from typing import Any

from bench.rig import udp_frame
from tests.native.batch_content import injects_of, messages_of, put_captured, put_datagram
from weftnet.contract.counters import COUNTER_NAMES, Counter
from weftnet.native import ffi, lib
from weftnet.native.datapath import Batch, Datapath, Tables

NAMES = (b"\xce\x01\x00\x00\x00\x01", b"\xce\x02\x00\x00\x00\x02", b"\xce\x03\x00\x00\x00\x03")
MACS = (b"\x02\x01\x00\x00\x00\x01", b"\x02\x02\x00\x00\x00\x02", b"\x02\x03\x00\x00\x00\x03")
CIPHERS = (lib.WN_CIPHER_SECRETBOX, lib.WN_CIPHER_GCM)
NOW_S = 1000
FORWARDER = 7


class KeyedDatapath:
    """The data path of peer ``ourself``; its neighbour, the other node, has forwarder 7."""

    def __init__(self, ourself: int, mtu: int = 1414) -> None:
        self.other = 1 - ourself
        self.datapath = Datapath()
        self.batch = Batch()
        self.datapath.set_forwarder(FORWARDER, self.other, NAMES[self.other], "127.0.0.1", 6783)
        self.datapath.set_mtu(FORWARDER, mtu, lib.WN_OVERHEAD_ENCRYPTED)
        tables = Tables(3, ourself, 4)
        for peer, name in enumerate(NAMES):
            tables.set_peer(peer, name)
        tables.set_neighbour(self.other, FORWARDER)
        tables.set_unicast(self.other, FORWARDER)
        tables.set_broadcast(ourself, [FORWARDER])
        self.datapath.swap(tables)
        self.datapath.fill_fdb([(MACS[self.other], self.other)], NOW_S)

    def set_key(self, key: bytes | None, cipher: int, *, outbound: bool) -> int:
        handle = self.datapath.c
        return int(lib.wn_forwarder_set_key(handle, FORWARDER, cipher, key or ffi.NULL, outbound))

    def egress(self, frames: list[bytes]) -> list[tuple[bool, tuple[bytes, ...]]]:
        """Return the sealed messages for captured frames: (DF channel, datagrams) of each."""
        self.batch.reset()
        for frame in frames:
            assert put_captured(self.batch, frame) == lib.WN_OK
        lib.wn_lookup(self.datapath.c, self.batch.c, NOW_S)
        out = []
        more = lib.WN_MORE
        while more:
            more = lib.wn_encap(self.datapath.c, self.batch.c, NOW_S) & lib.WN_MORE
            left = lib.wn_seal(self.datapath.c, self.batch.c)
            messages = messages_of(self.batch)
            assert len(messages) == left
            out += [(message.df, message.datagrams) for message in messages]
        return out

    def ingress(self, gso_batches: list[tuple[bytes, int]], *, opening: bool = True) -> list[bytes]:
        """Return the frames for the bridge from received (GRO batch, datagram size or 0)."""
        self.batch.reset()
        for data, gso_size in gso_batches:
            assert put_datagram(self.batch, data, gso_size=gso_size) == lib.WN_OK
        if opening:
            lib.wn_open(self.datapath.c, self.batch.c)
        out = []
        more = lib.WN_MORE
        while more:
            more = lib.wn_decap(self.datapath.c, self.batch.c, NOW_S) & lib.WN_MORE
            lib.wn_coalesce(self.datapath.c, self.batch.c, 0)
            out += [frame for _, frame in injects_of(self.batch)]
        return out

    def count(self, counter: Counter) -> int:
        return self.datapath.counters()[COUNTER_NAMES.index(counter)]

    def session(self) -> Any:
        out = ffi.new("wn_session_info *")
        assert lib.wn_forwarder_get_session(self.datapath.c, FORWARDER, out) == lib.WN_OK
        return out


def some_frames(count: int, size: int, src: int = 0) -> list[bytes]:
    return [
        udp_frame(size, dst_mac=MACS[1 - src], src_mac=MACS[src], seed=seed)
        for seed in range(count)
    ]


def as_gso_batches(messages: list[tuple[bool, tuple[bytes, ...]]]) -> list[tuple[bytes, int]]:
    return [
        (b"".join(datagrams), len(datagrams[0]) if len(datagrams) > 1 else 0)
        for _, datagrams in messages
    ]
