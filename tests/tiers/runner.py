"""The runner executes the suites stage by stage, continues after failures, and writes a summary."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import pytest

from tests.tiers import skips
from tests.tiers.reports import read_cases
from tests.tiers.suites import Stage, Suite

_COVERAGE = ("--cov", "--cov-append", "--cov-report=")
_FAILURES_SHOWN = 20


@dataclass(slots=True)
class Result:
    """What became of a suite. Counts and failures are those of its pytest, if it has one."""

    suite: Suite
    state: Literal["passed", "FAILED", "left out", "not finished"] = "not finished"
    seconds: float = 0.0
    counts: Counter[str] = field(default_factory=Counter)
    failures: list[str] = field(default_factory=list)
    #: How many tests were skipped, by reason.
    skips: Counter[str] = field(default_factory=Counter)

    def read(self, junit: Path) -> None:
        """Count the tests of a JUnit report."""
        for case in read_cases(junit):
            self.counts[case.outcome] += 1
            if case.outcome == "failed":
                self.failures.append(case.name)
            elif case.outcome == "skipped":
                self.skips[case.reason] += 1


class Runner:
    """One run of some stages, with reports and logs in ``directory``.

    ``why_no_nodes`` is the reason for leaving out the suites that need root; "" runs them.
    """

    def __init__(
        self,
        stages: Sequence[Stage],
        directory: Path,
        *,
        why_no_nodes: str = "",
        coverage: bool = False,
    ) -> None:
        self._directory = directory
        self._coverage = coverage
        self._why_no_nodes = why_no_nodes
        self._begun = time.monotonic()
        self._stages = [[Result(suite) for suite in stage] for stage in stages]
        self._results = [result for stage in self._stages for result in stage]
        for result in self._results:
            if result.suite.needs_root and why_no_nodes:
                result.state = "left out"

    @property
    def passed(self) -> bool:
        """Whether every suite passed that this user can run, or has to."""
        good = ("passed",) if skips.are_forbidden() else ("passed", "left out")
        return all(result.state in good for result in self._results)

    def run(self) -> None:
        """Run all stages."""
        self._directory.mkdir(parents=True, exist_ok=True)
        chosen = ([each for each in stage if each.state != "left out"] for stage in self._stages)
        stages = [stage for stage in chosen if stage]
        for number, stage in enumerate(stages, 1):
            names = ", ".join(each.suite.name for each in stage)
            after = _minutes(time.monotonic() - self._begun)
            print(f"== {names} (step {number} of {len(stages)}, after {after})", flush=True)
            self._run_stage(*stage)

    def _run_stage(self, first: Result, *others: Result) -> None:
        logs = [self._directory / f"{each.suite.name}.log" for each in others]
        with ThreadPoolExecutor() as threads:
            waits = [
                threads.submit(self._run_suite, *pair) for pair in zip(others, logs, strict=True)
            ]
            self._run_suite(first, None)
        for result, log, wait in zip(others, logs, waits, strict=True):
            wait.result()
            print(f"== {result.suite.name}\n{log.read_text(errors='replace')}", end="", flush=True)

    def _run_suite(self, result: Result, log: Path | None) -> None:
        suite = result.suite
        junit = self._directory / f"{suite.name}.xml"
        junit.unlink(missing_ok=True)
        options = f"{os.environ.get('PYTEST_ADDOPTS', '')} --junitxml={shlex.quote(str(junit))}"
        begun = time.monotonic()
        with ExitStack() as stack:
            output = stack.enter_context(log.open("wb")) if log else sys.stdout
            done = subprocess.run(
                [
                    *("setpriv", "--pdeathsig", "INT"),  # the suite ends if this process is killed
                    *suite.command,
                    *(_COVERAGE if self._coverage and suite.coverable else ()),
                ],
                env=os.environ | {"PYTEST_ADDOPTS": options},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                check=False,
            )
        result.seconds = time.monotonic() - begun
        is_empty = suite.may_be_empty and done.returncode == pytest.ExitCode.NO_TESTS_COLLECTED
        result.state = "FAILED" if done.returncode and not is_empty else "passed"
        if junit.exists():
            result.read(junit)

    def summary(self) -> str:
        """Return a line for each suite, the tests that failed, and the totals."""
        lines = [f"== summary, after {_minutes(time.monotonic() - self._begun)}"]
        total: Counter[str] = Counter()
        for result in self._results:
            counts = ", ".join(f"{count} {kind}" for kind, count in result.counts.most_common())
            detail = f"{_minutes(result.seconds):>6}  {counts}" if result.seconds else ""
            if result.state == "left out":
                detail = self._why_no_nodes
            lines.append(f"{result.suite.name:<14}{result.state:<10}{detail}".rstrip())
            lines += [f"    {name}" for name in result.failures[:_FAILURES_SHOWN]]
            lines += [f"    {count} left out: {reason}" for reason, count in result.skips.items()]
            total += result.counts
            if result.state in ("FAILED", "not finished") and not result.failures:
                total["failed"] += 1  # lint, a build or a crash: the totals must not look clean
        lines.append(", ".join(f"{total[kind]} {kind}" for kind in ("passed", "failed", "skipped")))
        return "\n".join(lines)


def _minutes(seconds: float) -> str:
    return "{}:{:02}".format(*divmod(round(seconds), 60))
