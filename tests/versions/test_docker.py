"""The tests of tests/runtimes with the newest Docker; ``make test`` has Debian's, the oldest.

No distribution that the set-up uses packages this engine, so it is built from its Go module, once.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from tests.runtimes.docker import NEEDS_DOCKER, search_path
from tests.tree import ROOT
from tests.versions.programs import STORE, conda_prefix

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
_TESTS = sorted(
    each for each in ROOT.glob("tests/runtimes/test_*.py") if "NEEDS_DOCKER" in each.read_text()
)

pytestmark = NEEDS_DOCKER


@pytest.fixture(scope="module")
def newest() -> Path:
    """Return a directory with the engine, a client and runc."""
    prefix = conda_prefix("docker-companions", *COMPANIONS.values())
    programs = STORE / f"docker-{MODULE_VERSION}"
    if not (programs / "runc").exists():
        flags = (
            "-gcflags=all=-N -l -dwarf=false",  # optimising takes most of the build's time
            f"-ldflags=-s -w -X {_MODULE}/dockerversion.Version={ENGINE}",
        )
        names = (f"{_MODULE}/cmd/{each}@{MODULE_VERSION}" for each in ("dockerd", "docker-proxy"))
        argv = ["bash", "-ec", _GO_INSTALL, "go-install", *flags, *names]
        subprocess.run(argv, cwd=ROOT, env=os.environ | {"GOBIN": str(programs)}, check=True)
        for name in COMPANIONS:
            (programs / name).symlink_to(os.path.relpath(prefix / "bin" / name, programs))
    return programs


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("module", _TESTS, ids=lambda path: path.stem)
def test_with_the_newest_docker(
    newest: Path, module: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WEFT_DOCKER_BIN", str(newest))
    version = subprocess.check_output(["dockerd", "--version"], env={"PATH": search_path()})
    assert ENGINE in version.decode()
    report = tmp_path / "junit.xml"
    argv = [sys.executable, "-m", "pytest", "-q", "--tb=short", f"--junitxml={report}", module]
    assert subprocess.run(argv, cwd=ROOT, check=False).returncode == 0
    if reasons := {each.attrib["message"] for each in ET.parse(report).iter("skipped")}:
        pytest.skip("; ".join(sorted(reasons)))
