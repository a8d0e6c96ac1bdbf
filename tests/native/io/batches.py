"""Builders of batches that are ready for the bridge port or the sleeve sockets."""

from __future__ import annotations

import socket
from dataclasses import dataclass
from typing import Any

from tests.native.batch_content import put_datagram
from tests.native.world import (
    DatapathHarness,
    captured_batch,
    datagram,
    forwarder_of,
    name_of,
    record,
)
from weftnet.base.ip import Family
from weftnet.native import lib
from weftnet.native.datapath import Batch
from weftnet.native.sockets import SocketPair, sockets_to_c


def delivering(world: DatapathHarness, *frames: bytes) -> Batch:
    """Return a batch whose frames are ready to be written to the port."""
    batch = Batch()
    assert put_datagram(batch, datagram(1, *(record(1, 0, frame) for frame in frames))) == lib.WN_OK
    lib.wn_decap(world.datapath.c, batch.c, world.now_s)
    lib.wn_coalesce(world.datapath.c, batch.c, lib.WN_COALESCE_ALL)
    world.counted()
    return batch


LOOPBACK = "127.0.0.1"
THEIRS = 11
BUFFER = 4 << 20


@dataclass(slots=True)
class SleeveSocketPair:
    """The two descriptors of one sleeve port."""

    df: int
    frag: int
    port: int
    family: Family = Family.IPV4

    @property
    def c(self) -> Any:
        """The pair as the only one of a ``wn_sockets``."""
        return sockets_to_c({self.family: SocketPair(self.df, self.frag)})


def free_port() -> int:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind((LOOPBACK, 0))
        return int(probe.getsockname()[1])


def prepared(world: DatapathHarness, *frames: bytes) -> Batch:
    """Return a batch whose messages are ready to be sent."""
    batch = captured_batch(*frames)
    world.lookup(batch)
    assert not lib.wn_encap(world.datapath.c, batch.c, world.now_s) & lib.WN_MORE
    return batch


def towards(pair: SleeveSocketPair, host: str = LOOPBACK, mtu: int = 1438) -> DatapathHarness:
    """Make a world with peer 1 at the other port; the MAC address THEIRS is there."""
    world = DatapathHarness(2, mtu=mtu)
    world.datapath.set_forwarder(forwarder_of(1), 1, name_of(1), host, pair.port)
    world.learn(1, THEIRS)
    return world
