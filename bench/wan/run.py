"""The WAN benchmark, which measures every line of :mod:`bench.wan.lines` with every overlay.

All measurements run at the same time, because their data rates are low.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Final

import anyio

from bench.environment import BUILD
from bench.figures import Figures, Rounds, Table, at_least, at_most
from bench.rivals import programs
from bench.system import load
from bench.wan import lines
from bench.wan.lines import VARIANTS, Line, Measure, WanSettings
from weftnet.base.errors import WeftError
from weftnet.lab import preflight

_BUSY_LINES: Final = (
    lines.slow_uplink,
    lines.long_line,
    lines.second_uplink,
    lines.lossy_link,
    lines.policer,
)
_LABELS: Final = {"weft": "Weftnet", "vxlan": "Kernel VXLAN", "wireguard_go": "wireguard-go"}
#: For the key of each figure: its line, its text, and its format.
_ROWS: Final = {
    "wan_uplink_arrived": (
        "the host's own uplink has 20 Mbit/s",
        "arrived of 15 × 60 kB twice a second",
        ".1%",
    ),
    "wan_reassembly_arrived": ("that uplink, idle again", "arrived of fragmented datagrams", ".1%"),
    "wan_stream_arrived": (
        "100 Mbit/s and 50 ms; Weftnet over TCP",
        "arrived of 200 × 1,200 bytes once a second",
        ".1%",
    ),
    "route_change_ms": ("a new default route", "longest gap between datagrams, ms", ",.0f"),
    "wan_lossy_arrived": ("60 % loss, beside a third host", "arrived after 20 s", ".1%"),
    "wan_mtu_kept": ("an overloaded policer", "a container's path MTU, after ÷ before", ".2f"),
    "idle_pair_bytes_per_s": ("no traffic", "bytes a second, both directions", ",.0f"),
}


async def measure(settings: WanSettings, variants: Sequence[str]) -> Figures:
    """Measure the idle line once, and meanwhile the rounds of the other lines.

    Raises:
        WeftError: something in a lab does not work.
    """
    found: dict[str, Rounds] = {}

    async def record(variant: str, measurement: Measure) -> None:
        for key, value in (await measurement()).items():
            print(f"  {key}, {variant}: {value:,.3f}", flush=True)
            load.add_round(found.setdefault(key, {}), {variant: value})

    async def run_rounds(chosen: Sequence[Line], rounds: int) -> None:
        for _ in range(rounds):
            async with AsyncExitStack() as labs:
                # all labs first, so that no start of a node disturbs a burst
                ready = [
                    (variant, await labs.enter_async_context(line(variant, settings)))
                    for line in chosen
                    for variant in variants
                ]
                async with anyio.create_task_group() as measurements:
                    for each in ready:
                        measurements.start_soon(record, *each)

    try:
        async with anyio.create_task_group() as group:
            group.start_soon(run_rounds, [lines.idle_line], 1)
            group.start_soon(run_rounds, _BUSY_LINES, settings.rounds)
    except* WeftError as failures:
        first: BaseException = failures
        while isinstance(first, BaseExceptionGroup):
            first = first.exceptions[0]
        raise first from None
    return evaluate(found, variants)


def evaluate(found: dict[str, Rounds], variants: Sequence[str]) -> Figures:
    """Return the figures of the rounds by key. The keys of other overlays end in their names."""
    figures, ours = Figures(), {key: rounds["weft"] for key, rounds in found.items()}
    bursts = ours["wan_uplink_arrived"], ours["wan_stream_arrived"]
    figures.put(
        "wan_bursts_arrived",
        min(map(statistics.median, bursts)),
        "share of bursts that arrives, at a slow uplink or over TCP, the worse",
        at_least(0.99),
        "0.000",
        rounds=list(map(min, *bursts, strict=True)),
    )
    for key, text, target, form in (
        ("route_change_ms", "longest gap after a new default route", at_most(3000), "0 ms"),
        (
            "idle_pair_bytes_per_s",
            "traffic of an idle pair of nodes, both directions",
            at_most(200),
            "0 bytes/s",
        ),
    ):
        figures.median(key, ours.pop(key), text, target, form)
    figures.medians("{}", ours)
    rows = []
    for key, (line, text, form) in _ROWS.items():
        others = {variant: found[key][variant] for variant in variants if variant != "weft"}
        figures.medians(f"{key}_{{}}", others)
        medians = (statistics.median(found[key][variant]) for variant in variants)
        rows.append([line, text, *(f"{each:{form}}".replace("%", " %") for each in medians)])
    figures.tables["wan-lines"] = Table(["Line", "Figure", *(_LABELS[v] for v in variants)], rows)
    return figures


def run() -> Figures:
    """Build wireguard-go and the delay line, and measure all variants.

    Raises:
        ConfigError: the user is not root, or a tool is missing.
        WeftError: a program cannot be built, or as :func:`measure`.
    """
    preflight.check((*preflight.ALWAYS, "nft", "tc"))
    programs.build()
    return anyio.run(measure, WanSettings(load.build_tool("delay_line", BUILD)), VARIANTS)
