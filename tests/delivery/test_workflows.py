"""Tests that the code host's CI workflows pass actionlint, and only call make targets."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import yaml

from tests.delivery.support import run
from tests.tree import ROOT, tracked

WORKFLOWS = tracked(".github/workflows")


def test_actionlint() -> None:
    assert WORKFLOWS
    assert run(ROOT / "build/tools/bin/actionlint", *WORKFLOWS, cwd=ROOT) == ""


@pytest.mark.parametrize("path", WORKFLOWS, ids=lambda path: path.name)
def test_steps_are_make_targets(path: Path) -> None:
    phony = re.findall(r"^\.PHONY:(.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    targets = " ".join(phony).split()
    for job in yaml.safe_load(path.read_text())["jobs"].values():
        checkout, *steps, upload = job["steps"]
        assert checkout["uses"].startswith("actions/checkout@")
        assert {step["run"] for step in steps} <= {".ci/run", *(f"make {each}" for each in targets)}
        assert (upload["if"], upload["with"]["path"]) == ("always()", "build/tests")


@pytest.mark.parametrize("path", WORKFLOWS, ids=lambda path: path.name)
def test_nothing_may_be_skipped(path: Path) -> None:
    workflow = yaml.safe_load(path.read_text())
    assert workflow["env"]["WEFT_NO_SKIPS"] == "1"
    for job in workflow["jobs"].values():
        assert "--volume /lib/modules:/lib/modules" in job["container"]["options"]
