"""Helpers that time one stage of the router's pipeline under pytest-benchmark."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from pytest_benchmark.fixture import BenchmarkFixture

from bench.rig import ROUNDS, WARM_UP_ROUNDS, record_rates


@dataclass(slots=True, frozen=True)
class Stage:
    """One stage of the pipeline. ``work`` is timed; ``prepare`` fills the batch before, untimed."""

    prepare: Callable[[], None]
    work: Callable[[], object]


def run(
    benchmark: BenchmarkFixture, stage: Stage, *, size: int, count: int, rounds: int = ROUNDS
) -> None:
    """Time ``stage`` and record the rates."""
    benchmark.pedantic(  # type: ignore[no-untyped-call]
        stage.work, setup=stage.prepare, rounds=rounds, warmup_rounds=WARM_UP_ROUNDS, iterations=1
    )
    record_rates(benchmark, frames=count, frame_bytes=size)
