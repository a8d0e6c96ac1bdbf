"""The command ``python -m bench [NAME]...``, which runs benchmarks and prints their results.

A name is that of a part or of a single measurement; ``bench/parts.py`` lists both. Without names,
everything runs. The command prints only what it has measured, but ``summary.json`` also keeps the
last results of the other measurements. If a measurement fails, the remaining ones still run.

The exit code is 0 if everything was measured, even if targets are missed, and 1 otherwise.
"""

from __future__ import annotations

import os
import sys
import time
import traceback

import msgspec

from bench import environment, report
from bench.environment import BUSY_PERCENT, RESULTS
from bench.figures import Figures
from bench.parts import Measurement, Result, select
from weftnet.base.errors import WeftError


def _measure(measurement: Measurement) -> Figures | None:
    """Run a measurement and keep its result; print the reason and return None if it fails."""
    print(f"{measurement.name}:", flush=True)
    run = environment.Run.begin()
    try:
        figures = measurement.run()
    except WeftError as err:
        node_logs = getattr(err, "__notes__", [])
        print(f"{measurement.name} failed: {err}", *node_logs, sep="\n", file=sys.stderr)
        return None
    except Exception:  # noqa: BLE001 - a bug in one measurement must not stop the others
        print(f"{measurement.name} failed:", traceback.format_exc(), file=sys.stderr)
        return None
    measurement.keep(RESULTS, Result(run, figures))
    return figures


def main(names: list[str]) -> None:
    """Run the named parts and measurements, and report them.

    Raises:
        ConfigError: a name is unknown.
        WeftError: something could not be measured.
    """
    chosen = select(names)
    os.environ["PATH"] += f":{environment.ROOT}/build/bin"  # what tools/setup.sh has unpacked
    start = time.monotonic()
    busy_percent = environment.busy_percent()
    if busy_percent > BUSY_PERCENT:
        print(f"warning: the machine is {busy_percent:.0f} % busy with other things", flush=True)
    RESULTS.mkdir(parents=True, exist_ok=True)
    for each in chosen:  # a run that fails must not leave an older result in its place
        each.file(RESULTS).unlink(missing_ok=True)
    measured = {each.name: figures for each in chosen if (figures := _measure(each)) is not None}

    kept = [result.figures for each in select() if (result := each.read(RESULTS))]
    flat = {**environment.machine(), "busy_before_percent": round(busy_percent, 1), "runs": 0}
    for figures in kept:
        flat |= figures.summary()
    (RESULTS / "summary.json").write_bytes(msgspec.json.format(msgspec.json.encode(flat)) + b"\n")
    report.print_report(list(measured.values()), flat)
    written = ["summary.json", *(picture.name for picture in report.plot(RESULTS, kept))]
    print(f"{time.monotonic() - start:.0f} s; bench/results: {', '.join(written)}")
    if failed := [each.name for each in chosen if each.name not in measured]:
        raise WeftError(f"not measured: {', '.join(failed)}; the reasons are above the results")


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except WeftError as err:
        print(f"bench: {err}", file=sys.stderr)
        sys.exit(1)
    except KeyboardInterrupt:
        sys.exit(130)
