"""The quick way of everyday commands prints what the whole command line prints."""

from __future__ import annotations

import importlib.metadata
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import typer

from tests.control.api.served import Served
from tests.control.processes import ROOT
from weftnet.base.version import VERSION, described
from weftnet.cli import main, quick


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Served]:
    api = Served(tmp_path)
    monkeypatch.setattr(quick, "SOCKET", str(api.unix))
    monkeypatch.delenv("WEAVE_HTTP_ADDR", raising=False)
    with api.running():
        yield api


def test_every_command_is_known() -> None:
    commands = typer.main.get_command(main.app).commands  # type: ignore[attr-defined]
    assert sorted(quick.COMMANDS) == sorted(n for n, each in commands.items() if not each.hidden)
    assert sorted(quick.HIDDEN) == sorted(n for n, each in commands.items() if each.hidden)


@pytest.mark.parametrize(
    "words", [["version"], ["status"], ["status", "peers"], ["status", "connections"]]
)
def test_the_same_is_printed(
    words: list[str], served: Served, capfd: pytest.CaptureFixture[str]
) -> None:
    assert quick.run(words) == 0
    quickly = capfd.readouterr()
    where = [] if words == ["version"] else ["--http-addr", str(served.unix)]
    assert main.main([*words, *where]) == 0
    assert capfd.readouterr() == quickly
    assert quickly.out


def test_attachments_as_lines() -> None:
    attached = {
        "Expose": {"Mac": "ce:01:00:00:00:01", "Addresses": ["10.32.0.1/12"]},
        "Attachments": [
            {"Container": "ab" * 32, "Mac": "02:00:00:00:00:01", "Addresses": ["10.32.0.2/12"]},
            {"Container": "web1", "Mac": "02:00:00:00:00:02", "Addresses": []},
        ],
    }
    assert quick.listed(quick.rows_of(attached)).splitlines() == [
        "weave:expose ce:01:00:00:00:01 10.32.0.1/12",
        "abababababab 02:00:00:00:00:01 10.32.0.2/12",
        "web1 02:00:00:00:00:02",
    ]


@pytest.mark.parametrize(
    "words",
    [
        *([], ["--help"], ["status", "--json"], ["status", "nothing"], ["ps", "c1"], ["launch"]),
        *(["version", "--help"], ["status", "ipam"], ["ps"], ["\udcff"]),
    ],
)
def test_all_else_is_for_the_others(words: list[str], served: Served) -> None:
    """Also what this node, which allocates and attaches nothing, does not know."""
    assert quick.run(words) is None


def test_no_node(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(quick, "SOCKET", str(tmp_path / "none"))
    assert quick.run(["status"]) is None


def test_little_is_imported() -> None:
    code = (
        "import sys; from weftnet.cli.entry import main; sys.argv = ['weft', 'version']; main();"
        "print(*({'typer', 'logging', 'dataclasses', 'anyio'} & sys.modules.keys()))"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, cwd=ROOT
    )
    assert done.stdout == f"weft {described()}\n\n"


def test_the_version_is_that_of_the_package() -> None:
    assert importlib.metadata.version("weftnet") == VERSION
