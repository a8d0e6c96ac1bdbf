"""Tests of Tab completion in a shell, with a real node where the completion queries one."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.api.networks import SHOP
from tests.api.served import Served
from weftnet.cli import completion
from weftnet.cli.main import main


@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("weft sta", ["status"]),
        ("weft status ", ["targets", "connections", "paths", "peers", "ipam", "dns"]),
        ("weft launch --log-level w", ["warning"]),
        ("weft router --capture ", ["tap", "packet"]),
        ("weft detach ", []),
        ("weft do", ["doctor"]),
        ("weft launch --passw", ["--password-file"]),
        ("weft launch --dns-t", ["--dns-ttl"]),
    ],
)
def test_bash(
    line: str,
    offered: list[str],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
) -> None:
    monkeypatch.setenv("_WEFT_COMPLETE", "complete_bash")
    monkeypatch.setenv("COMP_WORDS", line)
    monkeypatch.setenv("COMP_CWORD", str(line.count(" ")))
    monkeypatch.setenv("WEAVE_HTTP_ADDR", str(tmp_path / "none"))
    with pytest.raises(SystemExit):
        main([])
    assert capsys.readouterr().out.split() == offered


def test_targets_of_the_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    api = Served(tmp_path)
    monkeypatch.setenv("WEAVE_HTTP_ADDR", str(api.unix))
    with api.running():
        assert completion.targets() == list(api.view.membership.targets)
        assert completion.targets()
        assert completion.attached() == []


def test_namespaces(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "blue").touch()
    monkeypatch.setattr(completion, "_NAMED", tmp_path)
    monkeypatch.setitem(os.environ, "PATH", str(tmp_path))
    assert completion.running() == ["blue"]


def test_containers_of_all_hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    api = Served(tmp_path, networks=SHOP)
    monkeypatch.setenv("WEAVE_HTTP_ADDR", str(api.unix))
    with api.running():
        offered = completion.pingable()
    assert "shop-db-1" in offered
    assert not any("job" in each for each in offered)
