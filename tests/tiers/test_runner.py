"""The runner's summary, and that the tiers together run every test once."""

from __future__ import annotations

import itertools
import sys
from pathlib import Path

import pytest

from tests.tiers.runner import Runner
from tests.tiers.suites import TIERS, Suite


def pytest_of(directory: Path, source: str) -> Suite:
    (directory / "test_it.py").write_text(source)
    command = ("env", "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1", sys.executable, "-m", "pytest")
    return Suite("some", (*command, "--rootdir", str(directory), str(directory)))


def test_a_failure_hides_no_later_suite(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    tests = pytest_of(tmp_path, "def test_good(): pass\ndef test_bad(): assert 1 == 2\n")
    lint = Suite("lint", ("sh", "-c", "echo too long; exit 3"))
    runner = Runner([(tests, lint), (Suite("later", ("true",)),)], tmp_path, is_root=True)
    runner.run()
    assert not runner.passed
    assert "== lint\ntoo long\n" in capfd.readouterr().out
    _, *lines, total = runner.summary().splitlines()
    assert [line.split()[:2] for line in lines] == [
        ["some", "FAILED"],
        ["test_it::test_bad"],
        ["lint", "FAILED"],
        ["later", "passed"],
    ]
    assert total == "1 passed, 2 failed, 0 skipped"


def test_without_root_it_says_what_it_left_out(tmp_path: Path) -> None:
    stage = (Suite("nodes", ("false",), needs_root=True), Suite("lint", ("true",)))
    runner = Runner([stage], tmp_path, is_root=False)
    runner.run()
    assert runner.passed
    assert "nodes         left out  needs root\nlint          passed" in runner.summary()


def test_an_interrupted_run_has_not_passed(tmp_path: Path) -> None:
    runner = Runner([(Suite("lint", ("true",)),)], tmp_path, is_root=True)
    assert not runner.passed
    assert "lint          not finished" in runner.summary()


def test_each_test_is_in_exactly_one_suite() -> None:
    commands = [suite.command for stage in TIERS["all"] for suite in stage]
    arguments = [each[each.index("pytest") :] for each in commands if "pytest" in each]
    expressions = [each[each.index("-m") + 1] for each in arguments if "-m" in each]
    possible = [{}, {"root": True}] + [
        {"root": True, "system": True, "smoke": smoke, "alone": alone}
        for smoke, alone in itertools.product((False, True), repeat=2)
    ]
    for markers in possible:
        names = dict.fromkeys(("root", "system", "smoke", "alone"), False) | markers
        assert sum(eval(expression, names) for expression in expressions) == 1, markers
