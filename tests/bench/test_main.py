"""Tests of the command that runs the benchmarks, using a benchmark with a made-up result."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from bench import __main__ as command
from bench.environment import Run
from bench.node.commands import CommandResult
from bench.parts import PARTS
from tests.bench.samples import cipher_result
from weftnet.base.errors import WeftError


@pytest.fixture(autouse=True)
def _cluster_part(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    result = CommandResult([0.01], {"ps": [0.25]})
    monkeypatch.setitem(PARTS, "commands", replace(PARTS["commands"], run=lambda: result))
    monkeypatch.setattr(command, "RESULTS", tmp_path)
    monkeypatch.setattr(command.report, "plot", lambda *_: [])  # matplotlib is only for make bench
    monkeypatch.setenv("PATH", "/usr/bin")


def test_a_partial_run_prints_only_what_it_measured_and_keeps_the_rest(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    PARTS["ciphers"].keep(tmp_path, cipher_result(), Run.begin())
    command.main(["commands"])
    printed = capsys.readouterr().out
    assert "python -c pass" in printed
    assert "wireguard" not in printed
    assert "VXLAN" not in printed
    kept = json.loads((tmp_path / "summary.json").read_text())
    assert {"commands_over_python", "gcm_tcp1_over_wireguard_go"} <= kept.keys()


@pytest.mark.parametrize("kind", [WeftError, AssertionError])
def test_a_failed_part_is_reported_with_its_logs_and_the_later_parts_run(
    tmp_path, monkeypatch, capsys, kind
):
    def fail() -> None:
        error = kind("no neighbour")
        error.add_note("the log of h1 ends: read timeout")
        raise error

    monkeypatch.setitem(PARTS, "mesh", replace(PARTS["mesh"], run=fail))
    with pytest.raises(WeftError, match="not measured: mesh;"):
        command.main(["mesh", "commands"])
    report = capsys.readouterr().err.partition("mesh failed")[2]
    assert ": no neighbour\nthe log of h1 ends: read timeout" in report
    assert ("Traceback" in report) is (kind is not WeftError)
    assert "commands_over_python" in json.loads((tmp_path / "summary.json").read_text())
