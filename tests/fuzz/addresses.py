"""Fuzz targets for the deltas of the ring and the messages about Leases."""

from __future__ import annotations

import random

import msgspec

from tests.fuzz.source import Source
from tests.ipam.shapes import owned_ranges
from weftnet.base.names import PeerName
from weftnet.ipam.address import Cidr
from weftnet.ipam.allocate import Allocate
from weftnet.ipam.allocator.allocator import Allocator
from weftnet.ipam.options import AllocatorOptions, Mode
from weftnet.ipam.ring.delta import Delta
from weftnet.ipam.store import StoredIpam
from weftnet.kube_pod.addressing import owners


def ipam_delta(data: bytes) -> None:
    """Merge blocks as deltas, also behind the right header; ring and space stay consistent."""
    name, other = PeerName.from_int(1), PeerName.from_int(2)
    options = AllocatorOptions(
        name, "one", 1, Cidr.parse("10.32.0.0/12"), mode=Mode.SEED, seeds=(name, other), stale_s=0
    )
    core = Allocator(options, 0.0, random.Random(1))
    core.restore(StoredIpam(), (), 0.0)
    core.submit(Allocate("held", options.universe), 0.0)
    state, source = core.context.state, Source(data)
    while source.left > 0:
        block = source.block()
        for message in (block, Delta.of(state.ring, ()).encode() + block):
            core.on_delta(other, message, 0.0, is_unicast=False)
        if core.take_change() is not None:
            core.committed()
        state.ring.check()
        assert state.ring.owned_joined(int(name)) == owned_ranges(state.space)
        assert state.allocations.of("held")


def lease_messages(data: bytes) -> None:
    """Read a query or a response; what was understood can be said again."""
    if (message := owners.decode(data)) is not None:
        assert owners.decode(msgspec.msgpack.encode(message)) == message
