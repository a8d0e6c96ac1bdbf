"""Tests that Weftnet installs from a source distribution, a zip archive, or a git URL."""

from __future__ import annotations

import shutil
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.delivery.support import check_installation, head, run
from tests.tree import ROOT, sources, tracked

pytestmark = pytest.mark.timeout(600)

Install = Callable[[str | Path], Path]


@pytest.fixture(scope="module")
def repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a repository whose one commit is the working tree, changes included."""
    tree = tmp_path_factory.mktemp("repository")
    for file in sources():
        copy = tree / file.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy, follow_symlinks=False)
    git = ("git", "-c", "user.name=test", "-c", "user.email=", "-c", "commit.gpgSign=false")
    for command in (["init"], ["add", "--all", "--force"], ["commit", "--message=test"]):
        run(*git, *command, cwd=tree)
    return tree


def test_source_distribution(install: Install, sdist: Path) -> None:
    check_installation(run, install(sdist), head())


def test_zip_archive(install: Install, repository: Path, tmp_path: Path) -> None:
    archive = tmp_path / "main.zip"
    run("git", "archive", "--prefix=weftnet-main/", "--output", archive, "HEAD", cwd=repository)
    check_installation(run, install(archive), head(repository))


def test_git_url(install: Install, repository: Path) -> None:
    check_installation(run, install(f"git+{repository.as_uri()}"), head(repository))


def test_the_source_distribution_has_what_make_needs_and_nothing_built(sdist: Path) -> None:
    with tarfile.open(sdist) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    needed = tracked("Makefile", "Containerfile", "*.lock", "deploy", "docs", "examples", "tools")
    assert {str(file.relative_to(ROOT)) for file in needed} <= names
    assert [name for name in names if name.endswith((".so", ".o", ".pyc", "/weft-cni"))] == []


def test_building_leaves_the_placeholder_of_the_commit(sdist: Path) -> None:
    assert (ROOT / "weftnet/base/commit.txt").read_text() == "$Format:%H$\n"
