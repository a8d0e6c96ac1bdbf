"""Fixtures that provide what the suite ``delivery`` has built, and install it without an index."""

from __future__ import annotations

import platform
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.delivery.support import run
from tests.tree import ROOT


def _built(pattern: str) -> Path:
    found = sorted(ROOT.glob(pattern))
    assert len(found) == 1, f"{pattern}: {found}; run these tests by make test SUITE=delivery"
    return found[0]


@pytest.fixture(scope="session")
def sdist() -> Path:
    return _built("build/sdist/weftnet-*.tar.gz")


@pytest.fixture(scope="session")
def wheel() -> Path:
    """Return the wheel of ``make wheel``, which is built from the source distribution."""
    return _built(f"dist/weftnet-*_{platform.machine()}.whl")


@pytest.fixture(scope="session")
def image() -> Path:
    return _built("build/weftnet.tar")


@pytest.fixture(scope="session")
def install(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str | Path], Path]:
    """Return ``pip install`` into a new environment; pip sees only the locked packages."""
    tools = tmp_path_factory.mktemp("tools")
    pip = (sys.executable, "-m", "pip", "--disable-pip-version-check")
    pinned = run(sys.executable, ROOT / "tools/lock.py", "select", "build")
    (tools / "build.txt").write_text(pinned)
    run(*pip, "download", "--require-hashes", "--no-deps", "-r", tools / "build.txt", "-d", tools)
    dependencies = ROOT / "build" / run("dpkg", "--print-architecture").strip() / "run"
    # Optimizing takes most of a build's time. The wheel and the package are built with it.
    compiler = tools / "cc"
    compiler.write_text('#!/bin/sh\nexec gcc "$@" -O0\n')
    compiler.chmod(0o755)

    def pip_install(what: str | Path) -> Path:
        prefix = tmp_path_factory.mktemp("environment")
        run(sys.executable, "-m", "venv", "--without-pip", prefix)
        run(
            *(*pip, "--python", prefix / "bin/python", "install", "--no-compile", what),
            PIP_NO_INDEX="1",
            PIP_NO_CACHE_DIR="1",
            PIP_FIND_LINKS=f"{tools} {dependencies}",
            CC=str(compiler),
        )
        return prefix

    return pip_install
