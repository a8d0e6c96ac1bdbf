"""Tests that the commit is read from every kind of git checkout.

tests/delivery covers source archives.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.tree import IS_CLONE, ROOT
from weftnet.base import version

pytestmark = pytest.mark.skipif(shutil.which("git") is None, reason="needs git")


def git(tree: Path, *words: str) -> str:
    settings = (f"safe.directory={tree}", "user.name=test", "user.email=", "commit.gpgSign=false")
    argv = ["git", *(word for each in settings for word in ("-c", each)), *words]
    return subprocess.run(argv, cwd=tree, capture_output=True, text=True, check=True).stdout.strip()


@pytest.mark.parametrize(
    ("steps", "where"),
    [
        ([], "."),
        (["pack-refs --all"], "."),
        (["checkout --detach"], "."),
        (["worktree add other"], "other"),
        (["worktree add other", "pack-refs --all"], "other"),
    ],
)
def test_shapes_of_a_checkout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, steps: list[str], where: str
) -> None:
    for step in ("init", "commit --allow-empty --message=one", *steps):
        git(tmp_path, *step.split())
    expected = git(tmp_path / where, "rev-parse", "HEAD")
    monkeypatch.setenv("PATH", "")  # without starting git
    assert version.checked_out(str(tmp_path / where)) == expected


def test_without_a_commit(tmp_path: Path) -> None:
    assert version.checked_out(str(tmp_path)) == ""
    git(tmp_path, "init")
    assert version.checked_out(str(tmp_path)) == ""


@pytest.mark.skipif(not IS_CLONE, reason="needs git and a clone")
def test_only_a_development_version_names_its_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(version, "VERSION", "1.2.3.dev0")
    assert version.described() == f"1.2.3.dev0+g{git(ROOT, 'rev-parse', 'HEAD')[:7]}"
    monkeypatch.setattr(version, "VERSION", "1.2.3")
    assert version.described() == "1.2.3"
