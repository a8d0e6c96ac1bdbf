"""The manifest names only files and options that exist; tests/kubernetes applies it."""

from __future__ import annotations

import re

import typer

from tests.tree import ROOT
from weftnet.base.version import VERSION
from weftnet.cli.main import app

MANIFEST = (ROOT / "deploy" / "kubernetes" / "weave-net.yaml").read_text(encoding="utf-8")
WEB = (ROOT / "weftnet" / "lab" / "kubernetes" / "web.yaml").read_text(encoding="utf-8")


def test_the_image_is_the_one_that_is_built() -> None:
    images = set(re.findall(r"image: (\S+)", MANIFEST + WEB))
    assert images == {f"localhost/weftnet:{VERSION}"}


def test_the_pods_run_commands_of_ours() -> None:
    commands = re.findall(r"args: \[([\w-]+)", MANIFEST)
    assert len(commands) == 3
    assert set(commands) <= set(typer.main.get_command(app).commands)  # type: ignore[attr-defined]
