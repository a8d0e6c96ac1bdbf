"""The calculation of the figures for the data path's stages, from pytest-benchmark's results."""

from __future__ import annotations

import statistics
from typing import Any

import msgspec

from bench.figures import Figures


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


class BenchmarkFile(msgspec.Struct):
    """The content of pytest-benchmark's JSON file."""

    benchmarks: list[Benchmark]


def _seconds(found: list[Benchmark], parameter: str, amount: int) -> dict[int, float]:
    """Return the median time of a batch in both directions together, by repetition.

    Raises:
        ValueError: one of the two directions is missing.
    """
    by_repetition: dict[int, dict[str, float]] = {}
    for one in found:
        if one.extra_info[parameter] == amount:
            ways = by_repetition.setdefault(int(one.extra_info["repetition"]), {})
            ways[str(one.extra_info["way"])] = one.median_s
    if not by_repetition or any(len(ways) != 2 for ways in by_repetition.values()):
        raise ValueError(f"incomplete measurements for {amount} {parameter}")
    return {number: sum(ways.values()) for number, ways in by_repetition.items()}


def _scale(
    figures: Figures, key: str, found: list[Benchmark], parameter: str, few: int, many: int
) -> None:
    """Add the ratio of packets per second with many and with few entries, in both directions."""
    small, large = _seconds(found, parameter, few), _seconds(found, parameter, many)
    ratios = [small[number] / large[number] for number in small]
    figures.put(key, statistics.median(small.values()) / statistics.median(large.values()), ratios)


def _add_workers(figures: Figures, found: list[Benchmark]) -> None:
    """Add what a second worker gains in each direction, and the worse of both."""
    keys = []
    for way in sorted({one.extra_info["way"] for one in found}):
        by_workers = (
            [
                one.median_s
                for one in found
                if (one.extra_info["way"], one.extra_info["workers"]) == (way, workers)
            ]
            for workers in (1, 2)
        )
        keys.append(f"workers2_over_1_{way}")
        figures.put_ratio(keys[-1], *by_workers)
    figures.put_worst("workers2_over_1", keys)


def add_stages(figures: Figures, measured: BenchmarkFile) -> None:
    """Add the figures about the size of the tables, and about the number of workers."""
    _add_workers(figures, [one for one in measured.benchmarks if one.group == "scale-workers"])
    for path, suffix in (("sockets", ""), ("stages", "_stages_only")):
        for group, key, parameter, few, many in (
            ("scale-macs", "fdb_100k_pps_over_10", "macs", 10, 100_000),
            ("scale-peers", "peers_1000_pps_over_10", "peers", 10, 1000),
        ):
            found = [
                one
                for one in measured.benchmarks
                if one.group == group and one.extra_info["make_path"] == path
            ]
            if found:
                _scale(figures, key + suffix, found, parameter, few, many)


def stage_table(benchmarks: list[Benchmark]) -> dict[str, dict[tuple[int, int], Benchmark]]:
    """Return the measurements of each stage, by frame bytes and frames in the batch."""
    table: dict[str, dict[tuple[int, int], Benchmark]] = {}
    for one in benchmarks:
        info = one.extra_info
        if one.group is None or one.group.startswith("scale") or info.get("frames", 1000) > 64:
            continue
        if one.group in ("checksum", "parse"):
            continue
        stage = f"{one.group} {info['way']}" if "way" in info else one.group
        table.setdefault(stage, {})[int(info["frame_bytes"]), int(info["frames"])] = one
    return table
