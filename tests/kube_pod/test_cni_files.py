"""Tests that a running node restores its CNI files after they were deleted."""

from __future__ import annotations

import errno
import shutil
import subprocess
from pathlib import Path

import pytest

from weftnet.base.errors import ConfigError
from weftnet.base.version import VERSION
from weftnet.cni import install
from weftnet.cni.install import CONFLIST
from weftnet.kube_pod.cni_files import CniFiles


@pytest.fixture
def files(tmp_path: Path) -> CniFiles:
    """Install the plugins into ``bin`` and the list into ``net.d``, as a pod does."""
    for name in install.OTHERS:
        (tmp_path / name).write_text("""#!/bin/sh\necho '{"supportedVersions": ["1.0.0"]}'\n""")
    install.install_plugins(tmp_path / "bin", VERSION, install.Installed())
    install.install_others(tmp_path / "bin", tmp_path, install.Installed())
    made = CniFiles(tmp_path / "bin", tmp_path / "net.d", install.ConflistOptions(), tmp_path)
    made.write()
    return made


def contents(root: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in root.glob("*/*")}


def test_deleted_files_come_back(tmp_path: Path, files: CniFiles) -> None:
    before = contents(tmp_path)
    shutil.rmtree(tmp_path / "bin")
    shutil.rmtree(tmp_path / "net.d")
    files.repair()
    assert not contents(tmp_path), "weft reset may be about to stop the node"
    files.repair()
    assert contents(tmp_path) == before
    assert files.warning is None


def test_plugins_that_are_missing_at_the_start_come_back(tmp_path: Path, files: CniFiles) -> None:
    before = contents(tmp_path)
    for path in (tmp_path / "bin").iterdir():
        path.unlink()
    files.write()
    assert contents(tmp_path) == before


def test_no_list_names_a_missing_plugin(tmp_path: Path, files: CniFiles) -> None:
    before = contents(tmp_path)
    options = install.ConflistOptions(extra=[{"type": "tuning"}])
    files = CniFiles(tmp_path / "bin", tmp_path / "net.d", options, tmp_path)
    for step in (files.check, files.write):
        with pytest.raises(ConfigError, match="CNI_EXTRA_PLUGINS: the plugin tuning is not in"):
            step()
    assert contents(tmp_path) == before
    (tmp_path / "bin" / "tuning").touch()
    files.write()
    (tmp_path / "bin" / "tuning").unlink()
    files.repair()
    files.repair()
    assert "tuning" in str(files.warning)


def test_a_changed_list_stays(tmp_path: Path, files: CniFiles) -> None:
    path = tmp_path / "net.d" / CONFLIST
    path.write_text(path.read_text().replace("weave-net", "istio-cni"))
    (tmp_path / "bin" / f"weft-plugin-{VERSION}").unlink()
    files.repair()
    files.repair()
    assert "istio-cni" in path.read_text()
    assert (tmp_path / "bin" / "weave-net").is_file()


def test_a_list_that_cilium_renamed_returns_after_cilium(tmp_path: Path, files: CniFiles) -> None:
    path, other = tmp_path / "net.d" / CONFLIST, tmp_path / "net.d" / "05-cilium.conflist"
    path.rename(f"{path}.cilium_bak")
    other.write_text("{}")
    files.repair()
    files.repair()
    assert f"{CONFLIST}; Cilium renames" in str(files.warning)
    other.unlink()
    files.repair()
    assert path.exists()
    assert files.warning is None


def test_a_file_that_cannot_be_restored_is_a_warning(tmp_path: Path, files: CniFiles) -> None:
    shutil.rmtree(tmp_path / "net.d")
    (tmp_path / "net.d").touch()
    files.repair()
    files.repair()
    assert f"{CONFLIST}; the volume cni-conf: " in str(files.warning)


def test_plugins_that_the_init_container_could_not_update(tmp_path: Path, files: CniFiles) -> None:
    before = contents(tmp_path)
    install.install_plugins(tmp_path / "bin", "0.1.0", install.Installed())
    files.write()
    assert contents(tmp_path) == before


def test_the_list_stays_while_no_process_can_be_started(
    tmp_path: Path, files: CniFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.EAGAIN, "Resource temporarily unavailable")

    before = contents(tmp_path)
    options = install.ConflistOptions(extra=[{"type": "bandwidth"}])
    files = CniFiles(tmp_path / "bin", tmp_path / "net.d", options, tmp_path)
    monkeypatch.setattr(subprocess, "run", refuse)
    with pytest.raises(ConfigError, match="bandwidth cannot be started"):
        files.write()
    assert contents(tmp_path) == before
