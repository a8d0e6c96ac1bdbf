"""The command ``python -m bench [PART]...``, which runs benchmarks and prints their results.

``bench/parts.py`` lists the parts. Without arguments, all parts run. The command prints only the
parts that ran, but ``summary.json`` also keeps the last results of the other parts. If a part
fails, the remaining parts still run.

The exit code is 0 if everything was measured, even if goals are missed, and 1 if a part failed.
"""

from __future__ import annotations

import os
import sys
import time
import traceback
from collections.abc import Mapping
from typing import Any

import msgspec

from bench import environment, report
from bench.ciphers.tunnels import CipherResult
from bench.environment import BUSY_PERCENT, RESULTS
from bench.figures import Figures
from bench.figures.stages import Benchmark, BenchmarkFile
from bench.parts import PARTS, Part
from bench.system.run import SystemResult
from weftnet.base.errors import ConfigError, WeftError


def summary(
    figures: Figures, system: SystemResult | None, ciphers: CipherResult | None
) -> dict[str, Any]:
    """Return the flat object of summary.json."""
    flat: dict[str, Any] = dict(figures.values)
    for key, (low, high) in figures.spread.items():
        flat[f"{key}_min"], flat[f"{key}_max"] = round(low, 4), round(high, 4)
    flat.update(environment.machine())
    flat["runs"] = len(system.tcp1_gbps["weft"]) if system is not None else 0
    if system is not None:
        for name in ("congestion_control", "container_mtu", "underlay_mtu"):
            flat[name] = system.settings[name]
        flat["bridge_nf_call_iptables"] = system.settings["net/bridge/bridge-nf-call-iptables"]
        for side in ("container_offloads", "underlay_offloads_found"):
            for name, state in system.settings[side].items():
                prefix = "container" if side == "container_offloads" else "underlay"
                flat[f"{prefix}_{name.replace('-', '_')}"] = state
    if ciphers is not None:
        for name, rival in ciphers.rivals.items():
            flat[f"{name}_version"] = rival.version
            flat[f"{name}_offloads"] = "off" if rival.offloads.unused() else "on"
    return flat


def _figures(results: Mapping[str, Any]) -> Figures:
    figures = Figures()
    for name, result in results.items():
        if result is not None:
            PARTS[name].add(figures, result)
    return figures


def _benchmarks(results: Mapping[str, Any]) -> list[Benchmark]:
    stages: BenchmarkFile | None = results["stages"]
    return stages.benchmarks if stages is not None else []


def _measure(part: Part) -> bool:
    """Run a part and keep its result; print the reason and return False if it fails."""
    print(f"{part.name}: {part.about}", flush=True)
    run = environment.Run.begin()
    try:
        part.keep(RESULTS, part.run(), run)
    except WeftError as err:
        node_logs = getattr(err, "__notes__", [])
        print(f"{part.name} failed: {err}", *node_logs, sep="\n", file=sys.stderr)
        return False
    except Exception:  # noqa: BLE001 - a bug in one part must not stop the others
        print(f"{part.name} failed:", traceback.format_exc(), file=sys.stderr)
        return False
    return True


def main(parts: list[str]) -> None:
    """Measure ``parts``, and report them.

    Raises:
        ConfigError: a part is unknown.
        WeftError: something could not be measured.
    """
    unknown = [part for part in parts if part not in PARTS]
    if unknown:
        raise ConfigError(f"unknown part {unknown[0]}: give {', '.join(PARTS)} or nothing")
    os.environ["PATH"] += f":{environment.ROOT}/build/bin"  # what tools/setup.sh has unpacked
    start = time.monotonic()
    busy_percent = environment.busy_percent()
    if busy_percent > BUSY_PERCENT:
        print(f"warning: the machine is {busy_percent:.0f} % busy with other things", flush=True)
    RESULTS.mkdir(parents=True, exist_ok=True)
    chosen = [part for part in PARTS.values() if not parts or part.name in parts]
    for part in chosen:
        part.forget(RESULTS)
    failed = [part.name for part in chosen if not _measure(part)]
    results = {name: part.read(RESULTS) for name, part in PARTS.items()}
    system: SystemResult | None = results["system"]
    flat = summary(_figures(results), system, results["ciphers"])
    flat["busy_before_percent"] = round(busy_percent, 1)
    text = msgspec.json.format(msgspec.json.encode(flat))
    (RESULTS / "summary.json").write_bytes(text + b"\n")
    pictures = report.plot(RESULTS, system, _benchmarks(results))
    measured = dict.fromkeys(results) | {part.name: results[part.name] for part in chosen}
    report.print_report(
        _figures(measured),
        flat,
        measured["system"],
        measured["ciphers"],
        _benchmarks(measured),
        measured["mesh"],
    )
    written = ["summary.json", *(picture.name for picture in pictures)]
    print(f"{time.monotonic() - start:.0f} s; bench/results: {', '.join(written)}")
    if failed:
        raise WeftError(f"not measured: {', '.join(failed)}; the reasons are above the results")


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except WeftError as err:
        print(f"bench: {err}", file=sys.stderr)
        sys.exit(1)
    except KeyboardInterrupt:
        sys.exit(130)
