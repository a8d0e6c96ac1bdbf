"""The attach benchmark: the time of one attach, its CPU time on a full host, and bursts."""

from __future__ import annotations

from pathlib import Path

import anyio
import msgspec

from bench.containers import bursts, cost, latency
from bench.containers.plugins import Burst


class AttachResult(msgspec.Struct):
    """All measurements. ``bursts`` are keyed by what the node is short of: "cpu" or "disk"."""

    times: latency.Times
    costs: cost.Costs
    bursts: dict[str, Burst]


def run(build: Path) -> AttachResult:
    """Run the whole benchmark as root, in about six minutes.

    Raises:
        WeftError: something could not be measured.
    """
    times = latency.measure(build)
    print(f"  CPU time with {cost.FEW} and with {cost.MANY} containers, five minutes", flush=True)
    costs = anyio.run(cost.measure, cost.Schedule())
    print("  bursts", flush=True)
    found = {
        "cpu": anyio.run(bursts.with_little_cpu),
        "disk": anyio.run(bursts.with_slow_disk, build),
    }
    return AttachResult(times, costs, found)
