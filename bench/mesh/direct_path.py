"""A benchmark of the time from a first frame until two peers behind NATs use a direct path."""

from __future__ import annotations

import time
from itertools import combinations
from typing import Final

import anyio

from bench.figures import Figures, at_most
from tests.lab.nat import put_behind_nat
from weftnet.base.errors import WeftError
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.01


async def run(behind_nat: int = 4) -> Figures:
    """Measure each pair of so many hosts, each behind its own NAT.

    Raises:
        WeftError: the lab does not work, or a path does not open.
    """
    async with Lab(1 + behind_nat) as lab:
        for host in lab.hosts[1:]:
            await put_behind_nat(lab, [host])
        await lab.start_weft(connect_timeout_s=None)
        times = [await _measure_pair(*pair) for pair in combinations(lab.hosts[1:], 2)]
    figures, text = Figures(), "first frame until the direct path works, through two NATs"
    figures.median("direct_path_ms", times, text, at_most(2000), "0 ms")
    return figures


async def _measure_pair(one: Host, other: Host) -> float:
    await _until_route(one, other, "idle")
    begun = time.monotonic()
    ping = one.containers[0].spawn("ping", "-q", "-i", "0.1", other.containers[0].ipv4)
    try:
        await _until_route(one, other, "direct")
    finally:
        ping.close()
    return 1000 * (time.monotonic() - begun)


async def _until_route(one: Host, other: Host, route: str) -> None:
    limit = time.monotonic() + _TIMEOUT_S
    for here, there in ((one, other), (other, one)):
        while (found := await here.path_to(there)).get("Route") != route:
            if time.monotonic() > limit:
                raise WeftError(
                    f"the route from {here.name} to {there.name} is not {route}: {found}"
                )
            await anyio.sleep(_POLL_S)
