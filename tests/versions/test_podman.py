"""Runs the tests of the netavark driver with podman 6; ``make test-ci`` uses podman 5.

The programs are the newest from Debian's sid and experimental, so the tests keep working when the
packages move from experimental to sid.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.runtimes.netavark import NEEDS_PODMAN_5
from tests.versions.nft_programs import unpack
from tests.versions.programs import STORE, run_tests
from weftnet.lab import cgroups

pytestmark = [pytest.mark.timeout(3600), *NEEDS_PODMAN_5, pytest.mark.xdist_group("netavark")]

_PACKAGES = "podman netavark aardvark-dns golang-github-containers-common conmon patchelf"
_PROGRAMS = (
    "bin/podman",
    "bin/conmon",
    "lib/podman/netavark",
    "lib/podman/aardvark-dns",
    "libexec/podman/quadlet",
)
_TESTS = {
    "netavark": "tests/runtimes/test_netavark.py",
    "health": "tests/runtimes/test_podman_health.py",
    "differential": "tests/runtimes/differential/test_bridges.py::test_podman",
}
_WITH_CGROUP_V2 = ("unshare", "--mount", "--cgroup", "bash", "tests/versions/cgroup_v2.sh")


@pytest.fixture(scope="module")
def newest() -> Path:
    """Return a prefix with podman and the programs that it calls, linked to sid's libraries."""
    root = STORE / "podman-6"
    prefix = root / "usr"
    loader, option, libraries = unpack("sid experimental", _PACKAGES, root)
    if not (done := root / ".linked").exists():
        # podman executes /proc/self/exe, so a wrapper that calls the loader would not work
        patchelf = (loader, option, libraries, prefix / "bin/patchelf")
        for change in (("--force-rpath", "--set-rpath", libraries), ("--set-interpreter", loader)):
            subprocess.run([*patchelf, *change, *_PROGRAMS], cwd=prefix, check=True)
        done.touch()
    return prefix


@pytest.mark.parametrize("tests", _TESTS.values(), ids=list(_TESTS))
def test_with_podman_6(
    newest: Path, tests: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WEFT_PODMAN_PREFIX", str(newest))
    wrapper = () if cgroups.is_v2() else _WITH_CGROUP_V2
    for program, major in (("bin/podman", "6."), ("lib/podman/netavark", "2.")):
        shown = subprocess.check_output([newest / program, "--version"], text=True)
        assert shown.split()[-1].startswith(major)
    run_tests(tests, tmp_path, wrapper)
