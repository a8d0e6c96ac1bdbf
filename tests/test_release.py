"""Tests that the lock file matches pyproject.toml, and that the release scripts refuse mistakes."""

from __future__ import annotations

import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.tree import METADATA, ROOT, tracked
from weftnet.base.version import VERSION

LOCK = (ROOT / "requirements.lock").read_text(encoding="utf-8")
PAGES_WITH_VERSION = ("docs/start/install.md", "docs/operate/monitoring.md")


def run(tree: Path, *argv: str, **environ: str) -> subprocess.CompletedProcess[str]:
    env = {"PATH": os.environ["PATH"], **environ}
    return subprocess.run(argv, cwd=tree, env=env, capture_output=True, text=True, check=False)


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """Return a copy of the files that the scripts read."""
    names = ("tools", "CHANGELOG.md", "pyproject.toml", "*.lock", "*.yaml", "*/version.py")
    for file in tracked(*names, ".python-version", *PAGES_WITH_VERSION):
        copy = tmp_path / file.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)
    return tmp_path


def test_the_lock_fits_pyproject_and_is_what_is_installed() -> None:
    done = run(ROOT, sys.executable, "tools/lock.py", "select", "build", "run", "dev")
    assert (done.returncode, done.stderr) == (0, "")
    pins = [Requirement(line) for line in re.findall(r"^(\w.*) \\$", done.stdout, re.MULTILINE)]
    here = [pin for pin in pins if pin.marker is None or pin.marker.evaluate()]
    assert len(here) > len(METADATA["project"]["dependencies"])
    assert [pin for pin in here if importlib.metadata.version(pin.name) not in pin.specifier] == []


def test_a_changed_requirement_is_noticed(tree: Path) -> None:
    project = tree / "pyproject.toml"
    project.write_text(project.read_text().replace('"anyio>=', '"anyio>'))
    done = run(tree, sys.executable, "tools/lock.py", "select", "run")
    assert done.returncode == 1
    assert "does not fit pyproject.toml; run make lock" in done.stderr


def test_the_lock_has_hashes_and_no_addresses() -> None:
    entry = r"\n# groups: [a-z ]+\n[\w-]+==[^/@\n]+ \\\n(    --hash=sha256:[0-9a-f]{64}( \\)?\n)+"
    assert re.fullmatch(rf"(#[^/\n]*(/lock\.py.*)?\n)+({entry})+", LOCK)


def test_a_new_version_reaches_every_manifest(tree: Path) -> None:
    assert run(tree, "tools/version.sh", "7.8.9rc1").returncode == 0
    text = "".join(file.read_text() for file in tree.rglob("*.yaml"))
    assert set(re.findall(r"localhost/weftnet:(\S+)", text)) == {"7.8.9rc1"}
    assert "\nversion: 7.8.9-rc1\nappVersion: 7.8.9rc1\n" in text
    assert 'VERSION: Final = "7.8.9rc1"' in (tree / "weftnet/base/version.py").read_text()
    install, monitoring = ((tree / page).read_text() for page in PAGES_WITH_VERSION)
    assert "`weft 7.8.9rc1+g" in install
    assert "Version: 7.8.9rc1 " in monitoring


@pytest.mark.parametrize("wrong", ["", "v1.2.3", "1.2", "1.2.3+local"])
def test_a_wrong_version_is_refused(tree: Path, wrong: str) -> None:
    done = run(tree, "tools/version.sh", wrong)
    assert done.returncode == 1
    assert f"it is {VERSION} now" in done.stderr


@pytest.mark.parametrize(
    ("version", "environ", "reason"),
    [
        ("7.8.9.dev0", {"TAG": "v7.8.9"}, "the tag is v7.8.9, but the version is 7.8.9.dev0"),
        ("7.8.9", {}, 'CHANGELOG.md has no section "## 7.8.9"'),
        ("7.8.9.dev0", {"IMAGE": "localhost/weftnet:1"}, "without a tag"),
        ("7.8.9.dev0", {"GIT_CONFIG_NOSYSTEM": "1"}, "set DEBFULLNAME and DEBEMAIL"),
        ("7.8.9.dev0", {"ARCH": "vax"}, "choose amd64 or arm64"),
    ],
)
def test_a_wrong_release_is_refused(
    tree: Path, version: str, environ: dict[str, str], reason: str
) -> None:
    assert run(tree, "tools/version.sh", version).returncode == 0
    done = run(tree, "tools/release.sh", **environ)
    assert done.returncode == 1
    assert reason in done.stderr
    assert not (tree / "dist").exists()
