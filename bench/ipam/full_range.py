"""A benchmark in which one peer allocates a whole /12: ``python -m bench.ipam.full_range DIR``.

Many concurrent callers use the IPAM service of the control process, with a state file in DIR. The
program prints one JSON object. It runs as a separate process, so that its peak memory reflects only
this work.
"""

from __future__ import annotations

import os
import random
import sys
import time
from pathlib import Path
from typing import Final

import anyio
import msgspec

from bench.system import usage
from weftnet.base.errors import NoAddressError
from weftnet.base.names import PeerName
from weftnet.ipam.allocate import Allocate
from weftnet.ipam.database import IpamStore
from weftnet.ipam.service import IpamService
from weftnet.ipam.settings import parse_ipam
from weftnet.options.common import DEFAULT_RANGE
from weftnet.state.store import StateStore

CALLERS: Final = 256


class FullRange(msgspec.Struct, frozen=True):
    """The cost of all allocations. ``commits`` is the number of transactions."""

    addresses: int
    seconds: float
    rss_mb: float
    commits: int


async def allocate_all(store: StateStore, range_text: str = DEFAULT_RANGE) -> FullRange:
    """Allocate addresses until none is left.

    Raises:
        AssertionError: an address was allocated twice, or never.
    """
    settings = parse_ipam(range_text, "", "consensus=1")
    assert settings is not None
    options = settings.options(PeerName.parse("ce:01:00:00:00:01"), "host1", 1)
    service = IpamService(options, IpamStore(store), rng=random.Random(1))
    service.seed_ring()
    host_range = settings.universe.host_range
    seen = bytearray(host_range.size)
    number = 0

    async def call() -> None:
        nonlocal number
        while number < host_range.size:
            number += 1
            found = await service.submit(
                Allocate(f"container-{number:016x}", settings.universe, True)
            )
            assert not seen[found.addr - host_range.start], f"{found} twice"
            seen[found.addr - host_range.start] = 1

    async with anyio.create_task_group() as tasks:
        await tasks.start(service.run)
        await service.prime()
        start = time.perf_counter()
        async with anyio.create_task_group() as callers:
            for _ in range(CALLERS):
                callers.start_soon(call)
        seconds = time.perf_counter() - start
        assert all(seen), "an address was never allocated"
        try:
            await service.allocate("one too many", timeout_s=0.01)
        except NoAddressError:
            pass
        else:
            raise AssertionError("an address too many")
        tasks.cancel_scope.cancel()
    rss_mb = usage.rss_peak_mb(os.getpid())  # ru_maxrss may be that of the parent
    return FullRange(host_range.size, seconds, rss_mb, service.commits)


def main(directory: str) -> None:
    """Measure the allocation and print the result."""
    with StateStore.open(str(Path(directory).resolve() / "full-")) as store:
        result = anyio.run(allocate_all, store, backend_options={"use_uvloop": True})
    print(msgspec.json.encode(result).decode())


if __name__ == "__main__":
    main(sys.argv[1])
