"""Helpers that build the preceding release from git history, to run it next to the current code.

    host.code = await built(PREVIOUS)     # before host.start_weft()

A release is built once, in the user's cache, and runs with today's libraries.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Final

import anyio.to_thread
import cffi
import pytest

from tests.cache import cached
from tests.tree import GIT, IS_CLONE, ROOT

#: The commit of the preceding release, 0.6.0.
PREVIOUS: Final = "7cba2079"


async def built(commit: str) -> Path:
    """Return the tree of a commit with its C module; skip the test without git or the history."""
    require(commit)
    key = f"{commit} {sys.version} {cffi.__version__}"
    return await anyio.to_thread.run_sync(cached, "release", key, partial(_build, commit))


async def shipped(commit: str) -> tuple[Path, Path]:
    """Return the image and the Helm chart of a commit; skip the test as :func:`built` does."""
    require(commit)
    entry = await anyio.to_thread.run_sync(cached, "shipped", commit, partial(_ship, commit))
    return entry / "weftnet.tar", entry / "deploy/helm/weftnet"


def packaged(commit: str) -> Path:
    """Return the Debian package of a commit; skip the test as :func:`built` does."""
    require(commit)
    (package,) = cached("packaged", commit, partial(_pack, commit)).glob("*.deb")
    return package


def require(commit: str) -> None:
    """Skip the test unless this checkout has a commit."""
    argv = [*GIT, "cat-file", "-e", f"{commit}^{{commit}}"]
    if not IS_CLONE or subprocess.run(argv, capture_output=True, check=False).returncode:
        pytest.skip(f"needs git, and a clone that has the commit {commit}")


def _unpack(commit: str, tree: Path) -> None:
    archive = subprocess.check_output([*GIT, "archive", commit])
    subprocess.run(["tar", "-xC", tree], input=archive, check=True)


def _ship(commit: str, tree: Path) -> None:
    _unpack(commit, tree)
    subprocess.run([ROOT / "tools/image.sh", tree], check=True)


def _pack(commit: str, directory: Path) -> None:
    (tree := directory / "tree").mkdir()
    _unpack(commit, tree)
    subprocess.run(["make", "deb"], cwd=tree, env=os.environ | {"MAKEFLAGS": ""}, check=True)
    for package in tree.glob("build/*.deb"):
        shutil.move(package, directory)
    shutil.rmtree(tree)


def _build(commit: str, tree: Path) -> None:
    _unpack(commit, tree)
    # no test measures a release's speed, and optimising takes most of the build's time
    environment = {**os.environ, "CFLAGS": "-O0 -g0", "WEFT_SANITIZE": "", "WEFT_WERROR": ""}
    subprocess.run([sys.executable, "native/build.py"], cwd=tree, env=environment, check=True)
