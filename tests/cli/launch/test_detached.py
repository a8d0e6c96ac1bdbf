"""Tests of ``weft launch --detach`` without systemd, and of the options it stores for systemd."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.native.namespace import in_new_netns
from weftnet.cli.launch import launcher
from weftnet.cli.launch.arguments import command_line, given
from weftnet.cli.main import main
from weftnet.options.node import LaunchOptions


def _options(**values: object) -> LaunchOptions:
    return LaunchOptions(**values)  # type: ignore[arg-type]


def test_only_non_default_options_are_saved(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    assert given(_options(detach=True)) == {}
    options = _options(
        peers=["192.0.2.1"], password_file=Path("pw"), password="secret", no_fastdp=True
    )
    assert command_line(given(options)) == [
        f"--password-file={tmp_path}/pw",
        "--no-fastdp",
        "192.0.2.1",
    ]


@pytest.mark.slow
@in_new_netns
@pytest.mark.timeout(180)
def test_an_additional_node_in_the_background(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(launcher, "LOG", tmp_path / "log")
    socket, api = f"--control-socket={tmp_path}/router.sock", f"--http-addr={tmp_path}/weave.sock"
    launch = ["launch", "--detach", socket, api, f"--db-prefix={tmp_path}/weft-"]
    assert main([*launch, "--name=01:00:00:00:00:01"]) == 1
    assert "multicast" in capsys.readouterr().err
    try:
        for more, said in (([], "until weft stop"), ([], "already"), (["--no-dns"], "restarted")):
            assert main([*launch, *more]) == 0
            assert said in capsys.readouterr().err.splitlines()[-1]
            assert main(["status", api]) == 0
    finally:
        assert main(["stop", socket]) == 0


def test_detach_refuses_standby(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["launch", "--detach", "--standby"]) == 1
    assert "cannot be combined with --standby" in capsys.readouterr().err
