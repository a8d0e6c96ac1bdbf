"""The benchmark of the data path's stages: bench/micro and bench/pipeline, by pytest-benchmark."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

import msgspec

from bench.environment import RESULTS, ROOT
from bench.figures import Figures, Table, at_least
from weftnet.base.errors import WeftError

#: The measurements of each stage, by frame bytes and frames in the batch.
type _Stages = dict[str, dict[tuple[int, int], Benchmark]]


class Benchmark(msgspec.Struct):
    """One entry of pytest-benchmark's JSON, with the fields used here."""

    name: str
    group: str | None
    extra_info: dict[str, Any]
    stats: dict[str, Any]

    @property
    def median_s(self) -> float:
        """Median time of a round in seconds."""
        return float(self.stats["median"])


class _BenchmarkFile(msgspec.Struct):
    benchmarks: list[Benchmark]


def run() -> Figures:
    """Run the benchmarks, and keep pytest-benchmark's own table and JSON in bench/results.

    Raises:
        WeftError: a benchmark failed; its output has been printed.
    """
    file = RESULTS / "pytest-benchmark.json"
    command = [sys.executable, "-m", "pytest", "-q", "--no-header", "-p", "no:cacheprovider"]
    command += ["--benchmark-enable", "--benchmark-disable-gc", "--benchmark-sort=name"]
    command += ["--benchmark-columns=median,iqr,rounds", f"--benchmark-json={file}"]
    done = subprocess.run(
        [*command, "bench/micro", "bench/pipeline"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    (RESULTS / "stages.txt").write_text(done.stdout, encoding="utf-8")
    if done.returncode != 0:
        print(done.stdout + done.stderr, file=sys.stderr)
        raise WeftError("a stage benchmark failed")
    return evaluate(msgspec.json.decode(file.read_bytes(), type=_BenchmarkFile).benchmarks)


def evaluate(benchmarks: list[Benchmark]) -> Figures:
    """Return the figures of pytest-benchmark's results.

    Raises:
        ValueError: a measurement of a table's size lacks one direction.
    """
    figures = Figures()
    if found := [one for one in benchmarks if one.group == "scale-workers"]:
        _state_workers(figures.under("workers"), found)
    for key, parameter, many, entries in (
        ("fdb_100k_pps_over_10", "macs", 100_000, "FDB entries"),
        ("peers_1000_pps_over_10", "peers", 1000, "peers"),
    ):
        group = [one for one in benchmarks if one.group == f"scale-{parameter}"]
        if found := [one for one in group if one.extra_info["make_path"] == "sockets"]:
            times = (_seconds(found, parameter, 10), _seconds(found, parameter, many))
            figures.ratio(key, *times, f"packets/s, {many:,} ÷ 10 {entries}", at_least(0.8))
        if found := [one for one in group if one.extra_info["make_path"] == "stages"]:
            times = (_seconds(found, parameter, 10), _seconds(found, parameter, many))
            figures.ratio(f"{key}_stages_only", *times)
    stages = _by_stage(benchmarks)
    figures.notes.append(_table(stages))
    figures.curves["Our stages alone, no system calls"] = _curves(stages)
    return figures


def _state_workers(figures: Figures, found: list[Benchmark]) -> None:
    """State what a second worker gains in each direction, and the worse of both."""
    seconds: dict[str, dict[int, list[float]]] = {}
    for one in found:
        by_workers = seconds.setdefault(f"workers2_over_1_{one.extra_info['way']}", {1: [], 2: []})
        by_workers[one.extra_info["workers"]].append(one.median_s)
    for key, by_workers in seconds.items():
        figures.ratio(key, by_workers[1], by_workers[2])
    text = "two workers ÷ one, with one peer: the worse of sending and receiving"
    figures.lowest("workers2_over_1", list(seconds), text, at_least(1.6, aim=1.9))


def _seconds(found: list[Benchmark], parameter: str, amount: int) -> list[float]:
    """Return the median time of a batch in both directions together, for each repetition."""
    by_repetition: dict[int, dict[str, float]] = {}
    for one in found:
        if one.extra_info[parameter] == amount:
            ways = by_repetition.setdefault(int(one.extra_info["repetition"]), {})
            ways[str(one.extra_info["way"])] = one.median_s
    if not by_repetition or any(len(ways) != 2 for ways in by_repetition.values()):
        raise ValueError(f"incomplete measurements for {amount} {parameter}")
    return [sum(by_repetition[number].values()) for number in sorted(by_repetition)]


def _by_stage(benchmarks: list[Benchmark]) -> _Stages:
    stages: _Stages = {}
    for one in benchmarks:
        info = one.extra_info
        if one.group is None or one.group.startswith("scale") or info.get("frames", 1000) > 64:
            continue
        if one.group in ("checksum", "parse"):
            continue
        stage = f"{one.group} {info['way']}" if "way" in info else one.group
        stages.setdefault(stage, {})[int(info["frame_bytes"]), int(info["frames"])] = one
    return stages


def _table(stages: _Stages) -> Table:
    sizes = sorted({size for cells in stages.values() for size, _ in cells})
    rows = []
    for stage, cells in stages.items():
        ns = {cell: f"{one.median_s / cell[1] * 1e9:.0f}" for cell, one in cells.items()}
        texts = (f"{ns.get((size, 64), '-')} ({ns.get((size, 1), '-')})" for size in sizes)
        rows.append([stage, *texts])
    head = ["Stage", *(f"{size} B" for size in sizes)]
    return Table(head, rows, "Nanoseconds per frame, in batches of 64 (in a batch of 1):")


def _curves(stages: _Stages) -> dict[str, list[tuple[int, float]]]:
    curves: dict[str, list[tuple[int, float]]] = {}
    for way in ("egress", "ingress"):
        for (size, frames), one in stages.get(f"pipeline {way}", {}).items():
            gbps = size * 8 * frames / one.median_s / 1e9
            curves.setdefault(f"{way}, batches of {frames}", []).append((size, gbps))
    return curves
