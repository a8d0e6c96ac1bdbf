"""Tests of CNI error codes on a full disk: 5 for ADD, and 11 for a DEL that cannot be recorded."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cni.calls.runtime import RealCniService, running

pytestmark = pytest.mark.netns


@pytest.fixture
def small(tmp_path: Path) -> Iterator[Path]:
    """Mount a disk of 2 MB."""
    directory = tmp_path / "disk"
    directory.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2m", "weft-test", directory], check=True)
    try:
        yield directory
    finally:
        subprocess.run(["umount", directory], check=True)


def fill(directory: Path) -> Path:
    """Take what is left."""
    path = directory / "filler"
    with path.open("wb", buffering=0) as file:
        try:
            while file.write(b"\0" * 4096):
                pass
        except OSError:
            os.fsync(file.fileno())
    return path


@pytest.mark.slow
def test_full_disk(small: Path) -> None:
    with running(small) as node:
        _add_and_remove(node, small)


def _add_and_remove(node: RealCniService, disk: Path) -> None:
    first, second = node.pod("first"), node.pod("second")
    node.add(first)
    filler = fill(disk)
    refused = node.call("ADD", None, second)
    assert refused.code == 5
    assert "disk is full" in refused.error["msg"]
    assert second.links() == {"lo"}
    outcome = node.call("DEL", None, first)
    if outcome.status:  # the log of the state file may have had room left
        assert outcome.code == 11
        assert "cannot be stored" in outcome.error["details"]
    filler.unlink()
    node.delete(first)
    node.delete(second)
    node.audit()
