"""The WAN benchmark, which measures every line of :mod:`bench.wan.lines` with every overlay.

All measurements run at the same time, because their data rates are low.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

import anyio
import msgspec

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


class WanResult(msgspec.Struct):
    """The results by figure, variant and round."""

    rounds: dict[str, dict[str, list[float]]]


async def measure(settings: WanSettings, variants: Sequence[str]) -> WanResult:
    """Measure the idle line once, and meanwhile the rounds of the other lines.

    Raises:
        WeftError: something in a lab does not work.
    """
    result = WanResult({})

    async def record(variant: str, measurement: Measure) -> None:
        for key, value in (await measurement()).items():
            print(f"  {key}, {variant}: {value:,.3f}", flush=True)
            load.add_round(result.rounds.setdefault(key, {}), {variant: value})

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
    return result


def run(build_dir: Path) -> WanResult:
    """Build wireguard-go and the delay line, and measure all variants.

    Raises:
        ConfigError: the user is not root, or a tool is missing.
        WeftError: a program cannot be built, or as :func:`measure`.
    """
    preflight.check((*preflight.ALWAYS, "nft", "tc"))
    programs.build()
    return anyio.run(measure, WanSettings(load.build_tool("delay_line", build_dir)), VARIANTS)
