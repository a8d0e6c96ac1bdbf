"""Benchmarks of the allocator's core; ``python -m bench.ipam.core [--quick]`` prints them as JSON.

- ``full_range_core_s``, ``full_range_rss_mb``: one peer allocates every address of 10.32.0.0/12, in
  batches of 64 requests with container IDs of 64 hex digits, without a state file. Memory is the
  growth of the process.
- ``allocate_us``, ``free_us``: single requests, while the free addresses are highly fragmented.
- the figures of :class:`Merging`: merging a gossip message with a whole ring of 1,000 peers.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import sys
import time
from collections.abc import Callable
from typing import Any, Final

import msgspec

from bench.system import usage
from weftnet.base.names import PeerName
from weftnet.ipam import wire
from weftnet.ipam.address import Cidr
from weftnet.ipam.allocate import Allocate
from weftnet.ipam.allocator.allocator import Allocator
from weftnet.ipam.events import Request
from weftnet.ipam.options import AllocatorOptions, Mode
from weftnet.ipam.requests import Delete
from weftnet.ipam.ring.ring import Ring
from weftnet.ipam.store import RingEntry, StoredIpam
from weftnet.ipam.wire import GossipState, RingState

UNIVERSE: Final = Cidr.parse("10.32.0.0/12")
NAME: Final = PeerName.from_int(0xCE0000000001)
BATCH: Final = 64


def allocator(universe: Cidr = UNIVERSE) -> Allocator:
    """Return the allocator of a peer that owns the whole range."""
    options = AllocatorOptions(NAME, "host1", 7, universe, mode=Mode.SEED, seeds=(NAME,))
    core = Allocator(options, 0.0, random.Random(1))
    core.restore(StoredIpam(), (), 0.0)
    _commit(core)
    return core


def _commit(core: Allocator) -> int:
    """Commit changes as if the store took no time; return the number of successful requests."""
    if core.take_change() is not None:
        core.committed()
    return sum(isinstance(event, Request) and event.error is None for event in core.take_events())


def full_range(universe: Cidr = UNIVERSE) -> dict[str, float]:
    """Measure the allocation of a whole range."""
    before_mb = usage.rss_mb(os.getpid())
    core = allocator(universe)
    count, granted = universe.size - 2, 0
    start = time.process_time()
    for first in range(0, count, BATCH):
        for request in range(first, min(first + BATCH, count)):
            core.submit(Allocate(f"{request:064x}", universe, is_container=True), 0.0)
        granted += _commit(core)
    used = time.process_time() - start
    assert granted == count
    grown_mb = usage.rss_peak_mb(os.getpid()) - before_mb
    return {
        "full_range_core_s": round(used, 2),
        "full_range_rss_mb": round(grown_mb, 1),
        "full_range_allocate_us": round(used / count * 1e6, 2),
    }


def single_requests(count: int = 20_000) -> dict[str, float]:
    """Measure single allocations and frees, in a space with a hole at every second address."""
    subnet = Cidr.parse("10.32.0.0/16")
    core = allocator(subnet)
    for request in range(50_000):
        core.submit(Allocate(f"c{request}", subnet), 0.0)
    for request in range(0, 50_000, 2):
        core.submit(Delete(f"c{request}"), 0.0)
    _commit(core)

    def each(action: Callable[[int], object]) -> float:
        start = time.process_time()
        for number in range(count):
            action(number)
            _commit(core)
        return (time.process_time() - start) / count * 1e6

    allocate = each(lambda n: core.submit(Allocate(f"x{n}", subnet), 100.0))
    free = each(lambda n: core.submit(Delete(f"x{n}"), 200.0))
    return {"allocate_us": round(allocate, 1), "free_us": round(free, 1)}


def big_ring(peers: int) -> Ring:
    """Build a ring as after a long time, when each peer has given a few blocks to others."""
    rng = random.Random(2)
    numbers = [int(NAME) + index for index in range(peers)]
    ring = Ring(UNIVERSE.range, numbers[0])
    ring.claim_for_peers(numbers)
    for _ in range(peers):
        entry = rng.choice(ring.entries)
        ring.peer = entry.peer
        piece = ring.pieces(ring.index_of(entry.token))[-1]
        if piece.size >= 16:
            quarter = piece.size // 4
            where = piece._replace(start=piece.start + quarter, end=piece.start + 2 * quarter)
            ring.grant(where, rng.choice(numbers))
    ring.peer = numbers[0]
    ring.entries = [entry._replace(version=rng.randrange(2000)) for entry in ring.entries]
    return ring


class Merging(msgspec.Struct, frozen=True):
    """The milliseconds by round for a gossip of ``size`` bytes about ``entries`` tokens.

    ``changed`` is the time to decode and merge it with one new entry, ``same`` without any.
    ``encode`` is the time to create it.
    """

    entries: int
    size: int
    changed: list[float]
    same: list[float]
    encode: list[float]


def merging(peers: int = 1000, rounds: int = 15) -> Merging:
    """Measure the gossip of a large ring."""
    ring = big_ring(peers)
    core = allocator()
    nicks = {int(NAME) + index: f"host{index}" for index in range(peers)}

    def message(entries: list[RingEntry]) -> bytes:
        state = RingState(ring.universe, ring.peer + 1, tuple(entries), (int(NAME),))
        return wire.encode_state(GossipState(1, nicks, None, state))

    others = [index for index, entry in enumerate(ring.entries) if entry.peer != ring.peer]
    entries = ring.entries
    core = Allocator(
        AllocatorOptions(NAME, "host1", 7, UNIVERSE, mode=Mode.OBSERVER), 0.0, random.Random(1)
    )
    core.restore(StoredIpam(), (), 0.0)
    core.on_gossip(message(entries), 0.0)
    _commit(core)
    changed: list[float] = []
    same: list[float] = []
    encode: list[float] = []
    for number in range(rounds):
        index = others[number]
        entries[index] = entries[index]._replace(version=entries[index].version + 1)
        start = time.process_time()
        data = message(entries)
        encode.append(time.process_time() - start)
        for times in (changed, same):
            start = time.process_time()
            core.on_gossip(data, 0.0)
            times.append(time.process_time() - start)
            _commit(core)
    return Merging(len(entries), len(data), _ms(changed), _ms(same), _ms(encode))


def _ms(seconds: list[float]) -> list[float]:
    return [round(value * 1000, 3) for value in seconds]


def measure(*, quick: bool) -> dict[str, Any]:
    """Return all figures, with a smaller range if ``quick``."""
    universe = Cidr.parse("10.32.0.0/16") if quick else UNIVERSE
    merged = msgspec.to_builtins(merging())
    return {**full_range(universe), **single_requests(2000 if quick else 20_000), **merged}


def main() -> None:
    """Print the figures."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="a /16 instead of a /12")
    json.dump(measure(quick=parser.parse_args().quick), sys.stdout, indent=2)
    sys.stdout.write("\n")


if __name__ == "__main__":
    main()
