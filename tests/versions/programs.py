"""Helpers that install other versions of programs, below build/versions or in the cache."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from tests.cache import cached
from tests.tree import ROOT

STORE = ROOT / "build" / "versions"
#: Docker's release, the version of its Go module, and the Go that builds it.
ENGINE, MODULE_VERSION, GO = "29.8", "v2.0.0-beta.24", "1.26.8"
#: Programs from conda-forge. This engine asks for time namespaces, which Debian 12's runc lacks.
COMPANIONS = {"docker": "docker-cli=29.5.2", "runc": "runc=1.4.1"}
_MODULE = "github.com/moby/moby/v2"
_GO_INSTALL = f"""
say() {{ echo "$*"; }}
source tools/go.sh
use_go <(echo go {GO})
"$go" install "$@"
"""


def conda_prefix(name: str, *specs: str) -> Path:
    """Install packages of conda-forge once, and return their prefix; skip without micromamba."""
    prefix = STORE / name
    stamp = prefix / ".weft-packages"
    STORE.mkdir(parents=True, exist_ok=True)
    with (STORE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # tests run in several processes
        if stamp.exists() and stamp.read_text() == " ".join(specs):
            return prefix
        if shutil.which("micromamba") is None:
            pytest.skip(f"needs micromamba, to install {' '.join(specs)}")
        shutil.rmtree(prefix, ignore_errors=True)
        create = ["micromamba", "create", "--yes", "--quiet", "--root-prefix", STORE / "mamba"]
        channel = ["--override-channels", "--channel", "conda-forge"]
        subprocess.run([*create, "--prefix", prefix, *channel, *specs], check=True)
        stamp.write_text(" ".join(specs))
    return prefix


def run_tests(tests: str | Path, directory: Path, wrapper: Sequence[str] = ()) -> None:
    """Run tests in a new pytest, under the command ``wrapper``; fail or skip as they do."""
    report = directory / "junit.xml"
    argv = [sys.executable, "-m", "pytest", "-q", "--tb=short", f"--junitxml={report}", tests]
    assert subprocess.run([*wrapper, *argv], cwd=ROOT, check=False).returncode == 0
    if reasons := {each.attrib["message"] for each in ET.parse(report).iter("skipped")}:
        pytest.skip("; ".join(sorted(reasons)))


def newest_docker() -> Path:
    """Return a layer for a Debian's root with the engine, a client and runc."""
    return cached("docker", f"{MODULE_VERSION} {COMPANIONS}", _build_docker)


def _build_docker(top: Path) -> None:
    programs = top / "usr/sbin"
    prefix = conda_prefix("docker-companions", *COMPANIONS.values())
    flags = (
        "-gcflags=all=-N -l -dwarf=false",  # optimising takes most of the build's time
        f"-ldflags=-s -w -X {_MODULE}/dockerversion.Version={ENGINE}",
    )
    names = (f"{_MODULE}/cmd/{each}@{MODULE_VERSION}" for each in ("dockerd", "docker-proxy"))
    argv = ["bash", "-ec", _GO_INSTALL, "go-install", *flags, *names]
    subprocess.run(argv, cwd=ROOT, env=os.environ | {"GOBIN": str(programs)}, check=True)
    for name in COMPANIONS:
        shutil.copy(prefix / "bin" / name, programs)
    libraries = top / f"usr/lib/{os.uname().machine}-linux-gnu"
    libraries.mkdir(parents=True)
    shutil.copy(prefix / "lib/libseccomp.so.2", libraries)  # for runc
