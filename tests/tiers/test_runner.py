"""Tests of the test runner's summary, and that the tiers together run every test once."""

from __future__ import annotations

import itertools
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.tiers import reports, skips
from tests.tiers.runner import Runner
from tests.tiers.suites import SUBJECTS, SYSTEM_DIRECTORIES, TIERS, Suite, daily
from tests.tree import ROOT


def pytest_of(directory: Path, source: str, *options: str) -> Suite:
    (directory / "test_it.py").write_text(source)
    command = ("env", "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1", sys.executable, "-m", "pytest")
    return Suite("some", (*command, *options, "--rootdir", str(directory), str(directory)))


@pytest.mark.slow
def test_a_failure_hides_no_later_suite(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    tests = pytest_of(tmp_path, "def test_good(): pass\ndef test_bad(): assert 1 == 2\n")
    lint = Suite("lint", ("sh", "-c", "echo too long; exit 3"))
    runner = Runner([(tests, lint), (Suite("later", ("true",)),)], tmp_path)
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


def test_without_root_it_says_what_it_left_out(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.delenv("WEFT_NO_SKIPS", raising=False)
    stage = (Suite("nodes", ("false",), needs_root=True), Suite("lint", ("true",)))
    runner = Runner([stage], tmp_path, why_no_nodes="needs root")
    runner.run()
    assert runner.passed
    assert "nodes         left out  needs root\nlint          passed" in runner.summary()
    monkeypatch.setenv("WEFT_NO_SKIPS", "1")
    assert not runner.passed


@pytest.mark.slow
@pytest.mark.parametrize("forbidden", ["", "1"])
def test_a_skip_is_named_and_fails_only_where_it_is_forbidden(tmp_path, monkeypatch, forbidden):
    monkeypatch.setenv("CI", "true")
    monkeypatch.setenv("WEFT_NO_SKIPS", forbidden)
    source = "import pytest\ndef test_chart(): pytest.skip('needs helm')\n"
    runner = Runner([(pytest_of(tmp_path, source, "-p", "tests.tiers.skips"),)], tmp_path)
    runner.run()
    assert runner.passed == (not forbidden)
    assert "1 left out: needs helm" in runner.summary()


@pytest.mark.root
def test_a_missing_part_of_the_kernel_skips_the_tests_that_rely_on_it(request, monkeypatch):
    lacking = "ip link add type no-such-kind"
    features = [
        skips.Feature("loopback", "ip link set lo up"),
        skips.Feature("a device of other tests", lacking, ("netns",)),
        skips.Feature("a device of these tests", lacking, ("tiers",)),
    ]
    monkeypatch.setattr(skips, "FEATURES", features)
    with pytest.raises(pytest.skip.Exception, match="a device of these tests"):
        skips.pytest_runtest_setup(request.node)


SHARED_LAB = """
import anyio, pytest
from weftnet.lab.lab import Lab

@pytest.fixture(scope="module")
def program():
    with anyio.from_thread.start_blocking_portal() as portal:
        with portal.wrap_async_context_manager(Lab(1)) as lab:
            script = "until [ -e /run/h1/go ]; do sleep 0.1; done; echo $((6 * 7)) lost >&2"
            yield lab.hosts[0], lab.hosts[0].spawn("sh", "-c", script + "; sleep 0.1; echo >&2")

def test_first(program): pass

def test_second(program):
    (program[0].run_path / "go").touch()
    assert program[1].completed().returncode
"""


@pytest.mark.slow
@pytest.mark.netns
def test_the_logs_of_a_shared_lab_are_kept_and_shown_with_a_failure(tmp_path, capfd):
    suite = pytest_of(tmp_path, SHARED_LAB, "-p", "tests.tiers.node_logs", "--assert=plain")
    Runner([(suite,)], tmp_path).run()
    (log,) = tmp_path.glob("logs/*test_first-*/h1-sh-*.log")
    assert "42 lost" in log.read_text()
    assert "42 lost" in capfd.readouterr().out


def test_the_kept_runs_rank_tests_by_failures_and_time(tmp_path):
    for number in range(reports.RUNS_KEPT + 2):
        failure = "<failure/>" if number < 5 else ""
        (reports.begin_run(tmp_path, f"{number:03}") / "some.xml").write_text(
            f'<a><testcase classname="m" name="racy" time="1">{failure}</testcase>'
            '<testcase classname="m" name="slow" time="9"/></a>'
        )
    _, failed, _, *slowest = reports.rank(tmp_path).splitlines()
    assert failed == f"3 of {reports.RUNS_KEPT} runs  m::racy"
    assert [line.split()[-1] for line in slowest] == ["m::slow", "m::racy"]


def test_an_interrupted_run_has_not_passed(tmp_path: Path) -> None:
    runner = Runner([(Suite("lint", ("true",)),)], tmp_path)
    assert not runner.passed
    assert "lint          not finished" in runner.summary()


def test_each_test_is_in_exactly_one_suite() -> None:
    commands = [suite.command for stage in TIERS["all"] for suite in stage]
    arguments = [each[each.index("pytest") :] for each in commands if "pytest" in each]
    expressions = [
        each[each.index("-m") + 1]
        for each in arguments
        if "-m" in each and "tests/kubernetes" not in each
    ]
    possible = [{}, {"slow": True}, {"root": True}, {"root": True, "slow": True}] + [
        {"root": True, "system": True, "alone": alone, **tier}
        for alone, tier in itertools.product((False, True), ({}, {"smoke": True}, {"daily": True}))
    ]
    for markers in possible:
        names = (
            dict.fromkeys(("root", "system", "smoke", "daily", "alone", "slow"), False) | markers
        )
        assert sum(eval(expression, names) for expression in expressions) == 1, markers


def test_each_system_test_has_one_daily_subject() -> None:
    suites = [suite for name in SUBJECTS for (suite,) in daily(name) if suite.name == "daily"]
    directories = [ROOT / suite.command[-1] for suite in suites]
    for top in SYSTEM_DIRECTORIES:
        for module in (ROOT / top).rglob("test_*.py"):
            assert sum(map(module.is_relative_to, directories)) == 1, module


def test_an_unknown_suite_is_refused_with_the_known_ones() -> None:
    argv = ["make", "--no-print-directory", "test", "SUITE=kube"]
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert "SUITE=kube is unknown" in done.stderr
    known = set(done.stderr.splitlines()[0].partition("choose from ")[2].split(", "))
    commands = [suite.command for stage in TIERS["all"] for suite in stage]
    used = {each[each.index("tools/suite.sh") + 1] for each in commands if "tools/suite.sh" in each}
    assert "kubernetes" in used
    assert used <= known
    manual = (ROOT / "docs/internals/testing.md").read_text(encoding="utf-8")
    assert [name for name in known if f"\n| `{name}` |" not in manual] == []


def test_an_unknown_subject_is_refused_with_the_known_ones() -> None:
    argv = [sys.executable, "-m", "tests.tiers", "daily", "mash"]
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "mash is unknown" in done.stderr
    assert " mesh," in done.stderr


@pytest.mark.parametrize("may_be_empty", [False, True])
def test_a_suite_without_tests_fails_unless_it_may_be_empty(tmp_path, may_be_empty) -> None:
    runner = Runner([(replace(pytest_of(tmp_path, ""), may_be_empty=may_be_empty),)], tmp_path)
    runner.run()
    assert runner.passed == may_be_empty
