"""Tests that the command tree is complete, and that a command loads only the part that it needs."""

from __future__ import annotations

import importlib.metadata
import pkgutil
import subprocess
import sys
from pathlib import Path

import pytest
import typer

from tests.api.served import Served
from tests.control.processes import ROOT
from weftnet.base.version import VERSION
from weftnet.cli import commands, main
from weftnet.cli.tree import COMMANDS

_IMPORTED = """
import sys
from weftnet.cli.entry import main
main()
print("imported:", *sys.modules)
"""
_SLOW = {"anyio", "httpcore2", "logging", "pyroute2", "rich", "sqlite3"}


def _imported(*words: str) -> set[str]:
    """Run a command in a new process, and return the modules that it has imported."""
    argv = [sys.executable, "-c", _IMPORTED, *words]
    done = subprocess.run(argv, capture_output=True, text=True, check=True, cwd=ROOT)
    return set(done.stdout.partition("imported:")[2].split())


def test_every_command_is_in_the_tree() -> None:
    tree = typer.main.get_command(main.app).commands  # type: ignore[attr-defined]
    assert [name for name, command in tree.items() if not command.hidden] == list(COMMANDS)
    registered: list[str] = []
    for module in pkgutil.iter_modules(commands.__path__, f"{commands.__name__}."):
        if app := getattr(importlib.import_module(module.name), "app", None):
            registered += typer.main.get_group(app).commands
    assert sorted(registered) == sorted(tree)
    assert list(tree["policy"].commands) == ["explain", "matrix", "list", "watch"]


@pytest.mark.parametrize(
    ("words", "module"),
    [("status", "node"), ("ps", "networks"), ("attach --netns /none c1", "attach")],
)
def test_frequent_commands_import_little(words: str, module: str, tmp_path: Path) -> None:
    api = Served(tmp_path)
    with api.running():
        found = _imported(*words.split(), "--http-addr", str(api.unix))
    assert not found & _SLOW
    modules = {f"{commands.__name__}.{name}" for name, _ in COMMANDS.values()}
    assert found & modules == {f"{commands.__name__}.{module}"}


def test_version_imports_little() -> None:
    assert not _imported("version") & {*_SLOW, "msgspec"}


def test_the_spare_does_not_import_the_parser(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("WEFT_SPARE_SOCKET", raising=False)
    found = _imported("kube-spare")
    assert "weftnet.kube_pod.spare" in found
    assert not found & {*_SLOW, "typer", "msgspec"}


def test_the_version_is_that_of_the_package() -> None:
    assert importlib.metadata.version("weftnet") == VERSION


def test_the_init_container_imports_no_api_client() -> None:
    code = "import sys, weftnet.kube_pod.failures, weftnet.kube_pod.prepare; print(*sys.modules)"
    found = subprocess.check_output([sys.executable, "-c", code], text=True, cwd=ROOT).split()
    assert not {"httpcore2", "weftnet.mesh"}.intersection(found)
