"""This program fuzzes every Python target: ``python -m tests.fuzz [-s SECONDS] [TARGET...]``.

``-s`` is the total time for all targets, 60 seconds by default. The program writes only below
build/fuzz/python: the grown corpora (``corpus/TARGET``), logs, and the inputs that failed
(``failed/TARGET-...``). It exits with 1 if any target failed.
"""

from __future__ import annotations

import argparse
import io
import multiprocessing
import os
import re
import sys
from contextlib import redirect_stderr
from pathlib import Path
from typing import Final

from tests.fuzz.one import fuzz, load_targets

ROOT: Final = Path(__file__).parents[2]
OUT: Final = ROOT / "build" / "fuzz" / "python"
SEEDS: Final = Path(__file__).parent / "corpus"
#: libFuzzer runs about so much longer than it is told to.
OVERRUN_S: Final = 1.0
#: The core is where most of the code is.
SHARES: Final = {"core": 4, "update": 2, "intro": 2, "gob": 2}


def run(target: str, seconds: int) -> bool:
    """One target for so long; whether all claims held."""
    grown, log = OUT / "corpus" / target, OUT / f"{target}.log"
    grown.mkdir(parents=True, exist_ok=True)
    arguments = [f"-max_total_time={seconds}", "-timeout=60", "-rss_limit_mb=1024", "-max_len=4096"]
    arguments += ["-len_control=20", "-print_final_stats=1"]
    arguments += [f"-artifact_prefix={OUT}/failed/{target}-", str(grown), str(SEEDS / target)]

    def fuzz_into_log() -> None:
        with log.open("wb") as output:
            for stream in (sys.stdout, sys.stderr):
                os.dup2(output.fileno(), stream.fileno())
        fuzz(target, arguments)

    # a new interpreter would instrument all imports again, which takes longer than the fuzzing
    child = multiprocessing.get_context("fork").Process(target=fuzz_into_log)
    child.start()
    child.join(seconds + 180)
    child.kill()
    child.join()
    text = log.read_text(encoding="utf-8", errors="replace")
    runs = re.search(r"number_of_executed_units: *(\d+)", text)
    coverage = re.findall(r"cov: (\d+)", text)
    shown = f"{runs[1] if runs else '?'} runs, coverage {coverage[-1] if coverage else '-'}"
    print(f"== python {target}, {seconds} s: {shown}", flush=True)
    if child.exitcode != 0:
        print("\n".join(text.splitlines()[-60:]), flush=True)
        for file in sorted((OUT / "failed").glob(f"{target}-*"), key=os.path.getmtime)[-1:]:
            print(f"again: .venv/bin/python -m tests.fuzz.one {target} {file}", flush=True)
    return child.exitcode == 0


def main() -> int:
    """Fuzz the targets that were named, or all."""
    parser = argparse.ArgumentParser(prog="tests.fuzz", description="Fuzz the Python parsers.")
    parser.add_argument("-s", "--seconds", type=float, default=60.0)
    parser.add_argument("targets", nargs="*", metavar="TARGET")
    options = parser.parse_args()
    with redirect_stderr(io.StringIO()):  # Atheris names each module
        known = load_targets()
    targets = options.targets or known
    if unknown := set(targets) - set(known):
        parser.error(f"no target {min(unknown)}; known: {', '.join(known)}")
    (OUT / "failed").mkdir(parents=True, exist_ok=True)
    shares = {target: SHARES.get(target, 1) for target in targets}
    to_share = max(0.0, options.seconds - OVERRUN_S * len(targets)) / sum(shares.values())
    good = [run(target, max(1, round(to_share * share))) for target, share in shares.items()]
    return 0 if all(good) else 1


if __name__ == "__main__":
    sys.exit(main())
