"""Tests of the wheel that ``make wheel`` builds: its content, and that it can run a network."""

from __future__ import annotations

import json
import re
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.delivery.support import check_installation, head, run
from tests.tree import ROOT

pytestmark = [pytest.mark.timeout(600), pytest.mark.xdist_group("wheel")]


@pytest.fixture(scope="module")
def names(wheel: Path) -> list[str]:
    with zipfile.ZipFile(wheel) as archive:
        return [name for name in archive.namelist() if not name.endswith("/")]


@pytest.fixture(scope="module")
def prefix(install: Callable[[Path], Path], wheel: Path) -> Path:
    return install(wheel)


def test_it_holds_the_product_and_nothing_else(names: list[str]) -> None:
    tops = {name.partition("/")[0] for name in names}
    assert {top for top in tops if not top.endswith(".dist-info")} == {"weftnet", "weftnet.libs"}
    packages = {path.parent.name for path in ROOT.glob("weftnet/*/__init__.py")}
    assert {name.split("/")[1] for name in names if name.count("/") > 1} >= packages
    assert [name for name in names if re.fullmatch(r"weftnet/native/_datapath\..*\.so", name)]
    assert "weftnet/native/_datapath.pyi" in names
    assert "weftnet/cni/stub/weft-cni" in names
    assert "weftnet/ui/assets/page.js" in names
    assert "weftnet/host/dropins/70-weft.link" in names
    assert [name for name in names if name.endswith((".c", ".h"))] == []


def test_every_library_inside_has_its_licence(names: list[str]) -> None:
    libraries = [name for name in names if name.startswith("weftnet.libs/")]
    notices = " ".join(name for name in names if re.search(r"/bundled/[^/]+/copyright$", name))
    assert notices.count("/copyright") == len(libraries) + 1  # the C library of the CNI plugin
    for package in ("libc6-dev", "libsodium", "libssl"):
        assert f"/bundled/{package}" in notices
    assert [name for name in names if name.endswith("/bundled/libc6-dev/LGPL-2.1")]
    assert [name for name in names if name.endswith(".dist-info/licenses/LICENSE")]


def test_it_runs_with_its_own_libraries(prefix: Path) -> None:
    check_installation(run, prefix, head())
    maps = run(
        prefix / "bin/python", "-c", "import weftnet.native; print(open('/proc/self/maps').read())"
    )
    assert "weftnet.libs/libsodium" in maps
    assert "weftnet.libs/libcrypto" in maps


@pytest.mark.netns
@pytest.mark.root
def test_the_demo(prefix: Path) -> None:
    """It exits with 0 only if every pair of containers has passed traffic."""
    argv = ("demo", "--nodes", "2", "--encrypted", "--json")
    assert len(json.loads(run(prefix / "bin/weft", *argv))["pairs"]) >= 1
