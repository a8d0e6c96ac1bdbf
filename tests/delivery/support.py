"""Helpers that run commands, and the checks that every installation must pass."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable
from pathlib import Path

from tests.tree import ROOT
from weftnet.base.version import VERSION

#: Uses the C module, and prints the CNI plugin's path and the directory of the package.
_PROBE = """
import weftnet, weftnet.control.daemon, weftnet.router.daemon
from weftnet.cni.install import STUB
from weftnet.crypto.ciphers import offer
assert "secretbox" in offer()
print(STUB, weftnet.__path__[0])
"""


def run(*argv: str | Path, cwd: Path = Path("/"), stdin: str = "", **environ: str) -> str:
    """Run a command that has to succeed, by default outside the checkout; return its output."""
    inherited = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    done = subprocess.run(
        argv,
        cwd=cwd,
        env=inherited | environ,
        input=stdin,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"{argv}: {done.stdout[-3000:]}{done.stderr[-3000:]}"
    return done.stdout


def head(tree: Path = ROOT) -> str:
    """Return the commit of a checkout, as git knows it."""
    return run("git", "-c", f"safe.directory={tree}", "rev-parse", "HEAD", cwd=tree).strip()


def version_line(commit: str) -> str:
    """Return what ``weft version`` prints for a build of this commit."""
    return f"weft {VERSION}+g{commit[:7]}\n" if ".dev" in VERSION else f"weft {VERSION}\n"


def locked(group: str) -> dict[str, str]:
    """Return the versions of a group of requirements.lock that apply on Linux, by name."""
    text = run(ROOT / ".venv/bin/python", ROOT / "tools/lock.py", "select", group)
    pins = [line for line in text.splitlines() if "==" in line and "win32" not in line]
    return dict(pin.split()[0].split("==") for pin in pins)


def check_installation(there: Callable[..., str], prefix: Path, commit: str) -> None:
    """Check an environment at ``prefix``; ``there`` runs a command where it is."""
    assert there(prefix / "bin/weft", "version") == version_line(commit)
    assert "--detach" in there(prefix / "bin/weft", "launch", "--help")
    stub, package = there(prefix / "bin/python", "-c", _PROBE).split()
    assert Path(package).is_relative_to(prefix)
    assert there("cat", f"{package}/base/commit.txt") == f"{commit}\n"
    assert '"supportedVersions"' in there("env", "CNI_COMMAND=VERSION", stub)
