"""Helpers that build earlier releases from git history, to run them next to the current code.

    host.code = await built(OLD_ROUTER)     # before host.start_weft()

A release is built once, in the user's cache, and runs with today's libraries.
"""

from __future__ import annotations

import os
import platform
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
from weftnet.linux import uapi

#: The commit of each release, oldest first.
RELEASES: Final[dict[str, str]] = {
    "0.1.0": "52cd2fa",
    "0.2.0": "3a27b9a",
    "0.3.0": "133686b",
    "0.4.0": "f00b6b06",
    "0.5.0": "0ef93876",
    "0.6.0": "7cba2079",
}
#: The commit of the preceding release, 0.6.0.
PREVIOUS: Final = "7cba2079"
#: The last release without IPv6.
OLD_ROUTER: Final = RELEASES["0.2.0"]
#: The last release that renews no keys. It has direct paths.
WITHOUT_RENEWAL: Final = RELEASES["0.3.0"]
#: Releases up to 0.3.0 rely on the pidfd calls, which portable builds of Python lack, and on the
#: checks of certificates that were the default before Python 3.13.
_SITECUSTOMIZE: Final = f"""
import _ssl, ctypes, os, signal

def syscall(*words):
    if (result := ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, words))) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result

os.pidfd_open = lambda pid, flags=0: syscall({uapi.SYS_pidfd_open}, pid, flags)
signal.pidfd_send_signal = lambda fd, sig: syscall({uapi.SYS_pidfd_send_signal}, fd, sig, 0, 0)
_ssl.VERIFY_X509_STRICT = 0
"""


async def built(commit: str, *, optimised: bool = False) -> Path:
    """Return the tree of a commit with its C module; skip the test without git or the history."""
    require(commit)
    key = f"{commit} {sys.version} {cffi.__version__} {_SITECUSTOMIZE}" + " optimised" * optimised
    # no test measures an earlier release's speed, and optimising takes most of the build's time
    build = partial(_build, commit, {} if optimised else {"CFLAGS": "-O0 -g0"})
    return await anyio.to_thread.run_sync(cached, "release", key, build)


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
    if not is_in_history(commit):
        pytest.skip(f"needs git, and a clone that has the commit {commit}")


def is_in_history(commit: str) -> bool:
    """Return whether this checkout can build a commit."""
    argv = [*GIT, "cat-file", "-e", f"{commit}^{{commit}}"]
    return IS_CLONE and subprocess.run(argv, capture_output=True, check=False).returncode == 0


def _unpack(commit: str, tree: Path) -> None:
    archive = subprocess.check_output([*GIT, "archive", commit])
    subprocess.run(["tar", "-xC", tree], input=archive, check=True)


def _ship(commit: str, tree: Path) -> None:
    _unpack(commit, tree)
    subprocess.run([ROOT / "tools/image.sh", tree], check=True)


def _pack(commit: str, directory: Path) -> None:
    (tree := directory / "tree").mkdir()
    _unpack(commit, tree)
    # Packages up to 0.4.0 depend on Debian's libraries. Another GCC's must not be found first.
    libraries = f"/usr/lib/{platform.machine()}-linux-gnu"
    variables = {"MAKEFLAGS": "", "LD_LIBRARY_PATH": libraries}
    subprocess.run(["make", "deb"], cwd=tree, env=os.environ | variables, check=True)
    for package in tree.glob("build/*.deb"):
        shutil.move(package, directory)
    shutil.rmtree(tree)


def _build(commit: str, flags: dict[str, str], tree: Path) -> None:
    _unpack(commit, tree)
    environment = {**os.environ, **flags, "WEFT_SANITIZE": "", "WEFT_WERROR": ""}
    subprocess.run([sys.executable, "native/build.py"], cwd=tree, env=environment, check=True)
    if commit in (RELEASES["0.1.0"], OLD_ROUTER, WITHOUT_RENEWAL):
        (tree / "sitecustomize.py").write_text(_SITECUSTOMIZE)
    if not (tree / "weftnet").exists():
        _install_first_release(tree)


def _install_first_release(tree: Path) -> None:
    """Give 0.1.0 today's entry point and its own metadata, or ``weft`` would run today's code."""
    (cli := tree / "weftnet/cli").mkdir(parents=True)
    for package in (cli.parent, cli):
        (package / "__init__.py").touch()
    (cli / "entry.py").write_text("from control.cli.entry import main\n")
    (cli / "__main__.py").write_text("import control.cli.__main__\n")
    (info := tree / "weftnet-0.1.0.dist-info").mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: weftnet\nVersion: 0.1.0\n")
