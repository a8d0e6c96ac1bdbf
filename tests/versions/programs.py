"""Other versions of programs than this machine's, installed below build/versions."""

from __future__ import annotations

import fcntl
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.tree import ROOT

STORE = ROOT / "build" / "versions"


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
