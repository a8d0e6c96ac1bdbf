"""A benchmark that compares the router's encryption with the kernel's IPsec ESP.

It runs on Debian's kernel as user-mode Linux. ``python -m bench.underlays.esp`` prints the medians.
docs/protocol/sleeve.md#ciphers interprets them.
"""

from __future__ import annotations

import statistics
import sys
from pathlib import Path
from typing import Final

import anyio
import msgspec

from bench.environment import ROOT
from bench.system import load
from bench.system.run import Settings
from tests.kernel import uml
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

#: Variant → its cipher, and the overlay that it must use.
_VARIANTS: Final = {
    "router, AES-GCM": ("aes-256-gcm", "sleeve"),
    "kernel, ESP": ("secretbox", "fastdp"),
}
_RESULT: Final = "esp"
_TIMEOUT_S: Final = 600.0
_MTU: Final = 1376


async def _connect(variant: str, first: Host, second: Host) -> load.Pair:
    cipher, overlay = _VARIANTS[variant]
    for host, peers in ((first, []), (second, [first.address])):
        await host.start_weft(
            *(["--no-fastdp"] if overlay == "sleeve" else []),
            mtu=_MTU,
            peers=peers,
            password="a benchmark's password",
            cipher=cipher,
            ready_timeout_s=_TIMEOUT_S,
        )
    with anyio.fail_after(_TIMEOUT_S):
        for host in (first, second):
            while [each["Overlay"] for each in await host.connections()] != [overlay]:  # noqa: ASYNC110
                await anyio.sleep(0.5)
    return load.Pair(variant, first.containers[0], second.containers[0])


async def _measure(tool: Path) -> dict[str, dict[str, float]]:
    gbps: dict[str, list[float]] = {}
    requests: dict[str, list[float]] = {}
    async with Lab(2 * len(_VARIANTS)) as lab:
        ends = zip(_VARIANTS, lab.hosts[::2], lab.hosts[1::2], strict=True)
        pairs = [await _connect(*each) for each in ends]
        for number in range(Settings.from_environment().rounds):
            turn = load.rotated(pairs, number)
            for pair in turn:
                load.add_round(
                    gbps, {pair.variant: await load.tcp_gbps(pair, streams=1, seconds=1)}
                )
            load.add_round(requests, (await load.requests_in_turns(turn, tool, turns=2))["rr"])
    return {
        name: {variant: statistics.median(each) for variant, each in rounds.items()}
        for name, rounds in (("tcp1_gbps", gbps), ("rr_per_s", requests))
    }


if __name__ == "__main__":
    rr_tool = load.build_tool("tcp_rr", ROOT / "build" / "bench")
    if len(sys.argv) > 1:  # on that kernel
        results = uml.Results(sys.argv[1])
        results.put(_RESULT, msgspec.json.encode(anyio.run(_measure, rr_tool)).decode())
    else:
        with uml.UserModeKernel("bench.underlays.esp") as kernel:
            print(kernel.result(_RESULT, _TIMEOUT_S))
