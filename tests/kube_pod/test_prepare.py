"""Tests of the machine-wide steps of ``weft kube-init``, on copies of the kernel's files."""

from __future__ import annotations

from pathlib import Path

import pytest

from weftnet.kube_pod.prepare import module_risk


def test_a_module_that_could_not_be_loaded_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "modprobe").symlink_to("/bin/false")
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "br_netfilter").mkdir()
    assert not module_risk(tmp_path), "it is built in"
    (tmp_path / "br_netfilter/initstate").write_text("live\n")
    assert "host.loadModules" in module_risk(tmp_path)
