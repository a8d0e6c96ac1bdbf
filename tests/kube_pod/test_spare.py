"""Tests of the spare process, which runs a killed node until its container restarts.

The spare and the supervisor are real processes.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cli.launch.supervised import Supervised, scripted
from tests.control.processes import Running, weft
from tests.waiting import until_sync
from weftnet.cli.main import main

pytestmark = pytest.mark.slow


@pytest.fixture
def spare(tmp_path: Path) -> Iterator[Running]:
    argv = ["-m", "weftnet.cli", "kube-spare"]
    with Running(tmp_path, argv, WEFT_SPARE_SOCKET=str(tmp_path / "spare")) as running:
        yield running
        running.signal(signal.SIGTERM)
        assert running.wait() == 0


def node(directory: Path, slow_s: float = 0) -> Supervised:
    path = str(directory / "spare")
    return scripted(directory, slow_s=slow_s, WEFT_SPARE_SOCKET=path, WEAVE_PASSWORD="hush-hush")


def until_known(spare: Running, times: int = 1) -> None:
    until_sync(lambda: spare.stderr.count("the node is ready") == times, "the spare knows the node")


def test_the_spare_runs_a_killed_node_until_its_container_restarts(
    spare: Running, tmp_path: Path
) -> None:
    with node(tmp_path) as first:
        until_known(spare)
        first.signal(signal.SIGKILL)
        until_sync(lambda: "child started child=router" in spare.stderr, "the spare runs the node")
        until_sync(lambda: first.notes.count("control start") == 2, "its control runs")
        control = spare.stderr.partition("child=control pid=")[2].split()[0]
        assert b"WEAVE_PASSWORD=hush-hush" in Path("/proc", control, "environ").read_bytes()
    with node(tmp_path) as second:
        until_known(spare, 2)
        assert second.notes.count("control stop") == 1
    assert "hush" not in spare.stderr
    assert (tmp_path / "spare").stat().st_mode & 0o077 == 0


def test_a_restarted_container_waits_until_the_node_of_the_spare_is_ready(
    spare: Running,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("WEFT_SPARE_SOCKET", str(tmp_path / "spare"))
    with node(tmp_path, slow_s=3.5) as first:
        until_known(spare)
        assert main(["kube-node", "--version"]) == 0
        assert not capsys.readouterr().err
        first.signal(signal.SIGKILL)
        until_sync(lambda: "was killed" in spare.stderr, "the spare begins")
        assert main(["kube-node", "--version"]) == 0
        assert "follows in a moment" in capsys.readouterr().err
        assert first.notes.count("control start") == 2
        assert main(["kube-node", "--version"]) == 0
        assert not capsys.readouterr().err


def test_a_stopped_node_stays_stopped(spare: Running, tmp_path: Path) -> None:
    for number in (1, 2):
        with node(tmp_path) as running:
            until_known(spare, number)
            running.signal(signal.SIGTERM)
            assert running.wait() == 0
    assert "killed" not in spare.stderr


def test_the_socket_variable_is_required() -> None:
    done = weft("kube-spare")
    assert done.returncode == 1
    assert "WEFT_SPARE_SOCKET is not set" in done.stderr
