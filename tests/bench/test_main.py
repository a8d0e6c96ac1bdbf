"""Tests of the command that runs the benchmarks, using measurements with made-up results."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from bench import __main__ as command
from bench.parts import PARTS, Measurement, Result, select
from tests.bench import samples
from tests.bench.pages import RUN
from weftnet.base.errors import ConfigError, WeftError


@pytest.fixture(autouse=True)
def _made_up_part(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(PARTS, "node", [Measurement("commands", samples.short_commands)])
    monkeypatch.setattr(command, "RESULTS", tmp_path)
    monkeypatch.setenv("PATH", "/usr/bin")


def test_a_name_selects_a_part_or_one_measurement() -> None:
    chosen = select(["export", "ciphers", "keys"])
    assert [each.name for each in chosen] == ["tunnels", "keys", "export"]
    assert all(select([each.name]) == [each] for each in select())
    with pytest.raises(
        ConfigError, match=r"lan is unknown; .* parts stages, .* measurements paths"
    ):
        select(["wan", "lan"])


def test_a_partial_run_prints_only_what_it_measured_and_keeps_the_rest(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    select(["tunnels"])[0].keep(tmp_path, Result(RUN, samples.tunnels()))
    command.main(["node"])
    printed = capsys.readouterr().out
    assert "python -c pass" in printed
    assert "missed" in printed
    assert "wireguard" not in printed
    kept = json.loads((tmp_path / "summary.json").read_text())
    assert (kept["commands_over_python"], kept["gcm_tcp1_over_wireguard_go_max"]) == (25, 2.25)
    assert {"wireguard_go_version", "cpu", "runs", "busy_before_percent"} <= kept.keys()


@pytest.mark.parametrize("kind", [WeftError, AssertionError])
def test_a_failed_measurement_is_reported_with_its_logs_and_the_later_ones_run(
    tmp_path, monkeypatch, capsys, kind
):
    def fail() -> None:
        error = kind("no neighbour")
        error.add_note("the log of h1 ends: read timeout")
        raise error

    monkeypatch.setitem(PARTS, "mesh", [Measurement("join", fail)])
    PARTS["mesh"][0].keep(tmp_path, Result(RUN, samples.paths()))
    with pytest.raises(WeftError, match="not measured: join;"):
        command.main(["mesh", "commands"])
    report = capsys.readouterr().err.partition("join failed")[2]
    assert ": no neighbour\nthe log of h1 ends: read timeout" in report
    assert ("Traceback" in report) is (kind is not WeftError)
    kept = json.loads((tmp_path / "summary.json").read_text())
    assert "commands_over_python" in kept
    assert "router_rss_mb" not in kept
