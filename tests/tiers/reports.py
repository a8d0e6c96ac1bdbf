"""This module stores and reads the reports of test runs.

``python -m tests.tiers.reports [DIRECTORY]`` ranks the tests by failures and by time.
"""

from __future__ import annotations

import os
import shutil
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Final, Literal
from xml.etree import ElementTree as ET

from tests.tree import ROOT

STORE: Final = Path(os.environ.get("WEFT_REPORTS") or ROOT / "build" / "tests").absolute()
RUNS_KEPT: Final = 50
_RANKS_SHOWN: Final = 25


@dataclass(frozen=True, slots=True)
class Case:
    """One test in one run. ``reason`` is that of a skip."""

    name: str
    seconds: float
    outcome: Literal["passed", "failed", "skipped"]
    reason: str = ""


def read_cases(junit: Path) -> Iterator[Case]:
    """Yield the tests of a JUnit report."""
    for case in ET.parse(junit).iter("testcase"):
        name, seconds = f"{case.get('classname')}::{case.get('name')}", float(case.get("time", 0))
        if {child.tag for child in case} & {"failure", "error"}:
            yield Case(name, seconds, "failed")
        elif (skipped := case.find("skipped")) is not None:
            yield Case(name, seconds, "skipped", skipped.get("message", ""))
        else:
            yield Case(name, seconds, "passed")


def begin_run(store: Path, tier: str) -> Path:
    """Make the directory of a new run, and remove those of the oldest runs."""
    directory = store / f"run-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{tier}"
    directory.mkdir(parents=True, exist_ok=True)
    for old in sorted(store.glob("run-????????T??????Z-*"))[:-RUNS_KEPT]:
        shutil.rmtree(old, ignore_errors=True)  # it may be root's
    return directory


def rank(store: Path) -> str:
    """Return the tests that failed most often, and the slowest, over all reports in a directory."""
    seconds: dict[str, list[float]] = defaultdict(list)
    failures: Counter[str] = Counter()
    for junit in store.rglob("*.xml"):
        for case in read_cases(junit):
            if case.outcome != "skipped":
                seconds[case.name].append(case.seconds)
                failures[case.name] += case.outcome == "failed"
    slowest = sorted(((median(each), name) for name, each in seconds.items()), reverse=True)
    lines = ["== failures"]
    for name, count in (+failures).most_common(_RANKS_SHOWN):
        lines.append(f"{count} of {len(seconds[name])} runs  {name}")
    lines.append("== slowest, by median")
    lines += [f"{took:6.1f} s  {name}" for took, name in slowest[:_RANKS_SHOWN]]
    return "\n".join(lines)


if __name__ == "__main__":
    print(rank(Path(sys.argv[1]) if sys.argv[1:] else STORE))
