"""``weft launch --detach`` without systemd, and the options that it keeps for systemd."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tests.native.namespace import in_new_netns
from weftnet.base.errors import ConfigError
from weftnet.cli.launch import detached
from weftnet.cli.launch.stored import command_line, given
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
@pytest.mark.filterwarnings("ignore:subprocess .* is still running:ResourceWarning")
def test_a_node_in_the_background(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(detached, "LOG", tmp_path / "log")
    options = _options(
        control_socket=tmp_path / "router.sock",
        http_addr=str(tmp_path / "weave.sock"),
        db_prefix=f"{tmp_path}/weft-",
    )
    with pytest.raises(ConfigError, match="multicast"):
        detached.detach(replace(options, name="01:00:00:00:00:01"))
    detached.detach(options)
    try:
        assert "until weft stop" in capsys.readouterr().err
        assert main(["status", "--http-addr", options.http_addr]) == 0
        with pytest.raises(ConfigError, match="already running"):
            detached.detach(options)
    finally:
        assert main(["stop", "--control-socket", str(options.control_socket)]) == 0


def test_detach_refuses_standby() -> None:
    with pytest.raises(ConfigError, match="--standby"):
        detached.detach(_options(standby=True))
